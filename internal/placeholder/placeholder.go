// Package placeholder puts a record's values into a command line, in place of {}, {1}, {name} and
// their like. A value never chooses the program, and reaches the shells that the command names only as data.
// The package doesn't decide which commands have placeholders, or where the values come from.
package placeholder

import (
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// Names are the columns or lists that placeholders can refer to, by name or by number.
type Names []string

// Values are the values for one run.
type Values struct {
	// Whole stands for {}: a line, a path, or the values of all columns.
	Whole []string
	// Columns has a value for each of the Names.
	Columns []string
	// Number stands for {#}.
	Number int64
	// Paths means that the values are paths of files.
	Paths bool
}

// The columns of {} and {#}.
const whole, number = -1, -2

// hole is a placeholder, with the literal text before it.
type hole struct {
	before string
	text   string // as written
	column int
	part   string // of a path: one of parts
	// integer means that a shell would evaluate the value as an expression.
	integer bool
}

// parts are the suffixes that select a part of a path.
var parts = []string{"", "/.", "//", "/", "."}

// resolve returns the placeholder that a text in braces stands for.
func (n Names) resolve(text string) (hole, bool) {
	if text == "{#}" {
		return hole{text: text, column: number}, true
	}
	for _, part := range parts {
		name, ok := strings.CutSuffix(text[1:len(text)-1], part)
		if !ok {
			continue
		}
		if name == "" {
			return hole{text: text, column: whole, part: part}, true
		}
		if column := n.index(name); column >= 0 {
			return hole{text: text, column: column, part: part}, true
		}
	}
	return hole{}, false
}

// index finds a column by its name, or else by its number from 1; -1 if there is none.
func (n Names) index(name string) int {
	if i := slices.Index(n, name); i >= 0 {
		return i
	}
	if i, err := strconv.ParseUint(name, 10, 16); err == nil && int(i) <= len(n) {
		return int(i) - 1
	}
	return -1
}

var braces = regexp.MustCompile(`\{[^{}]*\}`)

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
		from, to := span[0], span[1]
		switch h, ok := n.resolve(text[from:to]); {
		case !ok || strings.HasSuffix(text[:from], "$"):
		case strings.HasSuffix(text[:from], "{") && strings.HasPrefix(text[to:], "}"):
			literal.WriteString(text[done:from-1] + h.text)
			done = to + 1
		default:
			h.before = literal.String() + text[done:from]
			w.holes, done = append(w.holes, h), to
			literal.Reset()
		}
	}
	w.rest = literal.String() + text[done:]
	return w
}

// In returns the placeholders of a text that need no column, such as {} and {#}.
func In(text string) (found []string) {
	for _, h := range Names(nil).parse(text).holes {
		found = append(found, h.text)
	}
	return found
}

var anyNamed = regexp.MustCompile(`[${%@]?\{([\pL_][\pL\pN_]*)\}`)

// Named returns the texts in braces that look like a column's name, such as {rate}, and not like awk's
// {print} or curl's %{url}.
func Named(text string) []string {
	return slices.DeleteFunc(anyNamed.FindAllString(text, -1), func(found string) bool {
		return found[1] == '{' || slices.Contains([]string{"{line}", "{print}", "{next}", "{exit}"}, found)
	})
}

// Has reports whether a text in braces is a placeholder.
func (n Names) Has(text string) bool {
	_, ok := n.resolve(text)
	return ok
}

var anyPlain = regexp.MustCompile(`\$?\{(|#|\.|/|//|/\.)\}`)

// Escape returns a text in which In finds nothing. Unescape reverses it.
func Escape(text string) string {
	return anyPlain.ReplaceAllStringFunc(text, func(found string) string {
		if found[0] == '$' {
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

// values returns the values that a placeholder stands for.
func (h hole) values(v Values) []string {
	if h.column == number {
		return []string{strconv.FormatInt(v.Number, 10)}
	}
	values := v.Whole
	if h.column != whole {
		values = v.Columns[h.column : h.column+1]
	}
	values = slices.Clone(values)
	for i, value := range values {
		values[i] = partOf(value, h.part)
		if v.Paths && strings.HasPrefix(values[i], "-") && !insideName.MatchString(h.before) {
			values[i] = "./" + values[i] // a program would take it for an option
		}
	}
	return values
}

// insideName matches the text before a placeholder that continues a path, as in small/{/} or old_{/}.
var insideName = regexp.MustCompile(`[\pL\pN_./-]["']*$`)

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

// DryRun is a word in the command with which --dry-run prints commands. That command opens no file, so it
// gets an object's URL, and no copy is made.
const DryRun = "millrace-dry-run"

// dryRunWords is the number of words before the printed command: sh, -c, a script and DryRun.
const dryRunWords = 4
