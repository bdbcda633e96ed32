package python

import (
	"bytes"
	"fmt"
	"io"
	"os"

	"github.com/millrace/millrace/internal/engine/processors/command"
)

// openResults chooses how the function's results reach the output.
func (t *talk) openResults() error {
	t.results, t.tables = &jsonLines{write: t.out.Write, skip: t.skipResult}, t.out
	if len(t.columns) > 0 {
		d, err := newDeclared(t)
		t.results, t.tables = d, declaredTables{t.out, d}
		return err
	}
	if !t.asJSON {
		t.results = newUndeclared(t)
	}
	return nil
}

// passOn writes the results of the finished calls to the output.
func (t *talk) passOn() error {
	held := t.held
	if t.held = nil; held == nil {
		return nil
	}
	defer held.close()
	if !t.options.GetBatches() || held.valid == 0 {
		return held.each(t.results.add)
	}
	err := held.err
	for streams := (&io.LimitedReader{R: held.reader(), N: held.valid}); err == nil && streams.N > 0; {
		err = command.CopyArrow(streams, t.tables)
	}
	if err != nil {
		return fmt.Errorf("pass on the result of %s: %w", t.called, err)
	}
	return nil
}

func (t *talk) finishResults() error {
	if err := t.passOn(); err != nil {
		return err
	}
	return t.results.finish()
}

func (t *talk) closeResults() {
	if t.held != nil {
		t.held.close()
	}
	if u, ok := t.results.(*undeclared); ok {
		u.close()
	}
}

// spool holds the results of one request until the answer says how much of them is valid. Pieces
// beyond spoolBytes go to a file.
type spool struct {
	tempDir func() (string, error)
	memory  [][]byte
	file    *os.File
	sizes   []int // of the pieces in the file
	bytes   int64
	valid   int64 // bytes that come from calls that succeeded
	err     error
}

func (s *spool) add(piece []byte) {
	if s.bytes += int64(len(piece)); s.bytes <= spoolBytes {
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

// each calls f with the valid part of each piece.
func (s *spool) each(f func(piece []byte) error) error {
	left, err := s.valid, s.err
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

// reader reads all pieces as one stream.
func (s *spool) reader() io.Reader {
	var pieces []io.Reader
	for _, piece := range s.memory {
		pieces = append(pieces, bytes.NewReader(piece))
	}
	if s.file != nil {
		pieces = append(pieces, io.NewSectionReader(s.file, 0, s.bytes))
	}
	return io.MultiReader(pieces...)
}

func (s *spool) close() {
	if s.file != nil {
		s.file.Close()
		os.Remove(s.file.Name())
	}
}
