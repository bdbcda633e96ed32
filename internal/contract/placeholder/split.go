package placeholder

import (
	"regexp"
	"slices"
	"strings"
)

var (
	variable   = regexp.MustCompile(`^\$(?:\{([\w@*]+)\}?|(\w+|[@*]))`)
	assignment = regexp.MustCompile(`^\w+\+?=`)
	// indirectAssignment matches ways to set a variable other than a plain assignment: a=(…), ${a:={}}, printf -v,
	// mapfile and readarray.
	indirectAssignment = regexp.MustCompile(`=\(|\$\{\w+:?=[^}]*` + valueMark + `|\b(printf +-v|mapfile|readarray)`)
	// keywords lists the shell words that may precede the name of a program.
	keywords = []string{"if", "then", "elif", "else", "while", "until", "do", "!", "{", "time", "command", "builtin", "exec", "-p"}
)

// commandsOf splits the outline of a script into its simple commands, including the commands in $(…). Quotes and
// redirections are removed, and each command begins with its program.
func commandsOf(outline string) [][]string {
	s := splitter{levels: []*level{{}}, storesValue: indirectAssignment.MatchString(outline)}
	for text := outline; text != ""; {
		text = text[s.take(text):]
	}
	for _, l := range s.levels {
		s.endCommand(l)
	}
	if s.storesValue {
		for _, command := range s.commands {
			for i, word := range command {
				command[i] = strings.ReplaceAll(word, variableMark, derivedMark)
			}
		}
	}
	return s.commands
}

// splitter is the state of commandsOf.
type splitter struct {
	quoting     quoting
	levels      []*level // the script, and each substitution that is open
	commands    [][]string
	storesValue bool // the script may store a placeholder's value in a variable
}

// level holds the command that is being scanned at one nesting level: in the script itself, or inside a $(…).
type level struct {
	words      []string
	word       []byte
	redirected bool // the current word is the target of a redirection
	// output is the mark that stands for the substitution's output in the outline. It is empty if the output
	// depends on no placeholder or variable.
	output string
}

// take consumes the start of a text, and returns the number of bytes consumed.
func (s *splitter) take(text string) int {
	q := &s.quoting
	l := s.levels[len(s.levels)-1]
	c := text[0]
	depth := len(q.open)
	inSubstitution := q.in(substitution, backquotes)
	unquoted := depth == 0 || inSubstitution || q.in(parentheses)
	n := min(q.advance(text), len(text))
	switch {
	case len(q.open) > depth && q.in(substitution, backquotes):
		s.levels = append(s.levels, &level{})
	case len(q.open) < depth && inSubstitution:
		s.endCommand(l)
		s.levels = s.levels[:len(s.levels)-1]
		s.levels[len(s.levels)-1].add("?" + l.output)
	case unquoted && (c == '<' || c == '>'):
		if integer.Match(l.word) { // drop a file descriptor, such as the 2 in 2>file
			l.word = nil
		}
		l.endWord()
		// The next word is the target of the redirection, unless the token already includes it, as <<EOF does.
		l.redirected = n <= len("<<")
	case unquoted && c == '&' && l.redirected && len(l.word) == 0: // as in 2>&1
	case unquoted && strings.IndexByte(";&|()\n", c) >= 0, c == '\n' && len(q.open) != depth:
		s.endCommand(l)
	case unquoted && (c == ' ' || c == '\t'):
		l.endWord()
	case len(q.open) != depth, q.in(comment, document, literalDocument), text[:n] == "\\\n":
	case text[:n] == `\"` && q.in(backquotes) && depth > 1 && q.open[depth-2] == double:
		// Here \" acts as a quote. The quoting type doesn't track this, so assume that the text may contain a
		// value.
		l.add(derivedMark)
	case c == '$' && !q.in(single, dollarSingle) && variable.MatchString(text):
		found := variable.FindStringSubmatch(text)
		l.add(outlineOfVariable(found[1] + found[2]))
		return len(found[0])
	default:
		l.add(text[n-1 : n]) // add the character, without its escaping backslash
	}
	return n
}

func outlineOfVariable(name string) string {
	switch {
	case name == "SHELL" || name == "BASH" || name == "0":
		return "bash"
	case slices.Contains([]string{"@", "*", "_", "MILLRACE_FILE"}, name) || integer.MatchString(name):
		return derivedMark
	}
	return variableMark
}

func (l *level) add(text string) {
	l.word = append(l.word, text...)
	if hasValue(text) {
		l.output = derivedMark
	} else if l.output == "" && strings.Contains(text, variableMark) {
		l.output = variableMark
	}
}

func (l *level) endWord() {
	if len(l.word) == 0 {
		return
	}
	if !l.redirected {
		l.words = append(l.words, string(l.word))
	}
	l.word = nil
	l.redirected = false
}

func (s *splitter) endCommand(l *level) {
	l.endWord()
	words := l.words
	l.words = nil
	l.redirected = false
	isLoop := slices.Contains(words, "for")
	for _, word := range words {
		stores := word == "read" || hasValue(word) && (isLoop || assignment.MatchString(word))
		s.storesValue = s.storesValue || stores
	}
	for len(words) > 0 && (slices.Contains(keywords, words[0]) || assignment.MatchString(words[0])) {
		words = words[1:]
	}
	s.commands = append(s.commands, words)
}
