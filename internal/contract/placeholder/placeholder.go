// Package placeholder substitutes an item's values for {}, {1}, {stem} and similar placeholders in a command line
// or an output's name. A value never selects the program to run, and any shell in the command receives values only
// as data. The package doesn't decide which commands have placeholders, or where the values come from.
package placeholder

import (
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// Names are the columns or lists that placeholders can refer to, by name or by number.
type Names []string

// Values holds the values of the placeholders for one invocation of a command.
type Values struct {
	// Whole stands for {}: a line, a path, or the values of all columns.
	Whole []string
	// Columns has a value for each of the Names.
	Columns []string
	// Number stands for {#}.
	Number int64
	// Paths means that Whole is the path of a file.
	Paths bool
	// Dir stands for {dir} if Paths is set. It is relative, and may be empty.
	Dir string
	// Slot stands for {%}, and Out for {out}.
	Slot int
	Out  string

	stem string // overrides the value of {stem}, if not empty
}

// The pseudo column numbers of the built-in placeholders.
const (
	whole = -1 - iota
	number
	slot
	out
	ofFile // {name}, {stem}, {ext} and {dir}
)

// builtIn maps built-in placeholders to their pseudo columns. It omits {} and {out}, which resolve handles
// separately because they accept a suffix, as in {/} and {.}.
var builtIn = map[string]int{"{#}": number, "{%}": slot, "{name}": ofFile, "{stem}": ofFile, "{ext}": ofFile, "{dir}": ofFile}

// hole is a placeholder, with the literal text before it.
type hole struct {
	before string
	text   string // as written
	column int
	part   string // one of the suffixes in parts, such as "/" for the base name
	// integer means that the placeholder is inside shell arithmetic, so its value must be an integer.
	integer bool
}

// parts lists the suffixes with which a placeholder selects a part of a path. For example, {/} is the base name,
// and {//} is the directory.
var parts = []string{"", "/.", "//", "/", "."}

// resolve returns the placeholder that a text in braces stands for. A column takes precedence over a built-in
// name.
func (n Names) resolve(text string) (hole, bool) {
	column, isBuiltIn := builtIn[text]
	if isBuiltIn && column != ofFile {
		return hole{text: text, column: column}, true
	}
	for _, part := range parts {
		switch name, ok := strings.CutSuffix(text[1:len(text)-1], part); {
		case !ok:
		case name == "":
			return hole{text: text, column: whole, part: part}, true
		case n.index(name) >= 0:
			return hole{text: text, column: n.index(name), part: part}, true
		case name == "out":
			return hole{text: text, column: out, part: part}, true
		}
	}
	return hole{text: text, column: column}, isBuiltIn
}

// isBuiltInWord reports whether a placeholder is built in but looks like a column name, such as {stem} or {out}.
func (h hole) isBuiltInWord() bool { return h.column == ofFile || h.column == out }

// isOfItem reports whether a placeholder refers to the item. All placeholders do, except {%} and {out}.
func (h hole) isOfItem() bool { return h.column != slot && h.column != out }

// index finds a column by its name, or else by its 1-based number. It returns -1 if there is no such column.
func (n Names) index(name string) int {
	if i := slices.Index(n, name); i >= 0 {
		return i
	}
	if i, err := strconv.ParseUint(name, 10, 16); err == nil && int(i) <= len(n) {
		return int(i) - 1
	}
	return -1
}

var (
	braces = regexp.MustCompile(`\{[^{}]*\}`)
	// wordInBraces matches text in braces that the user may have meant as a placeholder. This includes Snakemake's
	// forms {input.bam}, {input[0]}, {input:q} and {n:03}.
	wordInBraces = sync.OnceValue(func() *regexp.Regexp {
		return regexp.MustCompile(`^\{([#%]|=.*=|([\pL\pN_][\pL\pN_-]*(\.\pL\w*|\[\d+\]|:q|:0\d+d?)*)?(|\.|/|//|/\.))\}$`)
	})
)

// word is a text with placeholders.
type word struct {
	holes []hole
	rest  string // the literal text after the last placeholder
	shell string // the program that runs the word as a script; empty for other words
}

// parse finds the placeholders of a text. A second pair of braces makes a placeholder literal.
func (n Names) parse(text string) (w word) {
	var literal strings.Builder
	done := 0
	for _, span := range braces.FindAllStringIndex(text, -1) {
		from := span[0]
		to := span[1]
		switch h, ok := n.resolve(text[from:to]); {
		case isEscaped(text, from, to) && (ok || wordInBraces().MatchString(h.text)):
			literal.WriteString(text[done:from-1] + h.text)
			done = to + 1
		case !ok, strings.HasSuffix(text[:from], "$"):
		// This is another program's syntax, such as rpm's %{name}, so it stays literal.
		case h.isBuiltInWord() && strings.HasSuffix(text[:from], "%"):
		default:
			h.before = literal.String() + text[done:from]
			w.holes = append(w.holes, h)
			done = to
			literal.Reset()
		}
	}
	w.rest = literal.String() + text[done:]
	return w
}

func isEscaped(text string, from, to int) bool {
	return strings.HasSuffix(text[:from], "{") && strings.HasPrefix(text[to:], "}")
}

// after returns the literal text that follows the word's i-th placeholder.
func (w *word) after(i int) *string {
	if i+1 < len(w.holes) {
		return &w.holes[i+1].before
	}
	return &w.rest
}

// In returns the built-in placeholders in text that refer to the item, such as {}, {stem} and {#}.
func In(text string) (found []string) {
	for _, h := range Names(nil).parse(text).holes {
		if h.isOfItem() {
			found = append(found, h.text)
		}
	}
	return found
}

// Uses reports whether a text refers to a column. If the item has only one column, placeholders such as {stem}
// refer to that column.
func (n Names) Uses(text string, column int) bool {
	return slices.ContainsFunc(n.parse(text).holes, func(h hole) bool { return h.column == column || h.column == ofFile && len(n) == 1 })
}

// Any reports whether a text has a built-in placeholder.
func Any(text string) bool { return len(Names(nil).parse(text).holes) > 0 }

// Numbered reports whether a text refers to a column by its number, as {1} and {2/} do.
func Numbered(text string) bool {
	unnamed := make(Names, math.MaxUint16) // as many columns as a number can refer to
	return slices.ContainsFunc(unnamed.parse(text).holes, func(h hole) bool { return h.column >= 0 })
}

var anyNamed = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`[${%@]?\{([\pL_][\pL\pN_-]*)[./]*\}`) })

