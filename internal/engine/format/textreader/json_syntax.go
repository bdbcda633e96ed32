package textreader

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math/bits"
	"strconv"
	"unicode/utf16"
	"unicode/utf8"
)

// maxJSONDepth is how deeply JSON values may be nested.
const maxJSONDepth = 1000

var (
	errJSONTooDeep       = fmt.Errorf("the JSON is nested more than %d levels deep", maxJSONDepth)
	errUnpairedSurrogate = errors.New("a string has half of a UTF-16 surrogate pair")
)

// jsonParser checks the grammar of RFC 8259, and also accepts NaN and Infinity as numbers. It has no cursor: its
// methods take an offset in the text and return a later offset. On error, they set err and return failedOffset. Since
// peek returns 0 beyond the text, most methods need no check for its end.
//
// The functions whose names begin with swar examine the eight bytes of a uint64 at once.
type jsonParser struct {
	text              []byte
	recordStart       int // the offset of the current record
	depth             int
	err               error
	syntaxErrorOffset int // the offset of a syntax error
}

// failedOffset is returned instead of an offset after an error.
const failedOffset = -1

func (p *jsonParser) fail(err error) int {
	p.err = err
	return failedOffset
}

// failExpecting records a syntax error which says that `what` was expected at offset `at`. It returns failedOffset.
func (p *jsonParser) failExpecting(at int, what string) int {
	p.syntaxErrorOffset = at
	if at >= len(p.text) {
		return p.fail(fmt.Errorf("malformed JSON: expected %s, but the record ends", what))
	}
	return p.fail(fmt.Errorf("malformed JSON: expected %s at byte %d of the record, found %q", what, at-p.recordStart, p.text[at:at+1]))
}

// peek returns the byte at offset `at`, or 0 if that is beyond the end of the text.
func (p *jsonParser) peek(at int) byte {
	if uint(at) < uint(len(p.text)) {
		return p.text[at]
	}
	return 0
}

func isJSONSpace(c byte) bool { return c <= ' ' && (c == ' ' || c == '\n' || c == '\r' || c == '\t') }

// skipSpace returns the offset of the next byte that is not white space.
func skipSpace(text []byte, at int) int {
	for uint(at) < uint(len(text)) && isJSONSpace(text[at]) {
		at++
	}
	return at
}

// skipValue returns the end of the value that begins at offset `at`.
func (p *jsonParser) skipValue(at int) int {
	text := p.text
	switch c := p.peek(at); {
	case c == '"':
		// Fast path for a string without escapes.
		if end := indexQuoteOrEscape(text, at+1); p.peek(end) == '"' {
			return end + 1
		}
		at, _ = p.skipString(at)
		return at
	case c-'0' <= 9:
		// Fast path for an integer of up to 16 digits that is followed by a comma.
		end := at + countDigitsAt(text, at)
		end += countDigitsAt(text, end)
		if end < len(text) && text[end] == ',' && c != '0' {
			return end
		}
		return p.skipNumber(at)
	case c == '{':
		return p.skipObject(at)
	case c == '[':
		return p.visitElements(at, p.skipValue)
	case hasPrefixAt(text, at, "null"), hasPrefixAt(text, at, "true"):
		return at + 4
	case hasPrefixAt(text, at, "false"):
		return at + 5
	case hasPrefixAt(text, at, "NaN"):
		return at + 3
	case hasPrefixAt(text, at, "Infinity"):
		return at + 8
	case hasPrefixAt(text, at, "-Infinity"):
		return at + 9
	case c == '-':
		return p.skipNumber(at)
	}
	return p.failExpecting(at, "a value")
}

// skipObject returns the end of the object at offset `at`. It is like visitMembers without a callback, and
// has a fast path for keys without escapes.
func (p *jsonParser) skipObject(at int) int {
	p.depth++
	if p.depth > maxJSONDepth {
		return p.fail(errJSONTooDeep)
	}

	for text, before := p.text, byte('{'); at != failedOffset; before = ',' {
		if quote := skipSpace(text, at+1); p.peek(at) == before && p.peek(quote) == '"' {
			if end := indexQuoteOrEscape(text, quote+1); hasPrefixAt(text, end, `":`) {
				at = p.skipValue(skipSpace(text, end+2))
				continue
			}
		}

		var key []byte
		key, at = p.nextKey(at, before == '{')
		if key == nil {
			break
		}
		at = p.skipValue(at)
	}
	p.depth--
	return at
}

