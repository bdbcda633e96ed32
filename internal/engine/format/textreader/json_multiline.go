package textreader

import (
	"bytes"
	"fmt"
	"io"
)

// This file handles multiline JSON, in which a newline doesn't mark the end of a record: pretty-printed values, or the
// elements of one large array. Two steps reduce such a text to a sequence of records. jsonArrayUnwrapper overwrites the
// punctuation of top-level arrays with spaces, which preserves all offsets:
//
//	[{"a":1}, {"a":2}]   becomes    {"a":1}  {"a":2}
//
// jsonValueFramer then finds the end of each value by counting brackets, without parsing it.

// IsMultilineJSON reports, from the start of a JSON text, whether the text needs Dialect.MultilineJSON. That is the
// case if the text is one array, if its values span lines, or if its objects follow each other without any newline.
func IsMultilineJSON(start []byte) bool {
	start = bytes.TrimLeft(start, " \t\r\n")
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
	isArray, end := p.text[0] == '[', p.skipValue(0)
	if end == failedOffset { // the first value is cut off, or is a bad line
		second, _, _ := bytes.Cut(later, newline)
		lines := bytes.Count(p.text[:min(p.syntaxErrorOffset, len(p.text))], newline)
		// A bad line of JSON lines fails on that line, or soon after it. So assume multiline JSON if the parser
		// accepted three line breaks; or accepted one, and the value is an array or merely cut off; or if the value
		// might be multiline and the second line is no record by itself.
		return lines > 2 || lines > 0 && (isArray || p.syntaxErrorOffset >= len(p.text)) || (isArray || lines > 0) && !IsJSONLine(second)
	}

	// The text is a single line: an array, or objects with no newline between or after them.
	if len(later) == 0 {
		return isArray || p.peek(skipSpace(p.text, end)) == '{' && !bytes.Contains(start, newline)
	}

	// Otherwise the text is multiline if any well-formed value at its start contains a newline.
	for at := 0; end != failedOffset; end = p.skipValue(at) {
		if bytes.Contains(p.text[at:end], newline) {
			return true
		}
		at = skipSpace(p.text, end)
	}
	return false
}

var newline = []byte{'\n'}

// IsJSONLine reports whether a line is one object or array.
func IsJSONLine(line []byte) bool {
	p := jsonParser{text: TrimLineEnd(line)}
	return (p.peek(0) == '{' || p.peek(0) == '[') && p.skipValue(0) == len(p.text)
}

// jsonValueEnd implements Dialect.FirstRecordEnd for multiline JSON. A record is a value together with the white space
// before it.
func jsonValueEnd(text []byte, last bool) int {
	var f jsonValueFramer
	at := skipSpace(text, 0)
	if end := f.scanToValueEnd(text[at:]); end >= 0 {
		return at + end
	}
	if last {
		return len(text)
	}
	return -1
}

// jsonValueFramer finds the end of a JSON value by looking only at quotes and brackets. It therefore finds an end even
// for a malformed value. An unclosed string ends at the next newline.
type jsonValueFramer struct {
	depth                    int
	inString, afterBackslash bool
	hasClosedNestedValue     bool // the value contains a complete nested object or array
	inBareLiteral            bool // the value is a number or a word
}

// isJSONPunctuation marks the bytes, other than white space, that end a number or a word.
var isJSONPunctuation = [256]bool{'"': true, '{': true, '}': true, '[': true, ']': true, ',': true}

func endsBareLiteral(c byte) bool { return isJSONPunctuation[c] || isJSONSpace(c) }

// scanToValueEnd reads the next chunk of a value. It returns the offset in text at which the value ends, or -1 if the
// value continues.
func (f *jsonValueFramer) scanToValueEnd(text []byte) int {
	for at := 0; at < len(text); at++ {
		if f.inString && !f.afterBackslash {
			at = indexQuoteOrEscape(text, at)
			if at == len(text) {
				break
			}
		}
		switch c := text[at]; {
		case f.inString:
			f.inString = c != '\n' && (c != '"' || f.afterBackslash)
			f.afterBackslash = c == '\\' && !f.afterBackslash
		case f.inBareLiteral && endsBareLiteral(c):
			return at
		case !isJSONPunctuation[c]:
			f.inBareLiteral = f.depth == 0
			continue
		case c == '"':
			f.inString = true
		case c == '{' || c == '[':
			f.depth++
		case c != ',': // a closing bracket
			f.depth--
			f.hasClosedNestedValue = true
		}
		if f.depth <= 0 && !f.inString {
			return at + 1
		}
	}
	return -1
}

