package placeholder

import (
	"regexp"
	"slices"
	"strings"
)

// How a placeholder must be quoted depends on where it stands in a script. shellScanner finds that out with a stack of
// the constructs that are open. For example, at the placeholder in
//
//	echo "$(cat '{}')"
//
// the stack is doubleQuotes, commandSubstitution, singleQuotes. Only the innermost construct decides which characters
// are special. The scanner is not a full parser, and recognizes just the syntax that affects quoting.

var (
	// programNamePrefixPattern matches the text before a placeholder if the placeholder is part of the program's name.
	// Variable assignments may precede that name.
	programNamePrefixPattern = regexp.MustCompile(`^[\s(]*(\w+=[^\s;&|"'(` + "`" + `]*[ \t]+)*[^\s=<>;&|]*$`)
	// trailingSeparatorPattern matches a script whose ending, such as ; or |, would make an appended word a new command.
	trailingSeparatorPattern = regexp.MustCompile(`(^|[^\\])[;&|\n](\s*\w+=\S*)*$`)
)

// ErrCannotAppendItem is the error for a script that has no placeholders and can't have a value appended.
var ErrCannotAppendItem error = &UsageError{"has no place for the value at its end", "write {} where the value belongs"}

// appendItemPlaceholder returns a script with {} at its end.
func appendItemPlaceholder(script string) (string, error) {
	script = strings.TrimSpace(script)
	var scanner shellScanner
	scanner.scanLiteralText(script)
	if len(scanner.contextStack) > 0 || trailingSeparatorPattern.MatchString(script) {
		return "", ErrCannotAppendItem
	}
	return script + " {}", nil
}