// checkValueTerminated checks that a top-level number or word is not the start of something else, as in 1x.
func (p *jsonParser) checkValueTerminated(at, end int) int {
	if end != failedOffset && !isJSONPunctuation[p.text[at]] && end < len(p.text) && !endsBareLiteral(p.text[end]) {
		return p.failExpecting(end, "the end of the value")
	}
	return end
}

func hasPrefixAt(text []byte, at int, s string) bool {
	return len(text)-at >= len(s) && string(text[at:at+len(s)]) == s
}

// skipString returns the end of a string, and whether it has escapes.
func (p *jsonParser) skipString(at int) (end int, escaped bool) {
	for at++; ; escaped = true {
		at = indexQuoteOrEscape(p.text, at)
		switch c := p.peek(at); {
		case c == '"':
			return at + 1, escaped
		case c != '\\':
			return p.failExpecting(at, "a closing quote"), false
		case jsonEscapeTable[p.peek(at+1)] != 0:
			at += 2
		case parseUnicodeEscape(p.text[at:]) >= 0:
			at += len(`\u0000`)
		default:
			return p.failExpecting(at+1, "an escape sequence"), false
		}
	}
}

// indexQuoteOrEscape returns the offset of the next quote, backslash or control character, or the text's end.
func indexQuoteOrEscape(text []byte, at int) int {
	for ; at+8 <= len(text); at += 8 {
		if found := swarQuoteOrEscapeBytes(binary.LittleEndian.Uint64(text[at : at+8])); found != 0 {
			return at + bits.TrailingZeros64(found)/8
		}
	}
	for at < len(text) && text[at] >= ' ' && text[at] != '"' && text[at] != '\\' {
		at++
	}
	return at
}

// swarQuoteOrEscapeBytes finds the first quote, backslash or control character among the eight bytes of x, and sets
// that byte's top bit in the result. Later bytes may have spurious bits, caused by borrows in the subtraction.
func swarQuoteOrEscapeBytes(x uint64) uint64 {
	// XOR with 0x02 turns the quote (0x22) into 0x20, just above the control characters, so one subtraction finds
	// both.
	return ((x ^ swarLowBits*0x02 - swarLowBits*0x21) | (x ^ swarLowBits*'\\' - swarLowBits)) &^ x & (swarLowBits << 7)
}

// jsonEscapeTable maps the character after a backslash to the byte that the escape stands for. It doesn't cover \u.
var jsonEscapeTable = [256]byte{'"': '"', '\\': '\\', '/': '/', 'b': '\b', 'f': '\f', 'n': '\n', 'r': '\r', 't': '\t'}

// parseUnicodeEscape parses an escape \uXXXX at the start of text. It returns -1 if text doesn't start with such an
// escape.
func parseUnicodeEscape(text []byte) rune {
	if len(text) < len(`\u0000`) || text[0] != '\\' || text[1] != 'u' {
		return -1
	}
	r, err := strconv.ParseUint(unsafeString(text[2:6]), 16, 16)
	if err != nil {
		return -1
	}
	return rune(r)
}

// skipNumber returns the end of the number at offset `at`.
func (p *jsonParser) skipNumber(at int) int {
	if p.peek(at) == '-' {
		at++
	}
	if p.peek(at) == '0' {
		at++
	} else {
		at = p.skipDigits(at)
	}

	if p.peek(at) == '.' {
		at = p.skipDigits(at + 1)
	}

	if p.peek(at)|0x20 == 'e' {
		at++
		if p.peek(at) == '+' || p.peek(at) == '-' {
			at++
		}
		at = p.skipDigits(at)
	}
	return at
}

// skipDigits skips one or more digits, and fails if there is none.
func (p *jsonParser) skipDigits(from int) int {
	at := from + countDigitsAt(p.text, from)
	for p.peek(at)-'0' <= 9 {
		at++
	}
	if at == from {
		return p.failExpecting(at, "a digit")
	}
	return at
}

// countDigitsAt counts up to eight digits starting at offset `at`. Near the end of the text, it returns 0.
func countDigitsAt(text []byte, at int) int {
	if at+8 > len(text) {
		return 0
	}
	return swarCountLeadingDigits(binary.LittleEndian.Uint64(text[at : at+8]))
}

