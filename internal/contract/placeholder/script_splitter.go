package placeholder

import (
	"regexp"
	"slices"
	"strings"
)

// This file splits a shell script into simple commands, so that nested_shells.go can look for programs that would run a
// value as code. The input is an outline: the script with markers in place of the text that is known only at run time.
// It also tracks, conservatively, where values may flow. If the script may store a value in any variable, all variables
// count as derived from a value. For example, with V for a placeholder and D for derived text:
//
//	x=V; eval "$x" >log    has the command [eval D]
//	ssh host $(cat V)      has the commands [cat V] and [ssh host ?D]

var (
	variablePattern   = regexp.MustCompile(`^\$(?:\{([\w@*]+)\}?|(\w+|[@*]))`)
	assignmentPattern = regexp.MustCompile(`^\w+\+?=`)
	// indirectAssignmentPattern matches ways to set a variable other than a plain assignment: a=(…), ${a:={}}, printf -v,
	// mapfile and readarray.
	indirectAssignmentPattern = regexp.MustCompile(`=\(|\$\{\w+:?=[^}]*` + placeholderMarker + `|\b(printf +-v|mapfile|readarray)`)
	// commandPrefixKeywords lists the shell words that may precede the name of a program.
	commandPrefixKeywords = []string{"if", "then", "elif", "else", "while", "until", "do", "!", "{", "time", "command", "builtin", "exec",
		"-p"}
)

// reexpandingRedirect is checked like eval, because bash expands its target twice.
const reexpandingRedirect = ">&"

// splitSimpleCommands splits the outline of a script into its simple commands, including the commands in $(…). Quotes
// and redirections are removed, and each command begins with its program.
func splitSimpleCommands(outline string) [][]string {
	s := scriptSplitter{nestingLevels: []*nestingLevel{{}}, mayStoreValueInVariable: indirectAssignmentPattern.MatchString(outline)}
	for text := outline; text != ""; {
		text = text[s.consumeToken(text):]
	}
	for _, l := range s.nestingLevels {
		s.endCommand(l)
	}

	if s.mayStoreValueInVariable {
		for _, command := range s.commands {
			for i, word := range command {
				command[i] = strings.ReplaceAll(word, shellVariableMarker, derivedValueMarker)
			}
		}
	}
	return s.commands
}

// scriptSplitter is the state of splitSimpleCommands.
type scriptSplitter struct {
	scanner                 shellScanner
	nestingLevels           []*nestingLevel // the script, and each substitution that is open
	commands                [][]string
	mayStoreValueInVariable bool // the script may store a placeholder's value in a variable
}

// nestingLevel holds the command that is being scanned at one nesting level: in the script itself, or inside a $(…).
type nestingLevel struct {
	words            []string
	currentWord      []byte
	inRedirectTarget bool // the current word is the target of a redirection
	reexpandsTarget  bool // that redirection is reexpandingRedirect
	// substitutionMarker is the marker that stands for the substitution's output in the outline. It is empty if the output
	// depends on no placeholder or variable.
	substitutionMarker string
}

