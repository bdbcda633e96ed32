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

// The Python package runs these conversions on the user's machine, to read a job's results as Python values and to
// submit Python values as input. They reuse the code that converts a function's arguments and results, so values have
// the same types on the client as in a function.

// ArrowToPickleConverter converts Arrow records to pickles for the Python package. The values are the same as a Python
// function in a job would receive. The conversion runs on the caller's machine, so the pickles can be trusted even
// if the records come from an untrusted worker.
type ArrowToPickleConverter struct {
	// Format is a value of --python-batches, or "records" for lists of dicts.
	Format string
	// BatchSize is the number of records in each batch but the last. With 0, there is exactly one batch.
	BatchSize int `json:"Size"`
	// DropPartialBatch omits the last batch if it has fewer than BatchSize records.
	DropPartialBatch bool `json:"DropLast"`
}

// Run converts an Arrow IPC stream to a sequence of messages. Each message is a pair: a converted value, and the
// texts of any new notes.
func (c ArrowToPickleConverter) Run(from io.Reader, to io.Writer) error {
	w := &pickleMessageWriter{
		ArrowToPickleConverter: c,
		out:                    bufio.NewWriterSize(to, defaultBlockBytes),
		sentNotes:              map[string]bool{},
	}
	size := int64(cmp.Or(c.BatchSize, math.MaxInt))
	count := int64(0)
	var pending []arrow.RecordBatch

	for batch, err := range format.ReadMultiSchemaArrow(from) {
		if err != nil {
			return err
		}
		if err := checkZeroByteValueLimit(batch); err != nil {
			return err
		}

		// Without a batch size, even an empty input yields one message, which carries the columns.
		if c.BatchSize == 0 && pending == nil && batch.NumRows() == 0 {
			pending = append(pending, processor.NewEmptyBatch(batch.Schema()))
		}
		for at := int64(0); at < batch.NumRows(); {
			n := min(batch.NumRows()-at, size-count)
			pending = append(pending, batch.NewSlice(at, at+n))
			count += n
			at += n
			// In the format "records", send rows right away instead of waiting for a slow job to fill a batch.
			if count == size || c.Format == "records" {
				if err := w.writeMessage(pending); err != nil {
					return err
				}
				pending = nil
				count = 0
			}
		}
	}

	if pending == nil || c.DropPartialBatch {
		return nil
	}
	return w.writeMessage(pending)
}

// ConvertPicklesToArrow converts the caller's own records to an Arrow IPC stream, as if a batch function had returned
// them.
func ConvertPicklesToArrow(ctx context.Context, pickles []byte, to io.Writer, report func(*pb.Note)) error {
	a := &processor.Attempt{
		ReportRead:    func(int64, int64) {},
		SkipBadRecord: func(*processor.BadRecord) error { return errUnpairedSurrogate },
	}
	a.EmitNote = func(n *pb.Note) {
		if note.ChangedResult.Is(n) {
			report(note.ChangedOnRead.New("column", n.GetValues()["column"], "change", n.GetValues()["change"]))
		}
	}

	var results batchCollector
	step := &functionStep{options: &pb.PythonOptions{Batches: true}, displayName: "the caller"}
	session := &callSession{functionStep: step, ctx: ctx, attempt: a, out: &results}
	if err := session.writeResults(pickles); err != nil {
		return err
	}

	unifier, err := newSchemaUnifier(a, iterateBatches(results.batches...))
	if err != nil {
		return err
	}
	stream := ipc.NewWriter(to, ipc.WithSchema(unifier.schema))
	return errors.Join(unifier.forEachConverted(iterateBatches(results.batches...), stream.Write), stream.Close())
}

// batchCollector is an output that keeps record batches in memory.
type batchCollector struct {
	io.Writer
	batches []arrow.RecordBatch
}

// WriteRecords keeps a batch.
func (c *batchCollector) WriteRecords(batch arrow.RecordBatch) error {
	batch.Retain()
	c.batches = append(c.batches, batch)
	return nil
}

// pickleMessageWriter writes the messages of an ArrowToPickleConverter.
type pickleMessageWriter struct {
	ArrowToPickleConverter
	out       *bufio.Writer
	sentNotes map[string]bool
}

func (w *pickleMessageWriter) writeMessage(batches []arrow.RecordBatch) error {
	pickler := &batchPickler{stacksEqualLengthLists: w.BatchSize > 0}
	notes := pickle{opEmptyList}
	pickler.reportNote = func(n *pb.Note) {
		if !w.sentNotes[n.GetText()] {
			notes = append(notes.appendString(n.GetText()), opAppend)
			w.sentNotes[n.GetText()] = true
		}
	}

	value := pickle{opEmptyList}
	if w.Format != "records" {
		unified, err := unifyBatchSchemas(batches, pickler.reportNote)
		if err != nil {
			return err
		}
		value = pickler.pickleBatches(w.Format, unified)
	} else {
		for _, batch := range batches {
			row := pickler.recordAppender(batch)
			for i := range int(batch.NumRows()) {
				value = append(row(value, i), opAppend)
			}
		}
	}
	if pickler.unsupportedTypeErr != nil {
		pickler.badValueReason = pickler.unsupportedTypeErr.Error()
	}

	writeErr := pickler.writeMessage(w.out, append(append(value, notes...), opTuple2))
	flushErr := w.out.Flush()
	return cmp.Or(writeErr, flushErr)
}

// unifyBatchSchemas gives batches the same columns. Their columns can differ if they are a stream's results.
func unifyBatchSchemas(batches []arrow.RecordBatch, report func(*pb.Note)) ([]arrow.RecordBatch, error) {
	differs := func(batch arrow.RecordBatch) bool { return !format.SameSchema(batch.Schema(), batches[0].Schema()) }
	if !slices.ContainsFunc(batches, differs) {
		return batches, nil
	}
	unifier, err := newSchemaUnifier(&processor.Attempt{EmitNote: report}, iterateBatches(batches...))
	if err != nil {
		return nil, err
	}
	var unified batchCollector
	err = unifier.forEachConverted(iterateBatches(batches...), unified.WriteRecords)
	return unified.batches, err
}
