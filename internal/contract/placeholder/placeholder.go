// Package placeholder substitutes an item's values for {}, {1}, {stem} and similar placeholders in a command line
// or an output's name. A value never selects the program to run, and any shell in the command receives values only
// as data. The package doesn't decide which commands have placeholders, or where the values come from.
//
// An item is the input of one invocation, such as a file or a record. The placeholders follow GNU parallel:
//
//	{}                          the whole item
//	{2}, {price}                a column, by number or by name
//	{/}, {//}, {.}, {/.}        a path's base name, directory, or either path or base name without extension
//	{name} {stem} {ext} {dir}   the parts of a file's name
//	{#}, {%}                    the item's number, and the slot's number
//	{out}                       the path at which the program creates its output
package placeholder

import (
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// ColumnNames are the columns or lists that placeholders can refer to, by name or by number.
type ColumnNames []string

// Values holds the values of the placeholders for one invocation of a command.
type Values struct {
	// WholeItem stands for {}: a line, a path, or the values of all columns.
	WholeItem []string
	// Columns has a value for each of the ColumnNames.
	Columns []string
	// ItemNumber stands for {#}.
	ItemNumber int64
	// IsFilePath means that WholeItem is the path of a file.
	IsFilePath bool
	// Dir stands for {dir} if IsFilePath is set. It is relative, and may be empty.
	Dir string
	// SlotNumber stands for {%}, and OutputPath for {out}.
	SlotNumber int
	OutputPath string

	stemOverride string // overrides the value of {stem}, if not empty
}

// The pseudo column numbers of the built-in placeholders.
const (
	wholeItemColumn = -1 - iota
	itemNumberColumn
	slotNumberColumn
	outputPathColumn
	fileNamePartColumn // {name}, {stem}, {ext} and {dir}
)

// builtInColumns maps built-in placeholders to their pseudo columns. It omits {} and {out}, which resolvePlaceholder
// handles separately because they accept a suffix, as in {/} and {.}.
var builtInColumns = map[string]int{
	"{#}": itemNumberColumn, "{%}": slotNumberColumn,
	"{name}": fileNamePartColumn, "{stem}": fileNamePartColumn, "{ext}": fileNamePartColumn, "{dir}": fileNamePartColumn,
}

// placeholder is a placeholder, with the literal text before it.
type placeholder struct {
	precedingText string
	sourceText    string // as written
	columnIndex   int    // an index into ColumnNames, or one of the negative pseudo columns
	pathModifier  string // one of pathModifiers, such as "/" for the base name
	// requiresInteger means that the placeholder is inside shell arithmetic, so its value must be an integer.
	requiresInteger bool
}

// pathModifiers lists the suffixes with which a placeholder selects a part of a path. For example, {/} is the base
// name, and {//} is the directory.
var pathModifiers = []string{"", "/.", "//", "/", "."}

// resolvePlaceholder returns the placeholder that a text in braces stands for. A column takes precedence over a
// built-in name.
func (n ColumnNames) resolvePlaceholder(text string) (placeholder, bool) {
	column, isBuiltIn := builtInColumns[text]
	if isBuiltIn && column != fileNamePartColumn {
		return placeholder{sourceText: text, columnIndex: column}, true
	}

	for _, part := range pathModifiers {
		switch name, ok := strings.CutSuffix(text[1:len(text)-1], part); {
		case !ok:
		case name == "":
			return placeholder{sourceText: text, columnIndex: wholeItemColumn, pathModifier: part}, true
		case n.index(name) >= 0:
			return placeholder{sourceText: text, columnIndex: n.index(name), pathModifier: part}, true
		case name == "out":
			return placeholder{sourceText: text, columnIndex: outputPathColumn, pathModifier: part}, true
		}
	}
	return placeholder{sourceText: text, columnIndex: column}, isBuiltIn
}

// isNamedBuiltIn reports whether a placeholder is built in but looks like a column name, such as {stem} or {out}.
func (p placeholder) isNamedBuiltIn() bool {
	return p.columnIndex == fileNamePartColumn || p.columnIndex == outputPathColumn
}

// isNumber reports whether a placeholder is {#} or {%}, whose values never come from the input.
func (p placeholder) isNumber() bool {
	return p.columnIndex == itemNumberColumn || p.columnIndex == slotNumberColumn
}

// refersToItem reports whether a placeholder refers to the item. All placeholders do, except {%} and {out}.
func (p placeholder) refersToItem() bool {
	return p.columnIndex != slotNumberColumn && p.columnIndex != outputPathColumn
}

// index finds a column by its name, or else by its 1-based number. It returns -1 if there is no such column.
func (n ColumnNames) index(name string) int {
	if i := slices.Index(n, name); i >= 0 {
		return i
	}
	if i, err := strconv.ParseUint(name, 10, 16); err == nil && int(i) <= len(n) {
		return int(i) - 1
	}
	return -1
}

var (
	bracesPattern = regexp.MustCompile(`\{[^{}]*\}`)
	// placeholderLikePattern matches text in braces that the user may have meant as a placeholder. This includes
	// Snakemake's forms {input.bam}, {input[0]}, {input:q} and {n:03}.
	placeholderLikePattern = sync.OnceValue(func() *regexp.Regexp {
		return regexp.MustCompile(`^\{([#%]|=.*=|([\pL\pN_][\pL\pN_-]*(\.\pL\w*|\[\d+\]|:q|:0\d+d?)*)?(|\.|/|//|/\.))\}$`)
	})
)

// templateWord is a text with placeholders.
type templateWord struct {
	placeholders []placeholder
	trailingText string // the literal text after the last placeholder
	scriptShell  string // the program that runs the word as a script; empty for other words
}

// parseTemplate finds the placeholders of a text. A second pair of braces makes a placeholder literal.
func (n ColumnNames) parseTemplate(text string) (w templateWord) {
	var literal strings.Builder
	done := 0 // text[:done] has been consumed
	for _, span := range bracesPattern.FindAllStringIndex(text, -1) {
		from := span[0]
		to := span[1]
		switch p, ok := n.resolvePlaceholder(text[from:to]); {
		case isEscaped(text, from, to) && (ok || placeholderLikePattern().MatchString(p.sourceText)):
			literal.WriteString(text[done:from-1] + p.sourceText)
			done = to + 1
		case !ok, strings.HasSuffix(text[:from], "$"): // unknown braces and shell variables such as ${name} stay literal
		// This is another program's syntax, such as rpm's %{name}, so it stays literal.
		case p.isNamedBuiltIn() && strings.HasSuffix(text[:from], "%"):
		default:
			p.precedingText = literal.String() + text[done:from]
			w.placeholders = append(w.placeholders, p)
			done = to
			literal.Reset()
		}
	}
	w.trailingText = literal.String() + text[done:]
	return w
}

// isEscaped reports whether the braces at text[from:to] are enclosed in a second pair.
func isEscaped(text string, from, to int) bool {
	return strings.HasSuffix(text[:from], "{") && strings.HasPrefix(text[to:], "}")
}

// textAfterPlaceholder returns the literal text that follows the word's i-th placeholder.
func (w *templateWord) textAfterPlaceholder(i int) *string {
	if i+1 < len(w.placeholders) {
		return &w.placeholders[i+1].precedingText
	}
	return &w.trailingText
}

// FindItemPlaceholders returns the built-in placeholders in text that refer to the item, such as {}, {stem} and {#}.
func FindItemPlaceholders(text string) (found []string) {
	for _, p := range ColumnNames(nil).parseTemplate(text).placeholders {
		if p.refersToItem() {
			found = append(found, p.sourceText)
		}
	}
	return found
}

// ReferencesColumn reports whether a text refers to a column. If the item has only one column, placeholders such as
// {stem} refer to that column.
func (n ColumnNames) ReferencesColumn(text string, column int) bool {
	return slices.ContainsFunc(n.parseTemplate(text).placeholders, func(p placeholder) bool {
		return p.columnIndex == column || p.columnIndex == fileNamePartColumn && len(n) == 1
	})
}

// ContainsBuiltIn reports whether a text has a built-in placeholder.
func ContainsBuiltIn(text string) bool {
	return len(ColumnNames(nil).parseTemplate(text).placeholders) > 0
}

// ContainsColumnNumber reports whether a text refers to a column by its number, as {1} and {2/} do.
func ContainsColumnNumber(text string) bool {
	unnamed := make(ColumnNames, math.MaxUint16) // as many columns as a number can refer to
	return slices.ContainsFunc(unnamed.parseTemplate(text).placeholders, func(p placeholder) bool { return p.columnIndex >= 0 })
}

var namedPlaceholderPattern = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`[${%@]?\{([\pL_][\pL\pN_-]*)[./]*\}`) })

