package sqlscript

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// This file contains a small SQL tokenizer, and the functions that navigate and edit a list of tokens. The tokenizer
// must agree with DuckDB's about where strings and comments end, but knows no grammar beyond matching brackets.
// Positions are token indexes unless they are called offsets, and an index that is out of range yields an empty token,
// so callers can look ahead without checking bounds. Edits preserve line numbers, for the sake of error messages.

// token is a word, a parameter, a quoted text or a punctuation mark.
type token struct {
	text                   string // the token's text, without quotes
	lowerText              string // the text in lower case; empty if the token is quoted
	quoteChar              byte   // ' for a string, " for a name, and otherwise 0
	hasBackslashEscapes    bool   // the token is a string with backslash escapes, such as E'\n'
	startOffset, endOffset int    // the token's byte range in the SQL
	// closingBracketIndex is the index of the matching closing bracket if the token is an opening bracket. Otherwise it
	// is the token's own index.
	closingBracketIndex int
	// enclosingBracketIndex is the index of the innermost open bracket before the token; -1 if there is none.
	enclosingBracketIndex int
}

// isName reports whether the token is a word or a quoted name.
func (t token) isName() bool {
	return t.quoteChar == '"' || t.lowerText != "" && isWordByte(t.lowerText[0])
}

// tokenizedSQL is SQL with its tokens. DuckDB's parse tree says where a table or a call begins, and the
// tokens say where it ends.
type tokenizedSQL struct {
	text   string
	tokens []token
}

// span is the tokens [from, to) of a tokenizedSQL.
type span struct{ from, to int }

func (s span) isEmpty() bool { return s.from >= s.to }

// tokenize splits SQL into tokens, skipping spaces and comments. It replaces Unicode spaces with plain spaces.
// Otherwise DuckDB would replace them itself, which would shift all later positions.
func tokenize(text string) *tokenizedSQL {
	s := &tokenizedSQL{}
	plain := []byte(text)
	opener := -1          // the innermost open bracket
	afterEscapes := false // the previous token is E'…', or a string that continues one
	for at := 0; at < len(text); {
		t, size := scanToken(text[at:])
		continues := afterEscapes && text[at] == '\''
		if continues {
			t, size = scanQuoted(text[at:], true)
		}
		if isSpaceOrComment := t.lowerText == "" && t.quoteChar == 0; isSpaceOrComment {
			if text[at] >= utf8.RuneSelf {
				copy(plain[at:], strings.Repeat(" ", size))
			}
			at += size
			continue
		}

		afterEscapes = continues || t.quoteChar == '\'' && text[at]|0x20 == 'e'
		t.hasBackslashEscapes = afterEscapes
		t.startOffset = at
		t.endOffset = at + size
		t.closingBracketIndex = len(s.tokens)
		t.enclosingBracketIndex = opener

		switch t.lowerText {
		case "(", "[", "{":
			opener = len(s.tokens)
		case ")", "]", "}":
			if opener >= 0 {
				s.tokens[opener].closingBracketIndex = len(s.tokens)
				opener = s.tokens[opener].enclosingBracketIndex
			}
		}

		s.tokens = append(s.tokens, t)
		at += size
	}
	s.text = string(plain)
	return s
}

// WithoutComments returns a script as DuckDB's errors quote it, with spaces in place of comments. Every token keeps
// its line and its byte offset.
func WithoutComments(sql string) string {
	s := tokenize(sql)
	s.sanitizeCommentsAndQuotes()
	return s.text
}

// sanitizeCommentsAndQuotes blanks out comments and respells escaped quotes, without moving any token. Before DuckDB
// parses a query, it replaces the Unicode spaces outside of strings, but that pass understands neither block comments
// nor backslashes. After an apostrophe in a comment, it would change the spaces inside of strings instead.
func (s *tokenizedSQL) sanitizeCommentsAndQuotes() {
	plain := []byte(s.text)
	for i, c := range plain {
		if c != '\n' && c != '\r' && c != '\t' {
			plain[i] = ' '
		}
	}

	for _, t := range s.tokens {
		written := s.text[t.startOffset:t.endOffset]
		if t.hasBackslashEscapes {
			written = escapedQuoteDoubler.Replace(written)
		}
		copy(plain[t.startOffset:], written)
	}
	s.text = string(plain)
}

// escapedQuoteDoubler replaces each escaped quote with a doubled one, and skips escaped backslashes.
var escapedQuoteDoubler = strings.NewReplacer(`\\`, `\\`, `\'`, `''`)

