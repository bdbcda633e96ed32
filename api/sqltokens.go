package api

import (
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/sqlname"
)

// sqlToken is a word, a quoted text or a punctuation mark of a query.
type sqlToken struct {
	text     string // without quotes
	word     string // in lower case; empty if the token is quoted
	quote    byte   // ' for a string, " for a name, and otherwise 0
	from, to int
}

// isName reports whether the token can be a table's name or alias.
func (t sqlToken) isName() bool {
	return t.quote != 0 || t.word != "" && isWordByte(t.word[0]) && !slices.Contains(reservedWords, t.word)
}

func isWordByte(c byte) bool {
	return c == '_' || c >= 0x80 || '0' <= c && c <= '9' || 'a' <= c|0x20 && c|0x20 <= 'z'
}

// tokenize splits a query into tokens, without spaces and comments.
func tokenize(query string) (tokens []sqlToken) {
	for at := 0; at < len(query); {
		rest := query[at:]
		t, size := sqlToken{}, 1
		switch c := rest[0]; {
		case c <= ' ':
		case strings.HasPrefix(rest, "--"):
			if size = strings.IndexAny(rest, "\r\n"); size < 0 {
				size = len(rest)
			}
		case strings.HasPrefix(rest, "/*"):
			size = commentSize(rest)
		case c == '\'' || c == '"':
			t, size = quotedToken(rest, false)
		case c|0x20 == 'e' && strings.HasPrefix(rest[1:], "'"):
			t, size = quotedToken(rest[1:], true)
			size++
		case c == '$' && strings.HasPrefix(rest[1+wordSize(rest[1:], 0):], "$"):
			tag := rest[:2+wordSize(rest[1:], 0)]
			text, after, _ := strings.Cut(rest[len(tag):], tag)
			t, size = sqlToken{text: text, quote: '\''}, len(rest)-len(after)
		default:
			if isWordByte(c) {
				size = wordSize(rest, '$')
			}
			t = sqlToken{text: rest[:size], word: sqlname.Fold(rest[:size])}
		}
		if t.from, t.to = at, at+size; t.word != "" || t.quote != 0 {
			tokens = append(tokens, t)
		}
		at += size
	}
	return tokens
}

// wordSize returns the length of the word at the start of a text. The word may contain the extra byte.
func wordSize(text string, extra byte) (n int) {
	for n < len(text) && (isWordByte(text[n]) || text[n] == extra) {
		n++
	}
	return n
}

// commentSize returns the length of the block comment at the start of a text. Comments nest.
func commentSize(text string) int {
	depth := 0
	for i := 0; i+1 < len(text); i++ {
		switch text[i : i+2] {
		case "/*":
			depth, i = depth+1, i+1
		case "*/":
			if depth, i = depth-1, i+1; depth == 0 {
				return i + 1
			}
		}
	}
	return len(text)
}

// quotedToken reads the string or the quoted name at the start of a text, and returns its length.
func quotedToken(text string, backslashes bool) (sqlToken, int) {
	var value []byte
	quote, i := text[0], 1
	for ; i < len(text); i++ {
		switch more := i+1 < len(text); {
		case more && (text[i] == quote && text[i+1] == quote || backslashes && text[i] == '\\'):
			i++
		case text[i] == quote:
			return sqlToken{text: string(value), quote: quote}, i + 1
		}
		value = append(value, text[i])
	}
	return sqlToken{}, i
}
