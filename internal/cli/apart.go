package cli

import (
	"bytes"
	"io"
	"iter"
	"unicode/utf8"
)

// tailBytes is how much of an output's end shows whether it is text.
const tailBytes = 512

// writeApart writes outputs one after the other. If one is text without a final newline, it adds
// one before the next, so that two lines don't become one. Binary outputs stay as they are.
func writeApart(outputs iter.Seq2[io.Reader, error], to io.Writer) error {
	w, buffer := &apart{to: to}, make([]byte, 256<<10)
	for output, err := range outputs {
		if err != nil {
			return err
		}
		w.begins = true
		if _, err := io.CopyBuffer(w, output, buffer); err != nil {
			return err
		}
	}
	return nil
}

// apart is the writer of writeApart.
type apart struct {
	to     io.Writer
	begins bool   // the next bytes begin an output
	tail   []byte // the last bytes that were written
}

func (a *apart) Write(p []byte) (int, error) {
	if a.begins && isOpenLine(a.tail) {
		if _, err := a.to.Write([]byte{'\n'}); err != nil {
			return 0, err
		}
	}
	a.begins, a.tail = false, append(a.tail, p[max(len(p)-tailBytes, 0):]...)
	a.tail = append(a.tail[:0], a.tail[max(len(a.tail)-tailBytes, 0):]...)
	return a.to.Write(p)
}

// isOpenLine reports whether tail is the end of a text in UTF-8, without a line end.
func isOpenLine(tail []byte) bool {
	if n := len(tail); n == 0 || tail[n-1] == '\n' || tail[n-1] == '\r' {
		return false
	}
	for len(tail) > tailBytes-utf8.UTFMax && !utf8.RuneStart(tail[0]) {
		tail = tail[1:] // the tail begins inside a character
	}
	binary := func(c rune) bool { return c < ' ' && c != '\t' && c != '\n' && c != '\r' && c != '\x1b' }
	return utf8.Valid(tail) && !bytes.ContainsFunc(tail, binary)
}