// scanToken returns the token at the start of a text, and its length. For a space or a comment, it returns the
// zero token.
func scanToken(text string) (t token, size int) {
	switch c, width := utf8.DecodeRuneInString(text); {
	case c == 0: // keep a NUL byte as a token, so that the parser refuses it
	case isSpace(c):
		return t, width
	case strings.HasPrefix(text, "--"):
		size = strings.IndexAny(text, "\r\n")
		if size < 0 {
			size = len(text)
		}
		return t, size
	case strings.HasPrefix(text, "/*"):
		return scanBlockComment(text)
	case c == '\'' || c == '"':
		return scanQuoted(text, false)
	case c|0x20 == 'e' && strings.HasPrefix(text[1:], "'"): // E'…' or e'…'; the bit 0x20 makes a letter lower case
		t, size = scanQuoted(text[1:], true)
		return t, size + 1
	case c == '$' && strings.HasPrefix(text[1+wordLength(text[1:], "_"):], "$"): // $tag$…$tag$
		tag := text[:2+wordLength(text[1:], "_")]
		inner, after, _ := strings.Cut(text[len(tag):], tag)
		return token{text: inner, quoteChar: '\''}, len(text) - len(after)
	}

	size = 1
	if isWordByte(text[0]) {
		size = wordLength(text, "$")
	} else if text[0] == '$' && len(text) > 1 && !unicode.IsDigit(rune(text[1])) { // a parameter has a name, and $1 is none
		size += wordLength(text[1:], "")
	}
	return token{text: text[:size], lowerText: sqlname.FoldCase(text[:size])}, size
}

// isSpace reports whether DuckDB treats a character as white space. That includes the zero-width characters, and all
// Unicode space separators except the Ogham space mark, U+1680.
func isSpace(c rune) bool {
	return strings.ContainsRune(" \t\n\r\f\u2060\ufeff", c) || '\u2000' <= c && c <= '\u200f' || c != '\u1680' && unicode.Is(unicode.Zs, c)
}

// isWordByte reports whether a byte can be part of an unquoted name: a letter, a digit, _ or any non-ASCII byte.
func isWordByte(c byte) bool {
	return c == '_' || c >= utf8.RuneSelf || '0' <= c && c <= '9' || 'a' <= c|0x20 && c|0x20 <= 'z'
}

// wordLength returns the length of the word at the start of a text. The characters in the string extra count as word
// characters too.
func wordLength(text, extra string) int {
	for i, c := range text {
		if isSpace(c) || !isWordByte(text[i]) && !strings.ContainsRune(extra, c) {
			return i
		}
	}
	return len(text)
}

// unterminatedToken is the token for an unterminated comment or quote. DuckDB's parser reports the error.
var unterminatedToken = token{lowerText: "…"}

// scanBlockComment reads the block comment at the start of a text. Comments nest.
func scanBlockComment(text string) (token, int) {
	depth := 0
	for i := 0; i+1 < len(text); i++ {
		switch text[i : i+2] {
		case "/*":
			depth++
			i++
		case "*/":
			depth--
			i++
			if depth == 0 {
				return token{}, i + 1
			}
		}
	}
	return unterminatedToken, len(text)
}

// scanQuoted reads the string or the quoted name at the start of a text.
func scanQuoted(text string, backslashes bool) (token, int) {
	var value []byte
	for quote, i := text[0], 1; i < len(text); i++ {
		switch more := i+1 < len(text); {
		case more && backslashes && text[i] == '\\':
			c, size := decodeEscape(text[i:])
			value = append(value, c)
			i = i + size - 1
			continue
		case more && text[i] == quote && text[i+1] == quote:
			i++
		case text[i] == quote:
			return token{text: string(value), quoteChar: quote}, i + 1
		}
		value = append(value, text[i])
	}
	return unterminatedToken, len(text)
}

// decodeEscape returns the byte for the escape at the start of a text, such as \t or \x01, and the escape's length.
func decodeEscape(text string) (c byte, size int) {
	if value, _, rest, err := strconv.UnquoteChar(text, 0); err == nil && strings.Contains("bfnrtx0123", text[1:2]) {
		return byte(value), len(text) - len(rest)
	}
	return text[1], 2
}

// tokenAt returns the token at index i, or the zero token if i is out of range.
func (s *tokenizedSQL) tokenAt(i int) token {
	if i < 0 || i >= len(s.tokens) {
		return token{closingBracketIndex: i, enclosingBracketIndex: -1, startOffset: len(s.text), endOffset: len(s.text)}
	}
	return s.tokens[i]
}

// tokenIs reports whether token i is one of the given words or punctuation marks.
func (s *tokenizedSQL) tokenIs(i int, words ...string) bool {
	return slices.Contains(words, s.tokenAt(i).lowerText)
}

