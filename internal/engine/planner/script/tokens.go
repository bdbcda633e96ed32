package script

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// token is a word, a parameter, a quoted text or a punctuation mark.
type token struct {
	text     string // the token's text, without quotes
	word     string // the text in lower case; empty if the token is quoted
	quote    byte   // ' for a string, " for a name, and otherwise 0
	escapes  bool   // the token is a string with backslash escapes, such as E'\n'
	from, to int    // the token's byte range in the SQL
	// last is the index of the matching closing bracket if the token is an opening bracket. Otherwise it is the
	// token's own index.
	last int
	// opener is the index of the innermost open bracket before the token; -1 if there is none.
	opener int
}

// isName reports whether the token is a word or a quoted name.
func (t token) isName() bool { return t.quote == '"' || t.word != "" && isWordByte(t.word[0]) }

// source is SQL with its tokens. DuckDB's parse tree says where a table or a call begins, and the
// tokens say where it ends.
type source struct {
	text   string
	tokens []token
}

// span is the tokens [from, to) of a source.
type span struct{ from, to int }

func (s span) isEmpty() bool { return s.from >= s.to }

// newSource splits SQL into tokens, skipping spaces and comments. It replaces Unicode spaces with plain spaces.
// Otherwise DuckDB would replace them itself, which would shift all later positions.
func newSource(text string) *source {
	s := &source{}
	plain := []byte(text)
	opener := -1
	afterEscapes := false // the previous token is E'…', or a string that continues one
	for at := 0; at < len(text); {
		t, size := firstToken(text[at:])
		continues := afterEscapes && text[at] == '\''
		if continues {
			t, size = quoted(text[at:], true)
		}
		if t.word == "" && t.quote == 0 {
			if text[at] >= utf8.RuneSelf {
				copy(plain[at:], strings.Repeat(" ", size))
			}
			at += size
			continue
		}
		afterEscapes = continues || t.quote == '\'' && text[at]|0x20 == 'e'
		t.escapes = afterEscapes
		t.from = at
		t.to = at + size
		t.last = len(s.tokens)
		t.opener = opener
		switch t.word {
		case "(", "[", "{":
			opener = len(s.tokens)
		case ")", "]", "}":
			if opener >= 0 {
				s.tokens[opener].last = len(s.tokens)
				opener = s.tokens[opener].opener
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
	s := newSource(sql)
	s.hideStrayQuotes()
	return s.text
}

// hideStrayQuotes blanks out comments and respells escaped quotes, without moving any token. Before DuckDB parses a
// query, it replaces the Unicode spaces outside of strings, but that pass understands neither block comments nor
// backslashes. After an apostrophe in a comment, it would change the spaces inside of strings instead.
func (s *source) hideStrayQuotes() {
	plain := []byte(s.text)
	for i, c := range plain {
		if c != '\n' && c != '\r' && c != '\t' {
			plain[i] = ' '
		}
	}
	for _, t := range s.tokens {
		written := s.text[t.from:t.to]
		if t.escapes {
			written = doubleQuotes.Replace(written)
		}
		copy(plain[t.from:], written)
	}
	s.text = string(plain)
}

// doubleQuotes replaces each escaped quote with a doubled one, and skips escaped backslashes.
var doubleQuotes = strings.NewReplacer(`\\`, `\\`, `\'`, `''`)

// firstToken returns the token at the start of a text, and its length. For a space or a comment, it returns the
// zero token.
func firstToken(text string) (t token, size int) {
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
		return comment(text)
	case c == '\'' || c == '"':
		return quoted(text, false)
	case c|0x20 == 'e' && strings.HasPrefix(text[1:], "'"):
		t, size = quoted(text[1:], true)
		return t, size + 1
	case c == '$' && strings.HasPrefix(text[1+wordSize(text[1:], "_"):], "$"):
		tag := text[:2+wordSize(text[1:], "_")]
		inner, after, _ := strings.Cut(text[len(tag):], tag)
		return token{text: inner, quote: '\''}, len(text) - len(after)
	}
	size = 1
	if isWordByte(text[0]) {
		size = wordSize(text, "$")
	} else if text[0] == '$' && len(text) > 1 && !unicode.IsDigit(rune(text[1])) { // a parameter has a name, and $1 is none
		size += wordSize(text[1:], "")
	}
	return token{text: text[:size], word: sqlname.Fold(text[:size])}, size
}

func isSpace(c rune) bool {
	return strings.ContainsRune(" \t\n\r\f\u2060\ufeff", c) || '\u2000' <= c && c <= '\u200f' || c != '\u1680' && unicode.Is(unicode.Zs, c)
}

func isWordByte(c byte) bool {
	return c == '_' || c >= utf8.RuneSelf || '0' <= c && c <= '9' || 'a' <= c|0x20 && c|0x20 <= 'z'
}

// wordSize returns the length of the word at the start of a text. The characters in the string extra count as word
// characters too.
func wordSize(text, extra string) int {
	for i, c := range text {
		if isSpace(c) || !isWordByte(text[i]) && !strings.ContainsRune(extra, c) {
			return i
		}
	}
	return len(text)
}

// endless is the token for an unterminated comment or quote. DuckDB's parser reports the error.
var endless = token{word: "…"}

// comment reads the block comment at the start of a text. Comments nest.
func comment(text string) (token, int) {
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
	return endless, len(text)
}

// quoted reads the string or the quoted name at the start of a text.
func quoted(text string, backslashes bool) (token, int) {
	var value []byte
	for quote, i := text[0], 1; i < len(text); i++ {
		switch more := i+1 < len(text); {
		case more && backslashes && text[i] == '\\':
			c, size := unescape(text[i:])
			value = append(value, c)
			i = i + size - 1
			continue
		case more && text[i] == quote && text[i+1] == quote:
			i++
		case text[i] == quote:
			return token{text: string(value), quote: quote}, i + 1
		}
		value = append(value, text[i])
	}
	return endless, len(text)
}

// unescape returns the byte for the escape at the start of a text, such as \t or \x01, and the escape's length.
func unescape(text string) (c byte, size int) {
	if value, _, rest, err := strconv.UnquoteChar(text, 0); err == nil && strings.Contains("bfnrtx0123", text[1:2]) {
		return byte(value), len(text) - len(rest)
	}
	return text[1], 2
}

// token returns the token at index i, or the zero token if i is out of range.
func (s *source) token(i int) token {
	if i < 0 || i >= len(s.tokens) {
		return token{last: i, opener: -1, from: len(s.text), to: len(s.text)}
	}
	return s.tokens[i]
}

// is reports whether token i is one of the given words or punctuation marks.
func (s *source) is(i int, words ...string) bool { return slices.Contains(words, s.token(i).word) }

// isKeyword is like the method `is`, but returns false for a word that follows a dot or AS, where it is a name
// rather than a keyword.
func (s *source) isKeyword(i int, words ...string) bool {
	return s.is(i, words...) && !s.is(i-1, ".", "as")
}

// next returns the index after token i. If token i is an opening bracket, it skips past the closing bracket.
func (s *source) next(i int) int { return s.token(i).last + 1 }

// inside returns the tokens between an opening bracket and its closing one.
func (s *source) inside(opener int) span { return span{opener + 1, s.token(opener).last} }

// find returns the index of the first of the given keywords in a span, ignoring tokens inside brackets. It returns
// in.to if there is none.
func (s *source) find(in span, words ...string) int {
	i := in.from
	for i < in.to && !s.isKeyword(i, words...) {
		i = s.next(i)
	}
	return min(i, in.to)
}

// split divides a span at each occurrence of a punctuation mark, such as a comma, that is outside of brackets. It
// leaves out empty parts.
func (s *source) split(in span, mark string) (parts []span) {
	for in.from < in.to {
		end := in.from
		for end < in.to && !s.is(end, mark) {
			end = s.next(end)
		}
		if end > in.from {
			parts = append(parts, span{in.from, min(end, in.to)})
		}
		in.from = end + 1
	}
	return parts
}

// afterName returns the index of the token that follows the dotted name, such as a.b.c, that starts at token i.
func (s *source) afterName(i int) int {
	for s.is(i+1, ".") {
		i += 2
	}
	return i + 1
}

// written returns the original text of a span, including its comments.
func (s *source) written(in span) string {
	if in.isEmpty() {
		return ""
	}
	return s.text[s.token(in.from).from:s.token(in.to-1).to]
}

// linesBefore returns one newline for each line break before token i. A statement that is cut out of the script
// keeps its line numbers if it is prefixed with the result.
func (s *source) linesBefore(i int) string { return lineBreaks(s.text[:s.token(i).from]) }

func lineBreaks(text string) string { return strings.Repeat("\n", strings.Count(text, "\n")) }

// oneLine returns the text of a span without comments and line breaks. The changed map holds replacement texts, by
// token index.
func (s *source) oneLine(in span, changed map[int]string) string {
	var line strings.Builder
	for i := in.from; i < in.to; i++ {
		switch {
		case i == in.from || s.token(i).from == s.token(i-1).to:
		// Keep a line break between adjacent strings: SQL concatenates them only if they are on separate lines.
		case s.token(i).quote == '\'' && s.token(i-1).quote == '\'':
			line.WriteByte('\n')
		default:
			line.WriteByte(' ')
		}
		line.WriteString(cmp.Or(changed[i], s.written(span{i, i + 1})))
	}
	return line.String()
}

// edit replaces a span of tokens with text. If the span is empty, the text is inserted.
type edit struct {
	span
	text string
}

// edited applies the edits and returns the new text, with the same line numbers. It skips edits that lie inside
// another edit.
func (s *source) edited(edits []edit) string {
	slices.SortFunc(edits, func(a, b edit) int { return cmp.Or(cmp.Compare(a.from, b.from), cmp.Compare(a.to, b.to)) })
	var out strings.Builder
	done := 0
	for _, e := range slices.Compact(edits) {
		from := s.token(e.from).from
		old := s.written(e.span)
		if from < done {
			continue
		}
		out.WriteString(s.text[done:from])
		// If the replaced token directly follows the previous token, as in FROM'a.csv', insert a space so that the
		// new text doesn't merge with that token.
		if e.from > 0 && s.token(e.from-1).to == from && !s.is(e.from-1, "(") {
			out.WriteByte(' ')
		}
		out.WriteString(e.text + lineBreaks(old))
		done = from + len(old)
		if e.to < len(s.tokens) && s.token(e.to).from == done && !s.is(e.to, ")", ",") {
			out.WriteByte(' ')
		}
	}
	return out.String() + s.text[done:]
}
