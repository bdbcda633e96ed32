package textreader

import (
	"bytes"
	"slices"
	"strings"
)

// JSON lines are read one line at a time, so a value that spans lines is a danger. Most of its lines are bad records, but
// a nested object that has a line to itself looks like a record:
//
//	{"order": 2, "parts": [
//	  {"id": 99}
//	]}
//
// This file finds such values, even if the text has only their beginning or their end. A broken line that the next ones
// don't continue is left to the decoder, so that it doesn't take the following records with it.

// OpenJSON stands for the beginning of a value whose end has not arrived. It is short, but accepts the same continuations:
// for example, {"":[ stands for {"id":2,"parts":[. It ends in one newline, or in two if the beginning has several lines.
// It is empty if no value is open.
type OpenJSON string

// FindSpanningJSON returns the range of the first lines that belong to a value which spans lines, or which a later text may
// continue. If there is none, both offsets are len(text). The text must end in a newline.
func FindSpanningJSON(text []byte) (from, to int, open OpenJSON) {
	isOneObjectPerLine := bytes.HasPrefix(text, []byte("{")) && bytes.HasSuffix(text, []byte("}\n")) &&
		bytes.Count(text, newline) == bytes.Count(text, []byte("}\n{"))+1
	if isOneObjectPerLine { // only the last line can be continued
		from = bytes.LastIndexByte(text[:len(text)-1], '\n') + 1
	}

	searchedUpTo := 0 // no end of a value lies before this offset
	for line := range bytes.Lines(text[from:]) {
		if size, open := spanningValueLength(text[from:], line); size > 0 {
			return from, from + size, open
		}
		if size, open := cutStringValueLength(text[from:], line); size > 0 {
			return from, from + size, open
		}
		if !isOneObjectPerLine && from >= searchedUpTo {
			size, isEnd := scanValueEnd(text[from:])
			if isEnd {
				return from, from + size, ""
			}
			searchedUpTo = from + size
		}
		from += len(line)
	}
	return from, from, ""
}

// ContinueWith returns the length of a text's first lines that belong to the open value, and what is open after them. The
// length is 0 if the text can't continue the value, which was then a broken record.
func (o OpenJSON) ContinueWith(text []byte) (size int, open OpenJSON) {
	size, open = spanningValueLength(slices.Concat([]byte(o), text), []byte(o))
	return max(size-len(o), 0), open
}

// spanningValueLength returns the length of the lines of a value that begins on a text's first line and continues on
// later ones or after the text, or 0 if there is no such value.
func spanningValueLength(text, firstLine []byte) (size int, _ OpenJSON) {
	p := jsonParser{text: text}
	start := skipSpace(firstLine, 0)
	if start >= len(firstLine) || p.peek(start) != '{' && p.peek(start) != '[' {
		return 0, ""
	}

	switch end := p.skipValue(start); {
	case end != failedOffset:
		size = end + bytes.IndexByte(text[end:], '\n') + 1
	case p.syntaxErrorOffset >= len(text):
		return len(text), abbreviateOpenValue(text)
	case skipSpace(text, p.syntaxErrorOffset) == len(text): // the value is cut off where nothing can continue it
		size = len(text)
	case bytes.Count(text[:p.syntaxErrorOffset], newline) > 2: // a broken line would have failed sooner
		size = bytes.LastIndexByte(text[:p.syntaxErrorOffset], '\n') + 1
	}
	if !hasSeveralLines(text[:size]) {
		return 0, ""
	}
	return size, ""
}

// maxCutStringTextBytes limits the text that cutStringValueLength copies for a line. In a longer text, it is left to
// scanValueEnd to find the value's end.
const maxCutStringTextBytes = 64 << 10

// cutStringValueLength is like spanningValueLength, for a first line that begins inside a string or a key of an object,
// such as `cd","parts":[`. A line of plain text doesn't qualify, because its first quote would have to end a string.
func cutStringValueLength(text, firstLine []byte) (size int, _ OpenJSON) {
	if firstLine[0] == '{' || bytes.IndexByte(firstLine, '"') < 0 || len(text)-len(firstLine) > maxCutStringTextBytes {
		return 0, ""
	}
	for _, start := range []string{`{"":"`, `{"`} {
		line := slices.Concat([]byte(start), firstLine)
		if _, open := spanningValueLength(line, line); open != "" {
			size, open := open.ContinueWith(text[len(firstLine):])
			if size > 0 || open != "" {
				return len(firstLine) + size, open
			}
		}
	}
	return 0, ""
}

func hasSeveralLines(text []byte) bool { return bytes.Contains(bytes.TrimSpace(text), newline) }

// abbreviateOpenValue converts the valid beginning of a value. Of each open object or array, it keeps the last member.
func abbreviateOpenValue(text []byte) OpenJSON {
	p := jsonParser{text: text}
	var kept []byte
	for at := skipSpace(text, 0); at < len(text); at = skipSpace(text, at) {
		switch c := text[at]; c {
		case '{', '[', ':':
			kept = append(kept, c)
			at++
		case ',':
			kept = kept[:bytes.LastIndexAny(kept, "{[")+1]
			at++
		case '}', ']':
			kept = append(kept[:bytes.LastIndexAny(kept, "{[")], `""`...)
			at++
		default: // a key or a scalar
			kept = append(kept, `""`...)
			at = p.skipValue(at)
		}
	}

	lines := 1
	if hasSeveralLines(text) {
		lines = 2
	}
	return OpenJSON(string(kept) + strings.Repeat("\n", lines))
}

// scanValueEnd returns the length of a text's lines before the next object that isn't indented. It also reports whether
// they look like the end of a larger value, because one of them could pass for a record and another continues a value.
func scanValueEnd(text []byte) (size int, isEnd bool) {
	var hasRecord, hasIndentedRecord, hasClosingLine, hasInnerLine bool
	for line := range bytes.Lines(text) {
		if size > 0 && line[0] == '{' {
			break
		}
		size += len(line)

		switch content := bytes.TrimSpace(line); {
		case len(content) == 0:
		case IsJSONLine(content):
			hasRecord = true
			hasIndentedRecord = hasIndentedRecord || isJSONSpace(line[0])
		case len(bytes.Trim(content, "]}, ")) == 0:
			hasClosingLine = true
		case content[0] == '"', content[0] == ',', bytes.ContainsAny(content[len(content)-1:], "{[,"):
			hasInnerLine = true
		}
	}
	return size, hasRecord && hasClosingLine || hasIndentedRecord && hasInnerLine
}
