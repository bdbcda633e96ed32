package placeholder

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"mvdan.cc/sh/v3/syntax"
)

// Braces that are not a placeholder are passed to the program unchanged, which awk, jq and regular expressions need.
// However, that would also let a misspelled placeholder through. This file tells the two apart by heuristics, and
// reports an error if the braces are probably a mistake.

// ItemSchema describes the items whose values fill the placeholders of a command or of an output's name.
type ItemSchema struct {
	// Columns are the names of the items' columns or lists.
	Columns ColumnNames
	// ItemsAreFiles means that each item is a file. The item may still have the columns of the invocation that made the
	// file.
	ItemsAreFiles bool
}

// regexpRepetitionPattern matches a repetition count in a regular expression, such as the end of [0-9]{3}.
var regexpRepetitionPattern = regexp.MustCompile(`([\])]|\\\w)\{\d+\}$`)

// gnuParallelPerlPattern matches GNU parallel's {= … =}.
var gnuParallelPerlPattern = regexp.MustCompile(`(?:^|[^{])(\{=[^{}]*=\})`)

// CheckCommand checks the words in braces in a command line. It returns a *UsageError if such a word is not a known
// placeholder, or could be either a placeholder or the program's own syntax. Without this check, the typo in `mv
// {} done/{nmae}` would move all files to one name.
func (s ItemSchema) CheckCommand(line string) error {
	if found := gnuParallelPerlPattern.FindStringSubmatch(line); found != nil {
		return s.unknownPlaceholderError(found[1])
	}

	for _, words := range listWords(line) {
		if err := s.checkWords(words); err != nil {
			return err
		}
	}
	return nil
}

