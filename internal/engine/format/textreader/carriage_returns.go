package textreader

import (
	"bytes"
	"io"
)

// In lines and JSON, a carriage return ends a line only if the text has no line feed at all. Elsewhere it is part of its
// line, as in a log with a progress bar. Such text is converted before it is parsed, one byte for another, so offsets
// stay valid. CSV has Dialect.LinesEndInCR instead, because a quoted value may contain either byte.

// EndsLinesInCR reports whether a text has several lines, all of which end in a carriage return alone.
func EndsLinesInCR(text []byte) bool {
	first := bytes.IndexByte(text, '\r')
	return first >= 0 && first < len(text)-1 && bytes.IndexByte(text, '\n') < 0 && bytes.IndexByte(text, 0) < 0
}

// WithLineFeeds returns a copy of the text with line feeds if EndsLinesInCR is true of it, and otherwise the text.
func WithLineFeeds(text []byte) []byte {
	if !EndsLinesInCR(text) {
		return text
	}
	return bytes.ReplaceAll(text, []byte("\r"), newline)
}

// NewLineFeedReader is like WithLineFeeds for a reader. It looks for a line feed in a little more than
// maxRecordBytes bytes, because a longer line couldn't be read anyway.
func NewLineFeedReader(in io.Reader, maxRecordBytes int64) (_ io.Reader, err error) {
	var start bytes.Buffer
	for step := int64(512); err == nil && int64(start.Len()) <= maxRecordBytes; step *= 2 {
		_, err = io.CopyN(&start, in, min(step, maxRecordBytes+2-int64(start.Len())))
		if bytes.ContainsAny(start.Bytes(), "\n\x00") {
			break
		}
	}
	if err != nil && err != io.EOF {
		return nil, err
	}

	text := io.MultiReader(&start, in)
	if EndsLinesInCR(start.Bytes()) {
		return lineFeedReader{text}, nil
	}
	return text, nil
}

// lineFeedReader replaces each carriage return with a line feed.
type lineFeedReader struct{ in io.Reader }

func (r lineFeedReader) Read(p []byte) (int, error) {
	n, err := r.in.Read(p)
	for i, c := range p[:n] {
		if c == '\r' {
			p[i] = '\n'
		}
	}
	return n, err
}
