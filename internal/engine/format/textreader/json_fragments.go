package textreader

import "bytes"

// JSON lines are read one line at a time, so a value that spans lines is a danger. Most of its lines are bad records, but
// a nested object that has a line to itself looks like a record:
//
//	{"order": 2, "parts": [
//	  {"id": 99}
//	]}
//
// This file finds such values, even if the text has only their beginning or their end. A single broken line is left to the
// decoder, so that it doesn't take the following records with it.

// FindSpanningJSON returns the range of the first lines that belong to a value which spans lines. If there is none, both
// results are len(text). The text must end in a newline.
func FindSpanningJSON(text []byte) (from, to int) {
	isOneObjectPerLine := bytes.HasPrefix(text, []byte("{")) && bytes.HasSuffix(text, []byte("}\n")) &&
		bytes.Count(text, newline) == bytes.Count(text, []byte("}\n{"))+1
	if isOneObjectPerLine {
		return len(text), len(text)
	}

	searchedUpTo := 0 // no end of a value lies before this offset
	for line := range bytes.Lines(text) {
		if size := spanningValueLength(text[from:], line); size > 0 {
			return from, from + size
		}
		if from >= searchedUpTo {
			size, isEnd := scanValueEnd(text[from:])
			if isEnd {
				return from, from + size
			}
			searchedUpTo = from + size
		}
		from += len(line)
	}
	return from, from
}

// spanningValueLength returns the length of the lines of a value that begins on a text's first line and continues on
// later ones, or 0 if there is no such value.
func spanningValueLength(text, firstLine []byte) int {
	p := jsonParser{text: bytes.TrimRight(text, " \t\r\n")}
	start := skipSpace(firstLine, 0)
	if start >= len(firstLine) || p.peek(start) != '{' && p.peek(start) != '[' {
		return 0
	}

	size := 0
	switch end := p.skipValue(start); {
	case end != failedOffset:
		size = end + bytes.IndexByte(text[end:], '\n') + 1
	case p.syntaxErrorOffset >= len(p.text): // the value is cut off
		size = len(text)
	case bytes.Count(text[:p.syntaxErrorOffset], newline) > 2: // a broken line would have failed sooner
		size = bytes.LastIndexByte(text[:p.syntaxErrorOffset], '\n') + 1
	}
	if !bytes.Contains(bytes.TrimSpace(text[:size]), newline) {
		return 0
	}
	return size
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
