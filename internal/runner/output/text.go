package output

import (
	"bytes"
	"encoding/csv"
	"io"
	"iter"
	"unicode/utf8"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/engine/format"
)

// writeCSV writes a CSV header and then the job's CSV result, which has no header of its own. If the job
// fails before its first record, nothing is written.
func (w *Writer) writeCSV(result *api.Result) error {
	h := &headerWriter{w, format.NamesOf(result.Header().GetColumns())}
	if err := concatenate(result.Outputs(), h); err != nil {
		return err
	}
	return h.writeHeader()
}

// headerWriter writes a CSV header before the first data.
type headerWriter struct {
	to    io.Writer
	names []string // the column names; nil once the header is written
}

func (h *headerWriter) Write(p []byte) (int, error) {
	if len(p) > 0 {
		if err := h.writeHeader(); err != nil {
			return 0, err
		}
	}
	return h.to.Write(p)
}

func (h *headerWriter) writeHeader() error {
	if len(h.names) == 0 {
		return nil
	}
	header := [][]string{h.names}
	h.names = nil
	return csv.NewWriter(h.to).WriteAll(header)
}

// concatenate writes the outputs of a job's batches one after the other. If an output is text without a
// final newline, concatenate adds a newline before the next output, so that two lines don't merge.
// Binary outputs stay unchanged.
func concatenate(outputs iter.Seq2[io.Reader, error], to io.Writer) error {
	w, buffer := &separator{to: to}, make([]byte, 256<<10)
	for output, err := range outputs {
		if err != nil {
			return err
		}
		w.atStart = true
		if _, err := io.CopyBuffer(w, output, buffer); err != nil {
			return err
		}
	}
	return nil
}

// tailBytes is the size of the sample that decides whether a batch's output is text. The sample is the
// end of that output.
const tailBytes = 512

// separator is a writer that inserts a newline between two batches' outputs, if the first is text
// without a final newline.
type separator struct {
	to      io.Writer
	atStart bool   // the next Write begins a new batch's output
	tail    []byte // the last bytes that were written
}

func (s *separator) Write(p []byte) (int, error) {
	if s.atStart && lacksNewline(s.tail) {
		if _, err := s.to.Write([]byte{'\n'}); err != nil {
			return 0, err
		}
	}
	s.atStart, s.tail = false, append(s.tail, p[max(len(p)-tailBytes, 0):]...)
	s.tail = append(s.tail[:0], s.tail[max(len(s.tail)-tailBytes, 0):]...)
	return s.to.Write(p)
}

// lacksNewline reports whether tail is UTF-8 text that doesn't end with a line break.
func lacksNewline(tail []byte) bool {
	if n := len(tail); n == 0 || tail[n-1] == '\n' || tail[n-1] == '\r' {
		return false
	}
	for len(tail) > tailBytes-utf8.UTFMax && !utf8.RuneStart(tail[0]) {
		tail = tail[1:] // skip the remains of a UTF-8 character that was cut in two
	}
	isBinary := func(c rune) bool { return c < ' ' && !bytes.ContainsRune([]byte("\t\n\r\x1b"), c) }
	return utf8.Valid(tail) && !bytes.ContainsFunc(tail, isBinary)
}
