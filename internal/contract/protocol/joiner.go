package protocol

import (
	"bytes"
	"io"
	"unicode/utf8"
)

// tailBytes is how many bytes at the end of a batch's output are examined to decide whether the output is text.
const tailBytes = 512

// Joiner is a writer that inserts a newline between two outputs, if the first is text
// without a final newline.
type Joiner struct {
	To      io.Writer
	atStart bool   // the next Write begins a new output
	tail    []byte // the last bytes that were written
}

// Next begins a new output.
func (s *Joiner) Next() { s.atStart = true }

// Tail returns the last few bytes written. JoinAfter needs them to decide whether to insert a newline.
func (s *Joiner) Tail() []byte {
	if _, size := utf8.DecodeLastRune(s.tail); isText(s.tail) {
		return bytes.Clone(s.tail[len(s.tail)-size:])
	}
	return bytes.Clone(s.tail)
}

// JoinAfter returns a Joiner that continues where another Joiner has stopped, given that Joiner's Tail. Its first
// Write begins a new output.
func JoinAfter(tail []byte, to io.Writer) *Joiner {
	return &Joiner{To: to, atStart: true, tail: bytes.Clone(tail)}
}

// Write adds to the current output.
func (s *Joiner) Write(p []byte) (int, error) {
	if s.atStart && lacksNewline(s.tail) {
		if _, err := s.To.Write([]byte{'\n'}); err != nil {
			return 0, err
		}
	}
	s.atStart = false
	s.tail = append(s.tail, p[max(len(p)-tailBytes, 0):]...)
	s.tail = append(s.tail[:0], s.tail[max(len(s.tail)-tailBytes, 0):]...)
	return s.To.Write(p)
}

// lacksNewline reports whether tail is UTF-8 text that doesn't end with a line break.
func lacksNewline(tail []byte) bool {
	n := len(tail)
	return n > 0 && tail[n-1] != '\n' && tail[n-1] != '\r' && isText(tail)
}

func isText(tail []byte) bool {
	for len(tail) > tailBytes-utf8.UTFMax && !utf8.RuneStart(tail[0]) {
		tail = tail[1:] // skip the remains of a UTF-8 character that was cut in two
	}
	isBinary := func(c rune) bool { return c < ' ' && !bytes.ContainsRune([]byte("\t\n\r\x1b"), c) }
	return utf8.Valid(tail) && !bytes.ContainsFunc(tail, isBinary)
}