// Named returns the names in braces that may be columns, such as "rate" for {rate}. It skips other programs'
// syntax, such as awk's {print} or curl's %{url}.
func Named(text string) (names []string) {
	for _, found := range anyNamed().FindAllStringSubmatch(text, -1) {
		isLikelyBuiltIn := slices.Contains([]string{"line", "out", "stem", "ext", "dir"}, found[1])
		if found[0][1] != '{' && !isLikelyBuiltIn && !isAwk(found[0]) {
			names = append(names, found[1])
		}
	}
	return names
}

func isAwk(text string) bool { return slices.Contains([]string{"{print}", "{next}", "{exit}"}, text) }

var bracesOrVariable = regexp.MustCompile(`\$?` + braces.String())

// Escape doubles the braces of anything that looks like a placeholder, which makes it literal. Unescape reverses
// it.
func Escape(text string) string {
	return bracesOrVariable.ReplaceAllStringFunc(text, func(found string) string {
		if !wordInBraces().MatchString(found) {
			return found
		}
		return "{" + found + "}"
	})
}

// Unescape removes the second pair of braces from the escaped placeholders of a text.
func Unescape(text string) string {
	return Names(nil).parse(text).fill(func(h hole) string { return h.text })
}

// fill replaces the placeholders of a word.
func (w word) fill(value func(hole) string) string {
	var text strings.Builder
	for _, h := range w.holes {
		text.WriteString(h.before)
		text.WriteString(value(h))
	}
	return text.String() + w.rest
}

// texts returns the texts that a placeholder stands for.
func (h hole) texts(v Values) (texts []string) {
	values := v.Whole
	switch h.column {
	case number:
		return []string{strconv.FormatInt(v.Number, 10)}
	case slot:
		return []string{strconv.Itoa(v.Slot)}
	case ofFile:
		return []string{v.fileValue(h.text)}
	case out:
		values = []string{v.Out}
	case whole:
	default:
		values = v.Columns[h.column : h.column+1]
	}
	for _, value := range values {
		texts = append(texts, partOf(value, h.part))
	}
	return texts
}

// values is like texts, but makes paths safe to use as arguments: for example, -x becomes ./-x.
func (h hole) values(v Values) []string {
	values := h.texts(v)
	isPath := v.Paths && h.column < 0 || h.column == ofFile
	for i, value := range values {
		if isPath && strings.HasPrefix(value, "-") && !insideName().MatchString(h.before) {
			values[i] = "./" + value // otherwise a program would take the path for an option
		} else if isPath && value == "" && h.text == "{dir}" {
			values[i] = "."
		}
	}
	return values
}

// insideName matches the text before a placeholder if the placeholder is in the middle of a path, as in small/{/}
// or old_{/}.
var insideName = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`[\pL\pN_./-]["']*$`) })

// partOf returns a part of a path. It doesn't clean the path, which may be a URL.
func partOf(path, part string) string {
	switch part {
	case "/":
		return path[strings.LastIndexByte(path, '/')+1:]
	case "/.":
		return partOf(partOf(path, "/"), ".")
	case ".":
		if dot := strings.LastIndexByte(path, '.'); dot > strings.LastIndexByte(path, '/') {
			return path[:dot]
		}
	case "//":
		trimmed := strings.TrimRight(path, "/")
		if folder := strings.TrimRight(trimmed[:strings.LastIndexByte(trimmed, '/')+1], "/"); folder != "" {
			return folder
		}
		if strings.HasPrefix(path, "/") {
			return "/"
		}
		return "."
	}
	return path
}
