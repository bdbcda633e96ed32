package placeholder

import (
	"regexp"
	"slices"
	"strings"
)

var (
	// inFirstWord matches the text before a placeholder if the placeholder is part of the program's name. Variable
	// assignments may precede that name.
	inFirstWord = regexp.MustCompile(`^[\s(]*(\w+=[^\s;&|"'(` + "`" + `]*[ \t]+)*[^\s=<>;&|]*$`)
	// beforeCommand matches a script whose ending, such as ; or |, would make an appended word a new command.
	beforeCommand = regexp.MustCompile(`(^|[^\\])[;&|\n](\s*\w+=\S*)*$`)
)

// ErrNoPlace is the error for a script that has no placeholders and can't have a value appended.
var ErrNoPlace error = &Mistake{"has no place for the value at its end", "write {} where the value belongs"}

// withItem returns a script with {} at its end.
func withItem(script string) (string, error) {
	script = strings.TrimSpace(script)
	var q quoting
	q.read(script)
	if len(q.open) > 0 || beforeCommand.MatchString(script) {
		return "", ErrNoPlace
	}
	return script + " {}", nil
}

// newScript adjusts the quoting of a shell script, so that a variable can be expanded at each placeholder.
func newScript(w word, shell string) (word, error) {
	if inFirstWord.MatchString(w.holes[0].before) {
		return w, ErrFirstWord
	}
	var q quoting
	reopen := ""
	w.holes = slices.Clone(w.holes)
	for i, h := range w.holes {
		escaping := q.read(h.before)
		h.before = reopen + h.before
		reopen = ""
		switch {
		case q.in(literalDocument):
			return w, &Mistake{"has a placeholder in a quoted here-document", "write <<EOF instead of <<'EOF'"}
		// Close the single quotes, and put the placeholder in double quotes, which keep several values in one
		// word.
		case q.in(single):
			h.before += `'"`
			reopen = `"'`
		case q.in(dollarSingle):
			h.before += `'"`
			reopen = `"$'`
		case escaping:
			h.before += `\`
		}
		h.integer = q.inArithmetic()
		w.holes[i] = h
	}
	w.rest = reopen + w.rest
	w.shell = shell
	return w, nil
}

// construct is a part of a script with its own rules for quotes.
type construct int

const (
	single       construct = iota
	dollarSingle           // bash's $'…'
	double
	backquotes
	substitution // $(…)
	parentheses
	arithmetic
	comment
	document
	literalDocument
)

// quoting tracks the open constructs while a script is scanned. If it misreads a construct, the program gets a
// variable's name or stray quotes, but the shell still never parses a value as code.
type quoting struct {
	open []construct
	// delimiter is the word that ends the latest here-document. A here-document begins on the line after its <<,
	// so its construct waits in next until that line starts.
	delimiter string
	next      []construct
	inWord    bool
}

func (q *quoting) in(kinds ...construct) bool {
	return len(q.open) > 0 && slices.Contains(kinds, q.open[len(q.open)-1])
}

func (q *quoting) push(kinds ...construct) { q.open = append(q.open, kinds...) }
func (q *quoting) pop()                    { q.open = q.open[:len(q.open)-1] }

func (q *quoting) toggle(kind construct) {
	if q.in(kind) {
		q.pop()
	} else {
		q.push(kind)
	}
}

// maxDepth limits how many open constructs inArithmetic examines, so that parsing takes linear time.
const maxDepth = 100

// inArithmetic reports whether the current position is inside shell arithmetic, such as $((…)).
func (q *quoting) inArithmetic() bool {
	for i, kind := range slices.Backward(q.open) {
		if kind == arithmetic || len(q.open)-i > maxDepth {
			return true
		}
		if kind == substitution || kind == backquotes {
			break
		}
	}
	return false
}

// read scans the literal text that precedes a placeholder. It reports whether the text ends in a backslash that
// would escape the next character.
func (q *quoting) read(text string) (escaping bool) {
	at := 0
	for at < len(text) {
		at += q.advance(text[at:])
	}
	q.inWord = true
	return at > len(text)
}

// advance is like token, but also records whether the scan is now inside a word.
func (q *quoting) advance(text string) int {
	n := q.token(text)
	q.inWord = strings.IndexByte(" \t\n;&|(", text[0]) < 0
	return n
}

// token scans the first token of a text, and returns its length in bytes.
func (q *quoting) token(text string) int {
	switch c := text[0]; {
	case q.in(single), q.in(dollarSingle) && c != '\\':
		if c == '\'' {
			q.pop()
		}
	case c == '\n':
		q.beginLine(text[1:])
	case q.in(comment, literalDocument):
	case c == '\\':
		return 2
	case c == '`':
		q.toggle(backquotes)
	case strings.HasPrefix(text, "$(("):
		q.push(arithmetic, arithmetic)
		return 3
	case strings.HasPrefix(text, "$("):
		q.push(substitution)
		return 2
	case q.in(document):
	case c == '"':
		q.toggle(double)
	case !q.in(double):
		return q.unquoted(text)
	}
	return 1
}

var hereDocument = regexp.MustCompile(`^<<-?[ \t]*(["'\\]?)([\w.-]+)["']?`)

// unquoted is like token, for syntax that is recognized only outside quotes.
func (q *quoting) unquoted(text string) int {
	switch c := text[0]; {
	case c == '\'':
		q.push(single)
	case strings.HasPrefix(text, "$'"):
		q.push(dollarSingle)
		return 2
	case c == '#' && !q.inWord:
		q.push(comment)
	case strings.HasPrefix(text, "(("): // arithmetic if the shell is bash
		q.push(arithmetic)
	case c == '(':
		q.push(parentheses)
	case c == ')' && q.in(parentheses, substitution, arithmetic):
		q.pop()
	case strings.HasPrefix(text, "<<") && !q.inArithmetic():
		found := hereDocument.FindStringSubmatch(text)
		if found == nil {
			return 2
		}
		q.delimiter = found[2]
		q.next = []construct{document}
		if found[1] != "" {
			q.next[0] = literalDocument
		}
		return len(found[0])
	}
	return 1
}

// beginLine updates the state at the start of a line. It ends an open comment, and may begin or end a
// here-document.
func (q *quoting) beginLine(text string) {
	if q.in(comment) {
		q.pop()
	}
	q.open = append(q.open, q.next...)
	q.next = nil
	line, _, ended := strings.Cut(text, "\n")
	if q.in(document, literalDocument) && ended && strings.TrimLeft(line, "\t") == q.delimiter {
		q.pop()
	}
}