// CandidateColumnNames returns the names in braces that may be columns, such as "rate" for {rate}. It skips other
// programs' syntax, such as awk's {print} or curl's %{url}.
func CandidateColumnNames(text string) (names []string) {
	for _, found := range namedPlaceholderPattern().FindAllStringSubmatch(text, -1) {
		isLikelyBuiltIn := slices.Contains([]string{"line", "out", "stem", "ext", "dir"}, found[1])
		hasSigil := found[0][1] == '{' // a character such as $ or % precedes the braces
		if !hasSigil && !isLikelyBuiltIn && !isAwkAction(found[0]) {
			names = append(names, found[1])
		}
	}
	return names
}

func isAwkAction(text string) bool {
	return slices.Contains([]string{"{print}", "{next}", "{exit}"}, text)
}

var bracesOrVariablePattern = regexp.MustCompile(`\$?` + bracesPattern.String())

// Escape doubles the braces of anything that looks like a placeholder, which makes it literal. Unescape reverses
// it.
func Escape(text string) string {
	return bracesOrVariablePattern.ReplaceAllStringFunc(text, func(found string) string {
		if !placeholderLikePattern().MatchString(found) {
			return found
		}
		return "{" + found + "}"
	})
}

// Unescape removes the second pair of braces from the escaped placeholders of a text.
func Unescape(text string) string {
	return ColumnNames(nil).parseTemplate(text).replacePlaceholders(func(p placeholder) string { return p.sourceText })
}

