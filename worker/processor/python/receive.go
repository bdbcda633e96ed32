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
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/command"
)

// answer reads the frames of an answer. As a reader it gives the Arrow stream that
// is in them.
type answer struct {
	*talk
	from    *bufio.Reader
	results results // nil for a function that is called for each batch
	frame   bytes.Buffer
	left    int64 // of the frame that Read is in
	failed  error // what the process has told, and goes on after
	end     error // why nothing follows
}

// Receive passes the answer on.
func (t *talk) Receive(from *bufio.Reader) error {
	a := &answer{talk: t, from: from}
	if t.options.GetBatches() {
		if _, err := command.CopyArrow(a, t.out); err != nil && a.end == nil {
			return fmt.Errorf("pass on the result of %s: %w", t.called, err)
		}
	} else {
		a.results = t.newResults()
		defer a.results.Close()
	}
	for a.end == nil {
		a.end = a.next()
	}
	switch {
	case a.end != io.EOF:
		return a.end
	case a.failed != nil:
		return command.Spared{Failure: a.failed}
	case a.results != nil:
		return a.explained(a.results.finish())
	}
	return nil
}

// explained names the function in the error of a result that can't be written.
func (a *answer) explained(err error) error {
	if errors.As(err, new(unwritable)) {
		return processor.Fatal("the result of %s can't be written: %v", a.called, err)
	}
	return err
}

// Read gives what there is of an Arrow stream; io.EOF at the answer's end.
func (a *answer) Read(p []byte) (int, error) {
	for a.left == 0 && a.end == nil {
		a.end = a.next()
	}
	if a.end != nil {
		return 0, a.end
	}
	n, err := a.from.Read(p[:min(int64(len(p)), a.left)])
	a.left -= int64(n)
	return n, a.ended(err)
}

// next takes a frame; of an Arrow stream only its header. It returns io.EOF at the
// answer's end.
func (a *answer) next() error {
	if _, err := a.from.Discard(int(a.left)); err != nil {
		return a.ended(err)
	}
	a.left = 0
	var header [headerBytes]byte
	if _, err := io.ReadFull(a.from, header[:]); err != nil {
		return a.ended(err)
	}
	size := int64(binary.LittleEndian.Uint32(header[1:]))
	if header[0] == 'A' {
		a.left = size
		return nil
	}
	a.frame.Reset()
	if _, err := io.CopyN(&a.frame, a.from, size); err != nil {
		return a.ended(err)
	}
	return a.take(header[0])
}

// ended is the error of a process that is gone. Where it ended by itself, its
// status says more.
func (a *answer) ended(err error) error {
	if err == nil {
		return nil
	}
	return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "%s ended its process in the middle of a batch", a.called)
}

func (a *answer) take(kind byte) error {
	switch kind {
	case 'R':
		return a.explained(a.results.add(a.frame.Bytes()))
	case 'D':
		a.done()
		return nil
	case 'B', 'F':
		return a.report(kind == 'B')
	case 'E':
		return io.EOF
	}
	return fmt.Errorf("%s: its process wrote the unknown frame %q", a.called, kind)
}

// trouble is what the process tells of a bad record or a failure.
type trouble struct {
	Kind    string
	Message string
	Record  json.RawMessage // a text, or a row
	Number  int             // of the record in its block
	Stays   bool            // the process goes on
}

func (a *answer) report(bad bool) error {
	var told trouble
	err := new(decoder).each(a.frame.Bytes(), func(v *value) error { return json.Unmarshal(v.appendJSON(nil), &told) })
	if err != nil {
		return fmt.Errorf("%s: read from its process: %w", a.called, err)
	}
	if bad {
		file, offset := a.first().placeOf(told.Number)
		return a.attempt.Skip(format.NewBadRecord(file, offset, told.text(), told.Message))
	}
	err = a.failure(told)
	if told.Stays {
		a.failed, err = err, nil
		a.enough.Store(true)
	}
	return err
}

// failure says where an exception was raised.
func (a *answer) failure(told trouble) error {
	class := pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	switch told.Kind {
	case "fatal":
		class = pb.OutcomeClass_OUTCOME_CLASS_FATAL
	case "unable":
		class = pb.OutcomeClass_OUTCOME_CLASS_UNABLE
	}
	if len(told.Record) == 0 || string(told.Record) == "null" {
		return processor.Fail(class, "%s failed: %s", a.called, told.Message)
	}
	file, offset := a.first().placeOf(told.Number)
	f := processor.Fail(class, "%s failed%s: %s", a.called, format.Where(file, offset), told.Message)
	f.Detail.BadRecords = []*pb.BadRecord{format.Told(format.NewBadRecord(file, offset, told.text(), told.Message))}
	return f
}

// text is the record as its file has it; a row as JSON.
func (t *trouble) text() []byte {
	var line string
	if json.Unmarshal(t.Record, &line) != nil {
		return t.Record
	}
	return []byte(line)
}
