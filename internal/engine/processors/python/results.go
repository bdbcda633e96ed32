package python

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// results takes the results of one batch.
type results interface {
	// add takes a frame of pickled results.
	add(pickles []byte) error
	// finish follows the last frame of a batch that succeeded.
	finish() error
}

// jsonLines converts pickled results to lines of JSON.
type jsonLines struct {
	decoder
	shape *shape // collects the types of the values; may be nil
	write func(lines []byte) (int, error)
	skip  func(result []byte, why error) error // reports a bad result
	lines []byte
	// typed means that the lines become columns, which can hold NaN and infinity.
	typed bool
}

var errHalfPair = errors.New("a text has half of a surrogate pair, which is no character")

// skipResult reports a result that can't be written as a bad record.
func (t *talk) skipResult(result []byte, why error) error {
	return t.attempt.Skip(format.NewBadRecord("", -1, result, fmt.Sprintf("in a result of %s: %v", t.called, why)))
}

// add converts a frame. A str is a row with the column line.
func (j *jsonLines) add(pickles []byte) error {
	line := value{kind: kindDict, items: []value{{kind: kindStr, text: []byte("line")}, {}}}
	j.lines = j.lines[:0]
	err := j.each(pickles, func(row *value) error {
		if row.kind != kindDict {
			line.items[1], row = *row, &line
		}
		if j.halfPair {
			return j.skip(row.appendJSON(nil), errHalfPair)
		}
		j.lines = append(row.appendText(j.lines, j.typed), '\n')
		if j.shape == nil {
			return nil
		}
		j.shape.observe(row, 0)
		return j.shape.checkColumns()
	})
	if err == nil {
		_, err = j.write(j.lines)
	}
	return err
}

func (*jsonLines) finish() error { return nil }

// spoolBytes is how much of a batch's undeclared results is held in memory.
const spoolBytes = 16 << 20

// undeclared holds a batch's results back until their types are known. Its output, which Unite
// reads, is a line with the shape and then the results as JSON lines.
type undeclared struct {
	jsonLines
	attempt *processor.Attempt
	out     io.Writer
	memory  [][]byte // the first results
	bytes   int
	file    *os.File // the results after spoolBytes
}

func newUndeclared(t *talk) *undeclared {
	u := &undeclared{attempt: t.attempt, out: t.out}
	u.shape, u.write, u.skip, u.typed = &shape{}, u.spool, t.skipResult, true
	return u
}

func (u *undeclared) spool(lines []byte) (_ int, err error) {
	if u.bytes += len(lines); u.bytes <= spoolBytes {
		u.memory = append(u.memory, bytes.Clone(lines))
		return len(lines), nil
	}
	if u.file == nil {
		if u.file, err = spoolFile(u.attempt.TempDir); err != nil {
			return 0, err
		}
	}
	return u.file.Write(lines)
}

// spoolFile creates a file for results that are held back.
func spoolFile(tempDir func() (string, error)) (*os.File, error) {
	folder, err := tempDir()
	if err != nil {
		return nil, err
	}
	return os.CreateTemp(folder, "results")
}

func (u *undeclared) finish() error {
	if u.bytes == 0 {
		return nil
	}
	if err := json.NewEncoder(u.out).Encode(u.shape); err != nil {
		return err
	}
	for _, lines := range u.memory {
		if _, err := u.out.Write(lines); err != nil {
			return err
		}
	}
	if u.file == nil {
		return nil
	}
	_, err := io.Copy(u.out, io.NewSectionReader(u.file, 0, int64(u.bytes)))
	return err
}

// close removes the file.
func (u *undeclared) close() {
	if u.file != nil {
		u.file.Close()
		os.Remove(u.file.Name())
	}
}