// requoteScript adjusts the quoting of a shell script, so that a variable can be expanded at each placeholder.
func requoteScript(w templateWord, shell string) (templateWord, error) {
	if programNamePrefixPattern.MatchString(w.placeholders[0].precedingText) {
		return w, ErrPlaceholderAsProgram
	}

	var scanner shellScanner
	reopen := "" // restores, after a placeholder, the quotes that were closed before it
	w.placeholders = slices.Clone(w.placeholders)
	for i, p := range w.placeholders {
		escaping := scanner.scanLiteralText(p.precedingText)
		p.precedingText = reopen + p.precedingText
		reopen = ""
		switch {
		case scanner.isInside(quotedHereDoc):
			return w, &UsageError{"has a placeholder in a quoted here-document", "write <<EOF instead of <<'EOF'"}
		// Close the single quotes, and put the placeholder in double quotes, which keep several values in one
		// word.
		case scanner.isInside(singleQuotes):
			p.precedingText += `'"`
			reopen = `"'`
		case scanner.isInside(dollarSingleQuotes):
			p.precedingText += `'"`
			reopen = `"$'`
		case escaping: // double the backslash, so that it doesn't escape the variable's $
			p.precedingText += `\`
		}
		p.requiresInteger = scanner.inArithmetic()
		w.placeholders[i] = p
	}
	w.trailingText = reopen + w.trailingText
	w.scriptShell = shell
	return w, nil
}

// shellContext is a part of a script with its own rules for quotes.
type shellContext int

const (
	singleQuotes       shellContext = iota
	dollarSingleQuotes              // bash's $'…'
	doubleQuotes
	backquotes
	commandSubstitution // $(…)
	parentheses
	arithmeticExpansion
	comment
	hereDoc
	quotedHereDoc
)

// shellScanner tracks the open constructs while a script is scanned. If it misreads a construct, the program gets a
// variable's name or stray quotes, but the shell still never parses a value as code.
type shellScanner struct {
	contextStack []shellContext
	// hereDocDelimiter is the word that ends the latest here-document. A here-document begins on the line after its <<,
	// so its construct waits in pendingHereDoc until that line starts.
	hereDocDelimiter string
	pendingHereDoc   []shellContext
	inWord           bool // a # begins a comment only outside a word
}

func (s *shellScanner) isInside(kinds ...shellContext) bool {
	return len(s.contextStack) > 0 && slices.Contains(kinds, s.contextStack[len(s.contextStack)-1])
}

func (s *shellScanner) pushContext(kinds ...shellContext) {
	s.contextStack = append(s.contextStack, kinds...)
}

func (s *shellScanner) popContext() { s.contextStack = s.contextStack[:len(s.contextStack)-1] }

func (s *shellScanner) toggleContext(kind shellContext) {
	if s.isInside(kind) {
		s.popContext()
	} else {
		s.pushContext(kind)
	}
}

// maxArithmeticSearchDepth limits how many open constructs inArithmetic examines, so that parsing takes linear time.
const maxArithmeticSearchDepth = 100

// inArithmetic reports whether the current position is inside shell arithmetic, such as $((…)). If the nesting is too
// deep to tell, it returns true, which is the safe answer because it allows only integers.
func (s *shellScanner) inArithmetic() bool {
	for i, kind := range slices.Backward(s.contextStack) {
		if kind == arithmeticExpansion || len(s.contextStack)-i > maxArithmeticSearchDepth {
			return true
		}
		if kind == commandSubstitution || kind == backquotes {
			break
		}
	}
	return false
}

// scanLiteralText scans the literal text that precedes a placeholder. It reports whether the text ends in a backslash
// that would escape the next character.
func (s *shellScanner) scanLiteralText(text string) (escaping bool) {
	at := 0
	for at < len(text) {
		at += s.advance(text[at:])
	}
	s.inWord = true
	return at > len(text) // a final backslash counts as a token of two bytes
}

// advance is like scanToken, but also records whether the scan is now inside a word.
func (s *shellScanner) advance(text string) int {
	n := s.scanToken(text)
	s.inWord = strings.IndexByte(" \t\n;&|(", text[0]) < 0
	return n
}

// scanToken scans the first token of a text, and returns its length in bytes. The cases go from the contexts in which
// the fewest characters are special to those with the most. An empty case is an ordinary character.
func (s *shellScanner) scanToken(text string) int {
	switch c := text[0]; {
	case s.isInside(singleQuotes), s.isInside(dollarSingleQuotes) && c != '\\':
		if c == '\'' {
			s.popContext()
		}
	case c == '\n':
		s.beginLine(text[1:])
	case s.isInside(comment, quotedHereDoc):
	case c == '\\':
		return 2
	case c == '`':
		s.toggleContext(backquotes)
	case strings.HasPrefix(text, "$(("):
		s.pushContext(arithmeticExpansion, arithmeticExpansion) // one for each closing parenthesis
		return 3
	case strings.HasPrefix(text, "$("):
		s.pushContext(commandSubstitution)
		return 2
	case s.isInside(hereDoc):
	case c == '"':
		s.toggleContext(doubleQuotes)
	case !s.isInside(doubleQuotes):
		return s.scanUnquotedToken(text)
	}
	return 1
}

var hereDocStartPattern = regexp.MustCompile(`^<<-?[ \t]*(["'\\]?)([\w.-]+)["']?`)

// scanUnquotedToken is like scanToken, for syntax that is recognized only outside quotes.
func (s *shellScanner) scanUnquotedToken(text string) int {
	switch c := text[0]; {
	case c == '\'':
		s.pushContext(singleQuotes)
	case strings.HasPrefix(text, "$'"):
		s.pushContext(dollarSingleQuotes)
		return 2
	case c == '#' && !s.inWord:
		s.pushContext(comment)
	case strings.HasPrefix(text, "(("): // arithmetic if the shell is bash
		s.pushContext(arithmeticExpansion)
	case c == '(':
		s.pushContext(parentheses)
	case c == ')' && s.isInside(parentheses, commandSubstitution, arithmeticExpansion):
		s.popContext()
	case strings.HasPrefix(text, "<<") && !s.inArithmetic():
		found := hereDocStartPattern.FindStringSubmatch(text)
		if found == nil {
			return 2
		}
		s.hereDocDelimiter = found[2]
		s.pendingHereDoc = []shellContext{hereDoc}
		if found[1] != "" {
			s.pendingHereDoc[0] = quotedHereDoc
		}
		return len(found[0])
	}
	return 1
}

// beginLine updates the state at the start of a line. It ends an open comment, and may begin or end a
// here-document.
func (s *shellScanner) beginLine(text string) {
	if s.isInside(comment) {
		s.popContext()
	}
	s.contextStack = append(s.contextStack, s.pendingHereDoc...)
	s.pendingHereDoc = nil

	line, _, ended := strings.Cut(text, "\n")
	if s.isInside(hereDoc, quotedHereDoc) && ended && strings.TrimLeft(line, "\t") == s.hereDocDelimiter {
		s.popContext()
	}
}