// isKeyword is like tokenIs, but returns false for a word that follows a dot or AS, where it is a name
// rather than a keyword.
func (s *tokenizedSQL) isKeyword(i int, words ...string) bool {
	return s.tokenIs(i, words...) && !s.tokenIs(i-1, ".", "as")
}

// skipTokenOrBrackets returns the index after token i. If token i is an opening bracket, it skips past the closing
// bracket.
func (s *tokenizedSQL) skipTokenOrBrackets(i int) int { return s.tokenAt(i).closingBracketIndex + 1 }

// spanInsideBrackets returns the tokens between an opening bracket and its closing one.
func (s *tokenizedSQL) spanInsideBrackets(opener int) span {
	return span{opener + 1, s.tokenAt(opener).closingBracketIndex}
}

// findKeyword returns the index of the first of the given keywords in a span, ignoring tokens inside brackets. It
// returns in.to if there is none.
func (s *tokenizedSQL) findKeyword(in span, words ...string) int {
	i := in.from
	for i < in.to && !s.isKeyword(i, words...) {
		i = s.skipTokenOrBrackets(i)
	}
	return min(i, in.to)
}

// splitAt divides a span at each occurrence of a punctuation mark, such as a comma, that is outside of brackets. It
// leaves out empty parts.
func (s *tokenizedSQL) splitAt(in span, separator string) (parts []span) {
	for in.from < in.to {
		end := in.from
		for end < in.to && !s.tokenIs(end, separator) {
			end = s.skipTokenOrBrackets(end)
		}
		if end > in.from {
			parts = append(parts, span{in.from, min(end, in.to)})
		}
		in.from = end + 1
	}
	return parts
}

// skipQualifiedName returns the index of the token that follows the dotted name, such as a.b.c, that starts at token i.
func (s *tokenizedSQL) skipQualifiedName(i int) int {
	for s.tokenIs(i+1, ".") {
		i += 2
	}
	return i + 1
}

// originalText returns the original text of a span, including its comments.
func (s *tokenizedSQL) originalText(in span) string {
	if in.isEmpty() {
		return ""
	}
	return s.text[s.tokenAt(in.from).startOffset:s.tokenAt(in.to-1).endOffset]
}

// newlinesBefore returns one newline for each line break before token i. A statement that is cut out of the script
// keeps its line numbers if it is prefixed with the result.
func (s *tokenizedSQL) newlinesBefore(i int) string {
	return onlyNewlines(s.text[:s.tokenAt(i).startOffset])
}

func onlyNewlines(text string) string { return strings.Repeat("\n", strings.Count(text, "\n")) }

// renderOnOneLine returns the text of a span without comments and line breaks. The replacements map holds new texts, by
// token index.
func (s *tokenizedSQL) renderOnOneLine(in span, replacements map[int]string) string {
	var line strings.Builder
	for i := in.from; i < in.to; i++ {
		switch {
		case i == in.from || s.tokenAt(i).startOffset == s.tokenAt(i-1).endOffset:
		// Keep a line break between adjacent strings: SQL concatenates them only if they are on separate lines.
		case s.tokenAt(i).quoteChar == '\'' && s.tokenAt(i-1).quoteChar == '\'':
			line.WriteByte('\n')
		default:
			line.WriteByte(' ')
		}
		line.WriteString(cmp.Or(replacements[i], s.originalText(span{i, i + 1})))
	}
	return line.String()
}

// edit replaces a span of tokens with text. If the span is empty, the text is inserted.
type edit struct {
	span
	text string
}

// textWithEdits applies the edits and returns the new text, with the same line numbers. It skips edits that lie inside
// another edit.
func (s *tokenizedSQL) textWithEdits(edits []edit) string {
	slices.SortFunc(edits, func(a, b edit) int { return cmp.Or(cmp.Compare(a.from, b.from), cmp.Compare(a.to, b.to)) })
	var out strings.Builder
	done := 0
	for _, e := range slices.Compact(edits) {
		from := s.tokenAt(e.from).startOffset
		old := s.originalText(e.span)
		if from < done {
			continue
		}

		out.WriteString(s.text[done:from])
		// If the replaced token directly follows the previous token, as in FROM'a.csv', insert a space so that the
		// new text doesn't merge with that token.
		if e.from > 0 && s.tokenAt(e.from-1).endOffset == from && !s.tokenIs(e.from-1, "(") {
			out.WriteByte(' ')
		}
		out.WriteString(e.text + onlyNewlines(old))
		done = from + len(old)
		if e.to < len(s.tokens) && s.tokenAt(e.to).startOffset == done && !s.tokenIs(e.to, ")", ",") {
			out.WriteByte(' ')
		}
	}
	return out.String() + s.text[done:]
}
