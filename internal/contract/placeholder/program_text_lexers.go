package placeholder

import (
	"slices"
	"strings"
	"unicode"
)

// This file finds the strings and the delimited expressions in a program for sed, awk, perl or Python. The lexers know
// only as much of each language as that takes. Whatever they don't recognize counts as code.

// surroundings describes the part of a program in which a character stands. The zero value means code.
type surroundings struct {
	isText    bool // a string, a pattern or a replacement, in which a space is only a space
	delimiter rune // the character that would end that part; 0 if there is none
}

type programLexer struct {
	text         []rune
	surroundings []surroundings // for each character of text
	at           int
}

func (l *programLexer) isDone() bool { return l.at >= len(l.text) }

// peek returns the next character, or 0 at the end.
func (l *programLexer) peek() rune {
	if l.isDone() {
		return 0
	}
	return l.text[l.at]
}

func (l *programLexer) next() rune {
	c := l.peek()
	l.at = min(l.at+1, len(l.text))
	return c
}

// accept skips a text if it comes next.
func (l *programLexer) accept(text string) bool {
	want := []rune(text)
	if !slices.Equal(l.text[l.at:min(l.at+len(want), len(l.text))], want) {
		return false
	}
	l.at += len(want)
	return true
}

// skipWhile skips the characters that satisfy a condition, and returns them.
func (l *programLexer) skipWhile(holds func(rune) bool) string {
	from := l.at
	for !l.isDone() && holds(l.peek()) {
		l.at++
	}
	return string(l.text[from:l.at])
}

// skipLine skips the rest of a line, such as a comment.
func (l *programLexer) skipLine(isText bool) {
	for !l.isDone() && l.peek() != '\n' {
		l.surroundings[l.at].isText = isText
		l.at++
	}
}

// skipDelimited skips text up to and including its closing delimiter. The opening one has been read, and nests if it is
// a bracket. With hasClasses, a delimiter inside a character class such as [^/] doesn't count.
func (l *programLexer) skipDelimited(opening, closing rune, hasClasses bool) {
	depth := 1
	var isEscaped, isInClass bool
	for depth > 0 && !l.isDone() {
		l.surroundings[l.at] = surroundings{isText: true, delimiter: closing}
		switch c := l.next(); {
		case isEscaped:
			isEscaped = false
		case isInClass:
			isInClass = c != ']'
		case c == closing:
			depth--
		case c == opening:
			depth++
		default:
			isEscaped = c == '\\'
			isInClass = hasClasses && c == '['
		}
	}
}

// markAsCode corrects the surroundings of the text from a position on, which has turned out to be executed.
func (l *programLexer) markAsCode(from int) {
	for i := from; i < l.at; i++ {
		l.surroundings[i].isText = false
	}
}

func isWordCharacter(c rune) bool {
	return c == '_' || unicode.IsLetter(c) || unicode.IsDigit(c) || isIndexMarker(c)
}

func (l *programLexer) lexSed() {
	isInCommand := func(c rune) bool { return !strings.ContainsRune(";}\n", c) }
	for !l.isDone() {
		switch c := l.next(); c {
		case '/':
			l.skipDelimited(c, c, true)
		case '\\': // an address with another delimiter
			delimiter := l.next()
			l.skipDelimited(delimiter, delimiter, true)
		case 's', 'y':
			delimiter := l.next()
			l.skipDelimited(delimiter, delimiter, c == 's')
			replacement := l.at
			l.skipDelimited(delimiter, delimiter, false)
			if flags, _, _ := strings.Cut(l.skipWhile(isInCommand), "w"); strings.Contains(flags, "e") {
				l.markAsCode(replacement)
			}
		case 'a', 'i', 'c':
			for l.skipLine(true); l.text[l.at-1] == '\\' && l.accept("\n"); {
				l.skipLine(true)
			}
		case 'r', 'R', 'w', 'W', '#':
			l.skipLine(true)
		case 'e':
			l.skipLine(false)
		case ':', 'b', 't', 'T': // a label follows
			l.skipWhile(isInCommand)
		}
	}
}

func (l *programLexer) lexPython() {
	for !l.isDone() {
		switch c := l.next(); {
		case c == '#':
			l.skipLine(true)
		case c != '"' && c != '\'':
		case l.accept(string([]rune{c, c})):
			for l.skipDelimited(c, c, false); !l.isDone() && !l.accept(string([]rune{c, c})); {
				l.skipDelimited(c, c, false)
			}
		default:
			l.skipDelimited(c, c, false)
		}
	}
}

// wordsBeforePatterns lists the words of awk and perl after which a slash begins a pattern instead of a division.
var wordsBeforePatterns = strings.Fields("and case grep if map not or print return split unless until while xor")

func (l *programLexer) lexAwk() {
	for followsOperand := false; !l.isDone(); {
		if word := l.skipWhile(isWordCharacter); word != "" {
			followsOperand = !slices.Contains(wordsBeforePatterns, word)
			continue
		}

		switch c := l.next(); {
		case c == ' ', c == '\t':
		case c == '#':
			l.skipLine(true)
		case c == '"', c == '/' && !followsOperand:
			l.skipDelimited(c, c, c == '/')
			followsOperand = true
		default:
			followsOperand = c == ')' || c == ']'
		}
	}
}

func (l *programLexer) lexPerl() {
	for followsOperand := false; !l.isDone(); {
		if word := l.skipWhile(isWordCharacter); word != "" {
			l.lexPerlQuoteOperator(word)
			followsOperand = !slices.Contains(wordsBeforePatterns, word)
			continue
		}

		switch c := l.next(); {
		case unicode.IsSpace(c):
		case c == '#':
			l.skipLine(true)
		case c == '$', c == '@', c == '%' && !followsOperand: // a variable such as $s or $/ begins no expression
			if l.skipWhile(isWordCharacter) == "" && c == '$' {
				l.next()
			}
			followsOperand = true
		case c == '"', c == '\'', c == '`', c == '/' && !followsOperand:
			from := l.at
			l.skipDelimited(c, c, false)
			if c == '`' {
				l.markAsCode(from)
			}
			followsOperand = true
		case c == '/':
			l.accept("/") // the operator //
			followsOperand = false
		default:
			followsOperand = strings.ContainsRune(")]}", c)
		}
	}
}

// lexPerlQuoteOperator skips the operands of an operator such as q or s, if the word is one.
func (l *programLexer) lexPerlQuoteOperator(word string) {
	hasReplacement := slices.Contains([]string{"s", "tr", "y"}, word)
	if !hasReplacement && !slices.Contains([]string{"m", "q", "qq", "qr", "qw", "qx"}, word) {
		return
	}
	l.skipWhile(unicode.IsSpace)
	if l.peek() == '}' || l.accept("=>") { // the word is the key of a hash
		return
	}

	from := l.at
	opening := l.next()
	l.skipDelimited(opening, closingBracket(opening), false)
	if hasReplacement {
		from = l.at
		if closingBracket(opening) != opening {
			l.skipWhile(unicode.IsSpace)
			opening = l.next()
		}
		l.skipDelimited(opening, closingBracket(opening), false)
	}
	if flags := l.skipWhile(unicode.IsLetter); word == "qx" || word == "s" && strings.Contains(flags, "e") {
		l.markAsCode(from)
	}
}

// closingBracket returns the counterpart of an opening bracket, and any other character unchanged.
func closingBracket(opening rune) rune {
	if i := strings.IndexRune("([{<", opening); i >= 0 {
		return rune(")]}>"[i])
	}
	return opening
}
