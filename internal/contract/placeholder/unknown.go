package placeholder

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// Items describes the items whose values fill the placeholders of a command or of an output's name.
type Items struct {
	// Names are the names of the items' columns or lists.
	Names Names
	// Files means that each item is a file. The item may still have the columns of the invocation that made the file.
	Files bool
}

// repeated matches a repetition count in a regular expression, such as the end of [0-9]{3}.
var repeated = regexp.MustCompile(`([\])]|\\\w)\{\d+\}$`)

// perl matches GNU parallel's {= … =}.
var perl = regexp.MustCompile(`(?:^|[^{])(\{=[^{}]*=\})`)

// CheckCommand checks the words in braces in a command line. It returns a *Mistake if such a word is not a known
// placeholder, or could be either a placeholder or the program's own syntax. Without this check, the typo in `mv
// {} done/{nmae}` would move all files to one name.
func (it Items) CheckCommand(line string) error {
	if found := perl.FindStringSubmatch(line); found != nil {
		return it.unknown(found[1])
	}
	words := quotedWords(line)
	texts := make([]string, len(words))
	for i, w := range words {
		texts[i] = string(w.text)
	}
	script := -1 // the index of the script of `sh -c`, which is checked without its outer quotes
	for i, w := range words {
		err := it.checkWord(w)
		if i == script && len(w.text) < len(line) {
			err = it.CheckCommand(texts[i])
		} else if i > script {
			script = i + scriptIndex(texts[i:])
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (it Items) checkWord(w quotedWord) error {
	text := string(w.text)
	mayBePath := strings.Contains(text, "/")
	for _, span := range braces.FindAllStringIndex(text, -1) {
		from := span[0]
		to := span[1]
		h, known := it.Names.resolve(text[from:to])
		switch quoted := w.inSingleQuotes[from]; {
		case isEscaped(text, from, to), strings.HasSuffix(text[:from], "$"), strings.HasSuffix(text[:from], "%"):
		case known && h.isBuiltInWord() && quoted:
			return &Mistake{
				"has " + h.text + " in single quotes, which is ambiguous",
				"write {" + h.text + "} to pass the braces on, or use double quotes or none for the placeholder",
			}
		case known && it.haveValue(h), !wordInBraces().MatchString(h.text):
		case quoted && !mayBePath, isAwk(h.text), repeated.MatchString(text[max(from-2, 0):to]):
		default:
			return it.unknown(h.text)
		}
	}
	return nil
}

// CheckName is like CheckCommand, for the pattern of an output's name. All braces in a pattern must be
// placeholders.
func (it Items) CheckName(pattern string) error {
	for _, span := range braces.FindAllStringIndex(pattern, -1) {
		switch h, known := it.Names.resolve(pattern[span[0]:span[1]]); {
		case isEscaped(pattern, span[0], span[1]):
		case !known, !it.haveValue(h):
			return it.unknown(h.text)
		case !h.isOfItem():
			return &Mistake{"has " + h.text + ", which only a command can have", "name the output after its item, as in {stem}.txt"}
		}
	}
	if strings.Count(pattern, "{") != strings.Count(pattern, "}") {
		return &Mistake{"has a brace without its partner", "write a placeholder such as {stem}"}
	}
	return nil
}

// haveValue reports whether the items have a value for a placeholder. A row with several columns is not a path, so
// it has no {name} or {stem}.
func (it Items) haveValue(h hole) bool { return h.column != ofFile || it.Files || len(it.Names) <= 1 }

func (it Items) unknown(text string) error {
	known := slices.Clone(it.Names)
	if it.haveValue(hole{column: ofFile}) {
		known = append(known, "", "name", "stem", "ext", "dir")
	}
	advice := fmt.Sprintf("use one of {%.300s}, or write {%.100s} to pass the braces on", strings.Join(known, "}, {"), text)
	switch {
	case len(it.Names) == 0:
		advice += "; columns need --each-line"
	case slices.Equal(it.Names, Names{"line"}):
		advice += "; --format csv splits the lines into columns, with --csv-header=false if the first has no names"
	}
	return &Mistake{fmt.Sprintf("has %.100s, which is no placeholder", text), advice}
}

// quotedWord is a word of a command line, without its quotes.
type quotedWord struct {
	text           []byte
	inSingleQuotes []bool // for each byte of text, whether it was inside single quotes
}

// quotedWords splits a command line or a script into words, and leaves out its comments.
func quotedWords(line string) []quotedWord {
	var q quoting
	words := []quotedWord{{}}
	for line != "" {
		c := line[0]
		depth := len(q.open)
		w := &words[len(words)-1]
		n := min(q.advance(line), len(line))
		token := line[:n]
		line = line[n:]
		switch {
		case q.in(comment), len(q.open) != depth && strings.ContainsAny(token, `'"`):
		case !q.in(single, dollarSingle, double) && strings.IndexByte(" \t\n;&|<>", c) >= 0:
			if len(w.text) > 0 {
				words = append(words, quotedWord{})
			}
		default:
			if token == `\'` || token == `\"` {
				token = token[1:]
			}
			w.text = append(w.text, token...)
			w.inSingleQuotes = append(w.inSingleQuotes, slices.Repeat([]bool{q.in(single, dollarSingle)}, len(token))...)
		}
	}
	return words
}
