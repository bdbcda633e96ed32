package python

import (
	"cmp"
	"os"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// openResults prepares the conversion of the function's results.
func (t *talk) openResults() (err error) {
	if len(t.columns) > 0 {
		t.declared, err = newDeclared(t.columns, t.attempt.TimeZone)
	}
	return err
}

// passOn writes the results of the finished calls to the output.
func (t *talk) passOn() error {
	held := t.held
	t.held = nil
	if held == nil {
		return nil
	}
	defer held.close()
	t.given = held.given
	t.masked = held.masked
	err := held.each(t.writeResults)
	if err == nil && t.merger != nil && len(t.merger.waiting) > 0 {
		return errUnmatched
	}
	return err
}

// finishResults runs after the last call of a successful batch. It ensures that the next step learns the declared
// or kept columns, even if there were no results.
func (t *talk) finishResults() error {
	if err := t.passOn(); err != nil {
		return err
	}
	if t.keepsEmptyColumns && t.merger != nil && t.finished == 0 {
		return t.merger.writeEmpty(cmp.Or(t.inputSchema, format.SchemaOf(t.in.Columns)), t.columns)
	}
	if t.declared == nil {
		return nil
	}
	return t.out.WriteRecords(processor.None(t.declared.schema))
}

func (t *talk) closeResults() {
	if t.held != nil {
		t.held.close()
	}
}

// spoolBytes is how many bytes of pending results are held in memory.
const spoolBytes = 16 << 20

// spoolFile creates a file for pending results.
func spoolFile(tempDir func() (string, error)) (*os.File, error) {
	folder, err := tempDir()
	if err != nil {
		return nil, err
	}
	return os.CreateTemp(folder, "results")
}

// spool buffers the results of one request until the end of the answer says how many bytes are valid. Anything
// beyond spoolBytes goes to a file.
type spool struct {
	tempDir func() (string, error)
	given   *arrow.Schema // the schema of the request's records; nil for lines
	masked  []string      // the input columns passed as masked numpy arrays
	memory  [][]byte
	file    *os.File
	sizes   []int // the size of each piece in the file
	bytes   int64
	valid   int64 // bytes that come from calls that succeeded
	err     error
}

func (s *spool) add(piece []byte) {
	s.bytes += int64(len(piece))
	if s.bytes <= spoolBytes {
		s.memory = append(s.memory, piece)
		return
	}
	if s.file == nil && s.err == nil {
		s.file, s.err = spoolFile(s.tempDir)
	}
	if s.err == nil {
		_, s.err = s.file.Write(piece)
		s.sizes = append(s.sizes, len(piece))
	}
}

// each calls f with each buffered piece of the results. It omits the bytes that don't come from successful calls.
func (s *spool) each(f func(piece []byte) error) error {
	left := s.valid
	err := s.err
	take := func(piece []byte) {
		if err == nil && left > 0 {
			err = f(piece[:min(int64(len(piece)), left)])
			left -= int64(len(piece))
		}
	}
	for _, piece := range s.memory {
		take(piece)
	}
	for i, at := 0, int64(0); i < len(s.sizes) && err == nil && left > 0; i++ {
		piece := make([]byte, s.sizes[i])
		_, err = s.file.ReadAt(piece, at)
		at += int64(len(piece))
		take(piece)
	}
	return err
}

func (s *spool) close() {
	if s.file != nil {
		s.file.Close()
		os.Remove(s.file.Name())
	}
}