// consumeToken consumes the start of a text, and returns the number of bytes consumed.
func (s *scriptSplitter) consumeToken(text string) int {
	scanner := &s.scanner
	l := s.nestingLevels[len(s.nestingLevels)-1]
	c := text[0]
	// Compare the scanner's state before and after the token, to see whether the token opens or closes a construct.
	depth := len(scanner.contextStack)
	inSubstitution := scanner.isInside(commandSubstitution, backquotes)
	unquoted := depth == 0 || inSubstitution || scanner.isInside(parentheses)
	n := min(scanner.advance(text), len(text))
	newDepth := len(scanner.contextStack)

	switch {
	case newDepth > depth && scanner.isInside(commandSubstitution, backquotes): // a substitution begins
		s.nestingLevels = append(s.nestingLevels, &nestingLevel{})
	case newDepth < depth && inSubstitution: // a substitution ends, and its unknown output joins the enclosing word
		s.endCommand(l)
		s.nestingLevels = s.nestingLevels[:len(s.nestingLevels)-1]
		s.nestingLevels[len(s.nestingLevels)-1].appendToWord("?" + l.substitutionMarker)
	case unquoted && (c == '<' || c == '>'):
		if integerPattern.Match(l.currentWord) { // drop a file descriptor, such as the 2 in 2>file
			l.currentWord = nil
		}
		s.endWord(l)
		// The next word is the target of the redirection, unless the token already includes it, as <<EOF does.
		l.inRedirectTarget = n <= len("<<")
		l.reexpandsTarget = false
	case unquoted && c == '&' && l.inRedirectTarget && len(l.currentWord) == 0: // as in 2>&1
		l.reexpandsTarget = true
	case unquoted && strings.IndexByte(";&|()\n", c) >= 0, c == '\n' && newDepth != depth:
		s.endCommand(l)
	case unquoted && (c == ' ' || c == '\t'):
		s.endWord(l)
	case newDepth != depth, scanner.isInside(comment, hereDoc, quotedHereDoc), text[:n] == "\\\n":
		// Quotes, comments, here-documents and line continuations add nothing to a word.
	case text[:n] == `\"` && scanner.isInside(backquotes) && depth > 1 && scanner.contextStack[depth-2] == doubleQuotes:
		// Here \" acts as a quote. The scanner doesn't track this, so assume that the text may contain a
		// value.
		l.appendToWord(derivedValueMarker)
	case c == '$' && !scanner.isInside(singleQuotes, dollarSingleQuotes) && variablePattern.MatchString(text):
		found := variablePattern.FindStringSubmatch(text)
		l.appendToWord(markerForVariable(found[1] + found[2]))
		return len(found[0])
	default:
		l.appendToWord(text[n-1 : n]) // add the character, without its escaping backslash
	}
	return n
}

// markerForVariable returns the text that stands for a variable in an outline. Positional parameters and a few special
// variables may hold a value even if the script assigns none.
func markerForVariable(name string) string {
	switch {
	case name == "SHELL" || name == "BASH" || name == "0":
		return "bash"
	case slices.Contains([]string{"@", "*", "_", "MILLRACE_FILE"}, name) || integerPattern.MatchString(name):
		return derivedValueMarker
	}
	return shellVariableMarker
}

func (l *nestingLevel) appendToWord(text string) {
	l.currentWord = append(l.currentWord, text...)
	if containsValueMarker(text) {
		l.substitutionMarker = derivedValueMarker
	} else if l.substitutionMarker == "" && strings.Contains(text, shellVariableMarker) {
		l.substitutionMarker = shellVariableMarker
	}
}

func (s *scriptSplitter) endWord(l *nestingLevel) {
	if len(l.currentWord) == 0 {
		return
	}
	if !l.inRedirectTarget {
		l.words = append(l.words, string(l.currentWord))
	} else if l.reexpandsTarget {
		// scanCommandForEvaluator exempts a lone placeholder, so append a character to have >&{} checked.
		s.commands = append(s.commands, []string{reexpandingRedirect, string(l.currentWord) + "?"})
	}
	l.currentWord = nil
	l.inRedirectTarget = false
}

// endCommand adds the level's words to s.commands, without the keywords and assignments that precede the program.
func (s *scriptSplitter) endCommand(l *nestingLevel) {
	s.endWord(l)
	words := l.words
	l.words = nil
	l.inRedirectTarget = false

	isLoop := slices.Contains(words, "for")
	for _, word := range words {
		stores := word == "read" || containsValueMarker(word) && (isLoop || assignmentPattern.MatchString(word))
		s.mayStoreValueInVariable = s.mayStoreValueInVariable || stores
	}

	for len(words) > 0 && (slices.Contains(commandPrefixKeywords, words[0]) || assignmentPattern.MatchString(words[0])) {
		words = words[1:]
	}
	s.commands = append(s.commands, words)
}