// replacePlaceholders replaces the placeholders of a word.
func (w templateWord) replacePlaceholders(value func(placeholder) string) string {
	var text strings.Builder
	for _, p := range w.placeholders {
		text.WriteString(p.precedingText)
		text.WriteString(value(p))
	}
	return text.String() + w.trailingText
}

// rawValues returns the texts that a placeholder stands for.
func (p placeholder) rawValues(v Values) (texts []string) {
	values := v.WholeItem
	switch p.columnIndex {
	case itemNumberColumn:
		return []string{strconv.FormatInt(v.ItemNumber, 10)}
	case slotNumberColumn:
		return []string{strconv.Itoa(v.SlotNumber)}
	case fileNamePartColumn:
		return []string{v.expandFilePlaceholder(p.sourceText)}
	case outputPathColumn:
		values = []string{v.OutputPath}
	case wholeItemColumn:
	default:
		values = v.Columns[p.columnIndex : p.columnIndex+1]
	}
	for _, value := range values {
		texts = append(texts, applyPathModifier(value, p.pathModifier))
	}
	return texts
}

// argumentValues is like rawValues, but makes paths safe to use as arguments: for example, -x becomes ./-x.
func (p placeholder) argumentValues(v Values) []string {
	values := p.rawValues(v)
	isPath := v.IsFilePath && p.columnIndex < 0 || p.columnIndex == fileNamePartColumn
	for i, value := range values {
		if isPath && strings.HasPrefix(value, "-") && !midPathPrefixPattern().MatchString(p.precedingText) {
			values[i] = "./" + value // otherwise a program would take the path for an option
		} else if isPath && value == "" && p.sourceText == "{dir}" {
			values[i] = "."
		}
	}
	return values
}

// midPathPrefixPattern matches the text before a placeholder if the placeholder is in the middle of a path, as in
// small/{/} or old_{/}.
var midPathPrefixPattern = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`[\pL\pN_./-]["']*$`) })

// applyPathModifier returns a part of a path. It doesn't clean the path, which may be a URL.
func applyPathModifier(path, modifier string) string {
	switch modifier {
	case "/":
		return path[strings.LastIndexByte(path, '/')+1:]
	case "/.":
		return applyPathModifier(applyPathModifier(path, "/"), ".")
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