// MalformedJSONError is the error for a top-level JSON array that lacks a comma, an element or its closing bracket. It
// is also the error for an unterminated value that may have swallowed other records.
type MalformedJSONError struct {
	// Offset is the byte offset of the error in the text that the scanner reads.
	Offset int64
	// Expected describes the text that was expected at Offset, such as "a closing brace".
	Expected string
}

func (e *MalformedJSONError) Error() string {
	return fmt.Sprintf("malformed JSON: the text lacks %s at byte %d", e.Expected, e.Offset)
}

// unwrapTopLevelArrays replaces the brackets and commas of top-level arrays with spaces. The elements then follow
// each other as separate values, at their original offsets. A malformed array gives a *MalformedJSONError.
//
// An array on a single line gives a *RecordTooLongError if it exceeds maxRecordBytes bytes and another value follows on
// a later line. Such a text is really JSON lines. IsMultilineJSON can't tell, because it doesn't see the end of the
// first line.
func unwrapTopLevelArrays(in io.Reader, maxRecord int64) io.Reader {
	return &jsonArrayUnwrapper{in: in, maxRecordBytes: maxRecord}
}

// jsonArrayUnwrapper is the reader that unwrapTopLevelArrays returns. It is either inside a value (inValue), which it
// passes through unchanged, or between values, where it checks and blanks the array's punctuation. Its state persists
// between reads, because a read may end anywhere.
type jsonArrayUnwrapper struct {
	in          io.Reader
	offset      int64 // the offset of the next byte to read
	valueFramer jsonValueFramer
	inValue     bool
	inArray     bool
	needComma   bool // an element has begun since the last comma

	maxRecordBytes            int64
	arrayStartOffset          int64               // the offset of the last array
	sawNewlineSinceArrayStart bool                // a newline has occurred since arrayStartOffset
	pendingTooLongErr         *RecordTooLongError // set if the last array is on one line and exceeds the record limit
}

func (u *jsonArrayUnwrapper) Read(text []byte) (int, error) {
	n, err := u.in.Read(text)
	if at, err := u.blankArrayPunctuation(text[:n]); err != nil {
		return at, err
	}
	u.offset += int64(n)
	if err != io.EOF {
		return n, err
	}

	switch {
	case u.inArray:
		err = &MalformedJSONError{u.offset, "its closing bracket"}
	case u.inValue && u.valueFramer.depth > 0 && u.valueFramer.hasClosedNestedValue:
		// The unclosed value may have swallowed other records, so it can't be reported as just one bad record.
		err = &MalformedJSONError{u.offset, "a closing brace"}
	}
	return n, err
}

// blankArrayPunctuation replaces the brackets and commas of top-level arrays with spaces, in the next chunk of text. On
// failure, it returns the offset of the error.
func (u *jsonArrayUnwrapper) blankArrayPunctuation(text []byte) (at int, err error) {
	for at < len(text) {
		switch c, offset := text[at], u.offset+int64(at); {
		case u.inValue:
			end := u.valueFramer.scanToValueEnd(text[at:])
			u.inValue = end < 0
			if u.inValue {
				end = len(text) - at
			}
			u.sawNewlineSinceArrayStart = u.sawNewlineSinceArrayStart || bytes.Contains(text[at:at+end], newline)
			at += end
		case isJSONSpace(c):
			at++
			u.sawNewlineSinceArrayStart = u.sawNewlineSinceArrayStart || c == '\n'
		case u.pendingTooLongErr != nil && u.sawNewlineSinceArrayStart:
			return at, u.pendingTooLongErr
		case c == '[' && !u.inArray:
			u.inArray = true
			u.arrayStartOffset = offset
			u.sawNewlineSinceArrayStart = false
			u.pendingTooLongErr = nil
			text[at] = ' '
		case c == ']' && u.inArray:
			if !u.sawNewlineSinceArrayStart && offset-u.arrayStartOffset >= u.maxRecordBytes {
				u.pendingTooLongErr = &RecordTooLongError{u.arrayStartOffset, u.maxRecordBytes}
			}
			u.inArray = false
			u.needComma = false
			text[at] = ' '
		case c == ',' && u.needComma:
			u.needComma = false
			text[at] = ' '
		case u.needComma:
			return at, &MalformedJSONError{offset, "a comma"}
		case c == ',' && u.inArray:
			return at, &MalformedJSONError{offset, "an element"}
		default: // a value begins
			u.valueFramer = jsonValueFramer{}
			u.inValue = true
			u.needComma = u.inArray
		}
	}
	return at, nil
}
