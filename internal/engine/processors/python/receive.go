package python

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
)

// answer reads the frames that the process writes for one batch. As an io.Reader it gives the
// Arrow stream in them.
type answer struct {
	*talk
	from    *bufio.Reader
	results results
	frame   bytes.Buffer
	left    int64 // bytes of the current Arrow frame
	failure error // an exception that the process survives
	end     error // why no frame follows; io.EOF after a complete answer
}

// Receive writes the function's results to the output.
func (t *talk) Receive(from *bufio.Reader) error {
	a, tables := &answer{talk: t, from: from, results: &jsonLines{write: t.out.Write, skip: t.skipResult}}, t.out
	if len(t.columns) > 0 {
		d, err := newDeclared(t)
		if err != nil {
			return err
		}
		a.results, tables = d, declaredTables{t.out, d}
	} else if !t.asJSON {
		u := newUndeclared(t)
		defer u.close()
		a.results = u
	}
	if t.options.GetBatches() {
		if err := command.CopyArrow(a, tables); err != nil && a.end == nil {
			return fmt.Errorf("pass on the result of %s: %w", t.called, err)
		}
	}
	for a.end == nil {
		a.end = a.next()
	}
	switch {
	case errors.As(a.end, new(unwritable)):
		return processor.Fatal("the result of %s can't be written: %v", a.called, a.end)
	case a.end != io.EOF:
		return a.end
	case a.failure != nil:
		return command.Survived{Failure: a.failure}
	}
	return a.results.finish()
}

// Read reads the Arrow stream; io.EOF at the answer's end.
func (a *answer) Read(p []byte) (int, error) {
	for a.left == 0 && a.end == nil {
		a.end = a.next()
	}
	if a.end != nil {
		return 0, a.end
	}
	n, err := a.from.Read(p[:min(int64(len(p)), a.left)])
	if a.left -= int64(n); err != nil {
		return n, a.cutOff()
	}
	return n, nil
}

// next handles the next frame. Of an Arrow frame it reads only the header.
func (a *answer) next() error {
	var header [headerBytes]byte
	_, err := a.from.Discard(int(a.left))
	if a.left = 0; err == nil {
		_, err = io.ReadFull(a.from, header[:])
	}
	kind, size := header[0], int64(binary.LittleEndian.Uint32(header[1:]))
	if a.frame.Reset(); err == nil && kind != 'A' {
		_, err = io.CopyN(&a.frame, a.from, size)
	}
	if err != nil {
		return a.cutOff()
	}
	switch kind {
	case 'A':
		a.left = size
	case 'R':
		return a.results.add(a.frame.Bytes())
	case 'D':
		a.done()
	case 'B', 'F':
		return a.report(kind == 'B')
	case 'E':
		return io.EOF
	default:
		return fmt.Errorf("%s: its process wrote the unknown frame %q", a.called, kind)
	}
	return nil
}

// cutOff is the error for an incomplete answer. The process's exit status may replace it.
func (a *answer) cutOff() error {
	return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "%s ended its process in the middle of a batch", a.called)
}

// exception is the content of a frame for a bad record or a failure.
type exception struct {
	Kind    string
	Message string
	Record  json.RawMessage // a line or a row
	Number  int             // of the record in its block
	Stays   bool            // the process can take another batch
}

// report sets a bad record aside, or returns a failure.
func (a *answer) report(isBad bool) error {
	var e exception
	err := new(decoder).each(a.frame.Bytes(), func(v *value) error { return json.Unmarshal(v.appendJSON(nil), &e) })
	if err != nil {
		return fmt.Errorf("%s: read from its process: %v", a.called, err)
	}
	class := pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	switch e.Kind {
	case "fatal":
		class = pb.OutcomeClass_OUTCOME_CLASS_FATAL
	case "unable":
		class = pb.OutcomeClass_OUTCOME_CLASS_UNABLE
	}
	if len(e.Record) == 0 {
		return processor.Fail(class, "%s failed: %s", a.called, e.Message)
	}
	record := string(e.Record)
	_ = json.Unmarshal(e.Record, &record) // a line loses its quotes, and a row stays JSON
	file, offset := a.place(e.Number)
	bad := format.NewBadRecord(file, offset, []byte(record), e.Message)
	if isBad {
		return a.attempt.Skip(bad)
	}
	f := processor.Fail(class, "%s failed%s: %s", a.called, format.Where(file, offset), e.Message)
	f.Detail.BadRecords = []*pb.BadRecord{format.ReportOf(bad)}
	if !e.Stays {
		return f
	}
	a.failure = f
	a.failed.Store(true)
	return nil
}