func (s ItemSchema) checkWords(words []shellWord) error {
	texts := wordTexts(words)
	script := -1 // the index of the script of `sh -c`, which is checked without its outer quotes
	for i, w := range words {
		err := s.checkWord(w)
		if i == script {
			err = s.CheckCommand(texts[i])
		} else if i > script {
			script = i + shellScriptArgIndex(texts[i:])
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (s ItemSchema) checkWord(w shellWord) error {
	text := string(w.text)
	mayBePath := strings.Contains(text, "/")
	for _, span := range bracesPattern.FindAllStringIndex(text, -1) {
		from := span[0]
		to := span[1]
		p, known := s.Columns.resolvePlaceholder(text[from:to])

		switch quoted := w.inSingleQuotes[from]; {
		case isEscaped(text, from, to), strings.HasSuffix(text[:from], "$"), strings.HasSuffix(text[:from], "%"):
			// The braces are escaped, or are syntax such as ${name} or %{name}.
		case known && p.isNamedBuiltIn() && quoted:
			return &UsageError{
				"has " + p.sourceText + " in single quotes, which is ambiguous",
				"write {" + p.sourceText + "} to pass the braces on, or use double quotes or none for the placeholder",
			}
		case known && s.hasValueFor(p), !placeholderLikePattern().MatchString(p.sourceText):
			// This is either a valid placeholder, or nothing like one.
		case quoted && !mayBePath, isAwkAction(p.sourceText), regexpRepetitionPattern.MatchString(text[max(from-2, 0):to]):
			// This looks like a placeholder, but is more likely the program's own syntax.
		default:
			return s.unknownPlaceholderError(p.sourceText)
		}
	}
	return nil
}

// CheckOutputName is like CheckCommand, for the pattern of an output's name. All braces in a pattern must be
// placeholders.
func (s ItemSchema) CheckOutputName(pattern string) error {
	for _, span := range bracesPattern.FindAllStringIndex(pattern, -1) {
		switch p, known := s.Columns.resolvePlaceholder(pattern[span[0]:span[1]]); {
		case isEscaped(pattern, span[0], span[1]):
		case !known, !s.hasValueFor(p):
			return s.unknownPlaceholderError(p.sourceText)
		case !p.refersToItem():
			return &UsageError{"has " + p.sourceText + ", which only a command can have",
				"name the output after its item, as in {stem}.txt"}
		}
	}
	if strings.Count(pattern, "{") != strings.Count(pattern, "}") {
		return &UsageError{"has an unmatched brace", "write a placeholder such as {stem}"}
	}
	return nil
}

// hasValueFor reports whether the items have a value for a placeholder. A row with several columns is not a path, so
// it has no {name} or {stem}.
func (s ItemSchema) hasValueFor(p placeholder) bool {
	return p.columnIndex != fileNamePartColumn || s.ItemsAreFiles || len(s.Columns) <= 1
}

func (s ItemSchema) unknownPlaceholderError(text string) error {
	known := slices.Clone(s.Columns)
	if s.hasValueFor(placeholder{columnIndex: fileNamePartColumn}) {
		known = append(known, "", "name", "stem", "ext", "dir")
	}
	advice := fmt.Sprintf("use one of {%.300s}, or write {%.100s} to pass the braces on", strings.Join(known, "}, {"), text)

	switch {
	case len(s.Columns) == 0:
		advice += "; columns need --each-line"
	case slices.Equal(s.Columns, ColumnNames{"line"}):
		advice += "; --format csv splits the lines into columns, with --csv-header=false if the first has no names"
	}
	return &UsageError{fmt.Sprintf("has %.100s, which is no placeholder", text), advice}
}

// shellWord is a word of a command line, without its quotes.
type shellWord struct {
	text           []byte
	inSingleQuotes []bool // for each byte of text, whether it was inside single quotes
	// expand returns the text for an expansion such as $x, or "" if it is unknown. It may be nil.
	expand func(syntax.WordPart) string
}

func wordTexts(words []shellWord) (texts []string) {
	for _, w := range words {
		texts = append(texts, string(w.text))
	}
	return texts
}

var (
	// operatorRemover turns a line into one simple command.
	operatorRemover = strings.NewReplacer("(", "[", ")", "]", "${", "%{", "$[", "%[", "$(", "%[", "\n", " ",
		"`", "_", "<", "_", ">", "_", "|", "_", "&", "_", ";", "_")
	quoteUnescaper = strings.NewReplacer(`\\`, `\\`, `\'`, `'`, `\"`, `"`, `\$`, `$`)
)

// listWords returns the words of a command line or a script that has braces. The words of a simple command form one
// group, and any other word, such as a redirection's target, is a group of its own.
func listWords(line string) (groups [][]shellWord) {
	if !strings.Contains(line, "{") {
		return nil
	}
	file := parseInAnyDialect(line)
	if file == nil { // a command that runs without a shell needn't be a valid script
		file = parseInAnyDialect(": " + operatorRemover.Replace(strings.ToValidUTF8(line, "_")))
	}
	if file == nil {
		return nil
	}

	isArgument := map[*syntax.Word]bool{}
	for node := range syntax.Preorder(file) {
		switch n := node.(type) {
		case *syntax.CallExpr:
			words := make([]shellWord, len(n.Args))
			for i, arg := range n.Args {
				isArgument[arg] = true
				words[i].appendParts(arg.Parts)
			}
			groups = append(groups, words)
		case *syntax.Word:
			if !isArgument[n] {
				var w shellWord
				w.appendParts(n.Parts)
				groups = append(groups, []shellWord{w})
			}
		}
	}
	return groups
}

func (w *shellWord) appendParts(parts []syntax.WordPart) {
	for _, part := range parts {
		text := standIn // for an expansion, whose own words are listed separately
		isSingleQuoted := false
		switch p := part.(type) {
		case *syntax.DblQuoted:
			w.appendParts(p.Parts)
			continue
		case *syntax.SglQuoted:
			text = p.Value
			isSingleQuoted = true
		case *syntax.Lit:
			text = quoteUnescaper.Replace(p.Value)
		default:
			if w.expand != nil {
				text = cmp.Or(w.expand(part), standIn)
			}
		}
		w.text = append(w.text, text...)
		w.inSingleQuotes = append(w.inSingleQuotes, slices.Repeat([]bool{isSingleQuoted}, len(text))...)
	}
}
