package python

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"io"
	"math"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// Conversion converts Arrow records to pickles for the Python package. The values are the same as a Python
// function in a job would receive. The conversion runs on the caller's machine, so the pickles can be trusted even
// if the records come from an untrusted worker.
type Conversion struct {
	// Format is a value of --python-batches, or "records" for lists of dicts.
	Format string
	// Size is the number of records in each batch but the last. With 0, there is exactly one batch.
	Size int `json:"Size"`
	// DropLast omits the last batch if it has fewer than Size records.
	DropLast bool `json:"DropLast"`
}

// Run converts an Arrow IPC stream to a sequence of messages. Each message is a pair: a converted value, and the
// texts of any new notes.
func (c Conversion) Run(from io.Reader, to io.Writer) error {
	w := &callerWriter{Conversion: c, to: bufio.NewWriterSize(to, blockBytes), noted: map[string]bool{}}
	size := int64(cmp.Or(c.Size, math.MaxInt))
	count := int64(0)
	var waiting []arrow.RecordBatch
	for batch, err := range format.ChangingArrowRecords(from) {
		if err == nil {
			err = checkEmptyRows(batch)
		}
		passesAtOnce := c.Size == 0 && waiting == nil
		if err == nil && passesAtOnce && batch.NumRows() == 0 {
			waiting = append(waiting, processor.None(batch.Schema()))
		}
		for at := int64(0); err == nil && at < batch.NumRows(); {
			n := min(batch.NumRows()-at, size-count)
			waiting = append(waiting, batch.NewSlice(at, at+n))
			count += n
			at += n
			// In the format "records", send rows right away instead of waiting for a slow job to fill a batch.
			if count == size || c.Format == "records" {
				err = w.write(waiting)
				waiting = nil
				count = 0
			}
		}
		if err != nil {
			return err
		}
	}
	if waiting == nil || c.DropLast {
		return nil
	}
	return w.write(waiting)
}

// FromPickles converts the caller's own records to an Arrow IPC stream, as if a function of batches had returned them.
func FromPickles(ctx context.Context, pickles []byte, to io.Writer, report func(*pb.Note)) error {
	a := &processor.Attempt{Read: func(int64, int64) {}, Skip: func(*processor.BadRecord) error { return errHalfPair }}
	a.Note = func(n *pb.Note) {
		if note.ChangedResult.Is(n) {
			report(note.ChangedOnRead.New("column", n.GetValues()["column"], "change", n.GetValues()["change"]))
		}
	}
	var results tableList
	t := &talk{function: &function{options: &pb.PythonOptions{Batches: true}, called: "the caller"}, ctx: ctx, attempt: a, out: &results}
	if err := t.writeResults(pickles); err != nil {
		return err
	}
	all, err := newUnion(a, listed(results.all...))
	if err != nil {
		return err
	}
	stream := ipc.NewWriter(to, ipc.WithSchema(all.schema))
	return errors.Join(all.each(listed(results.all...), stream.Write), stream.Close())
}

// tableList is an output that keeps record batches in memory.
type tableList struct {
	io.Writer
	all []arrow.RecordBatch
}

// WriteRecords keeps a batch.
func (l *tableList) WriteRecords(batch arrow.RecordBatch) error {
	batch.Retain()
	l.all = append(l.all, batch)
	return nil
}

// callerWriter writes the messages of a Conversion.
type callerWriter struct {
	Conversion
	to    *bufio.Writer
	noted map[string]bool
}

func (w *callerWriter) write(batches []arrow.RecordBatch) error {
	m := &message{stacks: w.Size > 0}
	notes := pickle{']'}
	m.report = func(n *pb.Note) {
		if !w.noted[n.GetText()] {
			notes = append(notes.text(n.GetText()), 'a')
			w.noted[n.GetText()] = true
		}
	}
	value := pickle{']'}
	if w.Format != "records" {
		united, err := withOneSchema(batches, m.report)
		if err != nil {
			return err
		}
		value = m.batch(w.Format, united)
	} else {
		for _, batch := range batches {
			row := m.record(batch)
			for i := range int(batch.NumRows()) {
				value = append(row(value, i), 'a')
			}
		}
	}
	if m.err != nil {
		m.fault = m.err.Error()
	}
	return cmp.Or(m.write(w.to, append(append(value, notes...), 0x86)), w.to.Flush())
}

// withOneSchema gives batches the same columns. Their columns can differ if they are a stream's results.
func withOneSchema(batches []arrow.RecordBatch, report func(*pb.Note)) ([]arrow.RecordBatch, error) {
	differs := func(batch arrow.RecordBatch) bool { return !format.SameSchema(batch.Schema(), batches[0].Schema()) }
	if !slices.ContainsFunc(batches, differs) {
		return batches, nil
	}
	all, err := newUnion(&processor.Attempt{Note: report}, listed(batches...))
	if err != nil {
		return nil, err
	}
	var united tableList
	err = all.each(listed(batches...), united.WriteRecords)
	return united.all, err
}
