package protocol

import (
	"bytes"
	"io"
	"unicode/utf8"
)

// textDetectionBytes is how many bytes at the end of a batch's output are examined to decide whether the output is
// text.
const textDetectionBytes = 512

// OutputJoiner concatenates the outputs of several batches. If an output is text without a final newline, it inserts
// one, so that the last line doesn't merge with the first line of the next output. Binary outputs are left unchanged.
type OutputJoiner struct {
	Writer          io.Writer
	isAtOutputStart bool   // the next Write begins a new output
	tail            []byte // the last bytes that were written
}

// BeginOutput begins a new output.
func (j *OutputJoiner) BeginOutput() { j.isAtOutputStart = true }

// Tail returns the last few bytes written. ResumeOutputJoiner needs them to decide whether to insert a newline. For
// text, the last character is enough.
func (j *OutputJoiner) Tail() []byte {
	if _, size := utf8.DecodeLastRune(j.tail); isText(j.tail) {
		return bytes.Clone(j.tail[len(j.tail)-size:])
	}
	return bytes.Clone(j.tail)
}

// ResumeOutputJoiner returns a joiner that continues where another has stopped, given that joiner's Tail. Its first
// Write begins a new output.
func ResumeOutputJoiner(tail []byte, to io.Writer) *OutputJoiner {
	return &OutputJoiner{Writer: to, isAtOutputStart: true, tail: bytes.Clone(tail)}
}

// Write adds to the current output.
func (j *OutputJoiner) Write(p []byte) (int, error) {
	if j.isAtOutputStart && lacksTrailingNewline(j.tail) {
		if _, err := j.Writer.Write([]byte{'\n'}); err != nil {
			return 0, err
		}
	}
	j.isAtOutputStart = false

	// Keep only the last textDetectionBytes, reusing the buffer.
	j.tail = append(j.tail, p[max(len(p)-textDetectionBytes, 0):]...)
	j.tail = append(j.tail[:0], j.tail[max(len(j.tail)-textDetectionBytes, 0):]...)
	return j.Writer.Write(p)
}

// lacksTrailingNewline reports whether tail is UTF-8 text that doesn't end with a line break.
func lacksTrailingNewline(tail []byte) bool {
	n := len(tail)
	return n > 0 && tail[n-1] != '\n' && tail[n-1] != '\r' && isText(tail)
}

// isText reports whether tail is UTF-8 without control characters, other than white space and terminal escapes.
func isText(tail []byte) bool {
	for len(tail) > textDetectionBytes-utf8.UTFMax && !utf8.RuneStart(tail[0]) {
		tail = tail[1:] // skip the remains of a UTF-8 character that was cut in two
	}
	isBinary := func(c rune) bool { return c < ' ' && !bytes.ContainsRune([]byte("\t\n\r\x1b"), c) }
	return utf8.Valid(tail) && !bytes.ContainsFunc(tail, isBinary)
}
