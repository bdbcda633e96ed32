package reader

import (
	"bytes"
	"fmt"
	"io"
)

// IsDocuments reports, from the start of a JSON text, whether the text needs Dialect.Documents. That is the case
// if the text is one array, if its values span lines, or if its objects follow each other without any newline.
func IsDocuments(start []byte) bool {
	start = bytes.TrimLeft(bytes.TrimPrefix(start, []byte(BOM)), " \t\r\n")
	p := jsonParser{text: bytes.TrimRight(start, " \t\r\n")}
	if len(p.text) == 0 {
		return false
	}
	if n := bytes.Count(p.text, newline); n > 0 && p.text[0] == '{' && n == bytes.Count(p.text, []byte("}\n{")) {
		// Every newline lies between two objects, so the text is JSON lines. The objects can't be nested in
		// another value, because they would then need commas between them.
		return false
	}
	_, later, _ := bytes.Cut(p.text, newline)
	array, end := p.text[0] == '[', p.skip(0)
	if end == failed { // the first value is cut off, or is a bad line
		second, _, _ := bytes.Cut(later, newline)
		lines := bytes.Count(p.text[:min(p.fault, len(p.text))], newline)
		return lines > 2 || lines > 0 && (array || p.fault >= len(p.text)) || (array || lines > 0) && !isJSONLine(second)
	}
	if len(later) == 0 {
		return array || p.peek(skipSpace(p.text, end)) == '{' && !bytes.Contains(start, newline)
	}
	for at := 0; end != failed; end = p.skip(at) {
		if bytes.Contains(p.text[at:end], newline) {
			return true
		}
		at = skipSpace(p.text, end)
	}
	return false
}

var newline = []byte{'\n'}

// isJSONLine reports whether a line is one object or array.
func isJSONLine(line []byte) bool {
	p := jsonParser{text: TrimLineEnd(line)}
	return (p.peek(0) == '{' || p.peek(0) == '[') && p.skip(0) == len(p.text)
}

// jsonEnd implements Dialect.End for documents. A record is a value together with the white space before it.
func jsonEnd(text []byte, last bool) int {
	var f framer
	at := skipSpace(text, 0)
	if end := f.end(text[at:]); end >= 0 {
		return at + end
	}
	if last {
		return len(text)
	}
	return -1
}

// framer finds the end of a JSON value by looking only at quotes and brackets. It therefore finds an end even for
// a malformed value. An unclosed string ends at the next newline.
type framer struct {
	depth           int
	quoted, escaped bool
	nested          bool // the value contains a complete nested object or array
	word            bool // the value is a number or a word
}

// punctuation marks the bytes, other than white space, that end a number or a word.
var punctuation = [256]bool{'"': true, '{': true, '}': true, '[': true, ']': true, ',': true}

func endsWord(c byte) bool { return punctuation[c] || isJSONSpace(c) }

// end reads the next piece of a value. It returns the offset in text at which the value ends, or -1 if the value
// continues.
func (f *framer) end(text []byte) int {
	for at := 0; at < len(text); at++ {
		if f.quoted && !f.escaped {
			at = plainEnd(text, at)
			if at == len(text) {
				break
			}
		}
		switch c := text[at]; {
		case f.quoted:
			f.quoted = c != '\n' && (c != '"' || f.escaped)
			f.escaped = c == '\\' && !f.escaped
		case f.word && endsWord(c):
			return at
		case !punctuation[c]:
			f.word = f.depth == 0
			continue
		case c == '"':
			f.quoted = true
		case c == '{' || c == '[':
			f.depth++
		case c != ',':
			f.depth--
			f.nested = true
		}
		if f.depth <= 0 && !f.quoted {
			return at + 1
		}
	}
	return -1
}

// BrokenJSON is the error for a top-level JSON array that lacks a comma, an element or its closing bracket. It is
// also the error for an unterminated value that may have swallowed other records.
type BrokenJSON struct {
	// Offset is the byte offset of the error in the text that the scanner reads.
	Offset int64
	// Missing describes the text that was expected at Offset, such as "a closing brace".
	Missing string
}

func (b *BrokenJSON) Error() string {
	return fmt.Sprintf("malformed JSON: the text lacks %s at byte %d", b.Missing, b.Offset)
}

// unwrapArrays replaces the brackets and commas of top-level arrays with spaces. The elements then follow
// each other as separate values, at their original offsets. A malformed array gives a *BrokenJSON.
//
// An array on a single line gives a *TooLong if it exceeds maxRecord bytes and another value follows on a
// later line. Such a text is really JSON lines. IsDocuments can't tell, because it doesn't see the end of
// the first line.
func unwrapArrays(in io.Reader, maxRecord int64) io.Reader {
	return &unwrapper{in: in, maxRecord: maxRecord}
}

type unwrapper struct {
	in        io.Reader
	offset    int64 // the offset of the next byte to read
	value     framer
	inValue   bool
	inArray   bool
	needComma bool // an element has begun since the last comma

	maxRecord  int64
	arrayStart int64    // the offset of the last array
	wrapped    bool     // a newline has occurred since arrayStart
	long       *TooLong // set if the last array is on one line and exceeds the record limit
}

func (u *unwrapper) Read(text []byte) (int, error) {
	n, err := u.in.Read(text)
	if at, err := u.blank(text[:n]); err != nil {
		return at, err
	}
	u.offset += int64(n)
	if err == io.EOF && u.inArray {
		err = &BrokenJSON{u.offset, "its closing bracket"}
	} else if err == io.EOF && u.inValue && u.value.depth > 0 && u.value.nested { // an unclosed value may have swallowed other records
		err = &BrokenJSON{u.offset, "a closing brace"}
	}
	return n, err
}

// blank replaces the brackets and commas of top-level arrays with spaces, in the next piece of text. On failure,
// it returns the offset of the error.
func (u *unwrapper) blank(text []byte) (at int, err error) {
	for at < len(text) {
		switch c, offset := text[at], u.offset+int64(at); {
		case u.inValue:
			end := u.value.end(text[at:])
			u.inValue = end < 0
			if u.inValue {
				end = len(text) - at
			}
			u.wrapped = u.wrapped || bytes.Contains(text[at:at+end], newline)
			at += end
		case isJSONSpace(c):
			at++
			u.wrapped = u.wrapped || c == '\n'
		case u.long != nil && u.wrapped:
			return at, u.long
		case c == '[' && !u.inArray:
			u.inArray = true
			u.arrayStart = offset
			u.wrapped = false
			u.long = nil
			text[at] = ' '
		case c == ']' && u.inArray:
			if !u.wrapped && offset-u.arrayStart >= u.maxRecord {
				u.long = &TooLong{u.arrayStart, u.maxRecord}
			}
			u.inArray = false
			u.needComma = false
			text[at] = ' '
		case c == ',' && u.needComma:
			u.needComma = false
			text[at] = ' '
		case u.needComma:
			return at, &BrokenJSON{offset, "a comma"}
		case c == ',' && u.inArray:
			return at, &BrokenJSON{offset, "an element"}
		default:
			u.value = framer{}
			u.inValue = true
			u.needComma = u.inArray
		}
	}
	return at, nil
}