// swarCountLeadingDigits returns how many of the eight bytes in x are digits, up to the first byte that is not.
func swarCountLeadingDigits(x uint64) int {
	x ^= swarLowBits * '0'
	return bits.TrailingZeros64((x|(x+swarLowBits*6))&(swarLowBits*0xf0)) / 8 // the upper half of a byte is nonzero if it exceeds 9
}

// visitElements calls visit with the offset of each element of an array. visit must return the offset at which that
// element ends.
func (p *jsonParser) visitElements(at int, visit func(at int) int) int {
	p.depth++
	if p.depth > maxJSONDepth {
		return p.fail(errJSONTooDeep)
	}

	at = skipSpace(p.text, at+1)
	for more := p.peek(at) != ']'; more; {
		at = visit(at)
		if at == failedOffset {
			return failedOffset
		}
		at = skipSpace(p.text, at)
		if p.peek(at) == ',' {
			at = skipSpace(p.text, at+1)
		} else {
			more = false
			if p.peek(at) != ']' {
				return p.failExpecting(at, "a comma or ]")
			}
		}
	}
	p.depth--
	return at + 1
}

// visitMembers calls visit for each member of an object. It passes the key, still escaped, and the offset of the value.
// visit must return the offset at which that value ends.
func (p *jsonParser) visitMembers(at int, visit func(key []byte, at int) int) int {
	p.depth++
	if p.depth > maxJSONDepth {
		return p.fail(errJSONTooDeep)
	}

	for first := true; at != failedOffset; first = false {
		var key []byte
		key, at = p.nextKey(at, first)
		if key == nil {
			break
		}
		at = visit(key, at)
	}
	p.depth--
	return at
}

// nextKey reads from an object's opening brace, or from the end of one of its values, to the start of the next
// value. At the end of the object, the key is nil.
func (p *jsonParser) nextKey(at int, first bool) (key []byte, next int) {
	if first {
		at++
	}
	at = skipSpace(p.text, at)
	switch {
	case p.peek(at) == '}':
		return nil, at + 1
	case first:
	case p.peek(at) == ',':
		at = skipSpace(p.text, at+1)
	default:
		return nil, p.failExpecting(at, "a comma or }")
	}

	if p.peek(at) != '"' {
		return nil, p.failExpecting(at, "a key in quotes")
	}
	end, _ := p.skipString(at)
	if end == failedOffset {
		return nil, failedOffset
	}

	next = skipSpace(p.text, end)
	if p.peek(next) != ':' {
		return nil, p.failExpecting(next, "a colon")
	}
	return p.text[at+1 : end-1], skipSpace(p.text, next+1)
}

// unescapeJSON appends the content of a string that skipString has accepted, with its escapes decoded. If `quoted`
// is set, it keeps the escapes that JSON requires. It returns false if the string has an unpaired surrogate.
func unescapeJSON(to, text []byte, quoted bool) ([]byte, bool) {
	for {
		at := bytes.IndexByte(text, '\\')
		if at < 0 {
			return append(to, text...), true
		}
		to = append(to, text[:at]...)
		text = text[at:]

		r := rune(jsonEscapeTable[text[1]])
		size := 2
		if r == 0 {
			r = parseUnicodeEscape(text)
			size = 6
		}
		if utf16.IsSurrogate(r) {
			r = utf16.DecodeRune(r, parseUnicodeEscape(text[size:]))
			size = 12
			if r == utf8.RuneError {
				return to, false
			}
		}

		if quoted && (r < ' ' || r == '"' || r == '\\') {
			to = append(to, text[:size]...)
		} else {
			to = utf8.AppendRune(to, r)
		}
		text = text[size:]
	}
}

// compactJSON appends a value without white space and needless escapes. The value must have been validated by
// jsonParser.skipValue. It returns false if a string has an unpaired surrogate.
func compactJSON(to, value []byte) (_ []byte, ok bool) {
	p := jsonParser{text: value}
	for at := 0; at < len(value); {
		if c := value[at]; c != '"' {
			at++
			if c > ' ' {
				to = append(to, c)
			}
			continue
		}

		end, _ := p.skipString(at)
		if to, ok = unescapeJSON(to, value[at:end], true); !ok {
			return to, false
		}
		at = end
	}
	return to, true
}
