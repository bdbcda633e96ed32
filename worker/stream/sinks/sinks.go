// Package sinks brings the results of an input that never ends to where they are wanted,
// epoch by epoch. When that is done, and what the results are, is decided elsewhere.
package sinks

import (
	"bytes"
	"context"
	"io"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
)

// Results are those of an epoch: records, or text as a program wrote it.
type Results struct {
	Records []arrow.RecordBatch
	Text    []byte
	// Ended is the start of the window of time that has ended with these results, which are
	// all that it gives; the zero time for others.
	Ended time.Time
}

// Release lets go of the records.
func (r *Results) Release() {
	for _, batch := range r.Records {
		batch.Release()
	}
	r.Records = nil
}

// Count is how many records there are; of text, lines.
func (r *Results) Count() (records int64) {
	for _, batch := range r.Records {
		records += batch.NumRows()
	}
	return records + int64(bytes.Count(r.Text, []byte{'\n'}))
}

// Size is about how many bytes there are.
func (r *Results) Size() (bytes int64) {
	for _, batch := range r.Records {
		for _, column := range batch.Columns() {
			bytes += int64(column.Data().SizeInBytes())
		}
	}
	return bytes + int64(len(r.Text))
}

// Empty reports whether there are no results.
func (r *Results) Empty() bool { return len(r.Text) == 0 && r.Count() == 0 }

// Sink takes results. What was committed is there for good, and once: with it lies a mark
// that says how far the input was processed.
//
// A mark is one line of JSON, the head, of at most MaxHeadBytes. A newline and a base may
// follow. The base is JSON of any size and seldom changes, so a sink can skip rewriting it.
type Sink interface {
	// Begin takes over from all who had the sink before, and returns the last mark; nil
	// where there is none.
	Begin(ctx context.Context) (mark []byte, err error)
	// Last returns the last mark, and leaves the sink to who has it.
	Last(ctx context.Context) (mark []byte, err error)
	// Commit brings results and mark at once, or neither.
	Commit(ctx context.Context, results *Results, mark []byte) error
	// Close lets go of the sink.
	Close() error
}

// Gatherer is a sink for which results gather up to the next checkpoint, as far as there is
// room: each Commit makes a file.
type Gatherer interface{ Gathers() bool }

// Rememberer is a sink that can't keep a mark. What it remembers lies in the checkpoint. It
// gets the results of each window by themselves, also where there are none.
type Rememberer interface {
	Remember() ([]byte, error)
	Recall(what []byte) error
	// Retry brings what was not taken before, if it is time for that.
	Retry(ctx context.Context) error
}

// MaxHeadBytes limits a mark's head, so that it fits into one Kafka message.
const MaxHeadBytes = 256 << 10

// SplitMark returns a mark's head, and its base if it has one.
func SplitMark(mark []byte) (head, base []byte) {
	head, base, _ = bytes.Cut(mark, []byte{'\n'})
	return head, base
}

// JoinMark reverses SplitMark.
func JoinMark(head, base []byte) []byte {
	if len(base) == 0 {
		return head
	}
	return bytes.Join([][]byte{head, base}, []byte{'\n'})
}

// Rejecter is a sink whose server can refuse single results.
type Rejecter interface {
	// OnReject sets the function that takes refused results. Call it before Commit. If the
	// function returns an error, Commit fails with that error.
	OnReject(skip func(*processor.BadRecord) error)
}

// rejects implements Rejecter.
type rejects struct {
	skip func(*processor.BadRecord) error
}

// OnReject sets the function that takes refused results.
func (r *rejects) OnReject(skip func(*processor.BadRecord) error) { r.skip = skip }

func (r *rejects) reject(result []byte, reason string) error {
	return r.skip(&processor.BadRecord{Offset: -1, Record: result, Reason: reason})
}

// encode writes batches of one schema in a format.
func encode(to io.Writer, as pb.Format, header bool, batches ...arrow.RecordBatch) error {
	if len(batches) == 0 {
		return nil
	}
	encoder, err := format.NewEncoder(as, to, batches[0].Schema(), format.EncoderOptions{Header: header})
	if err != nil {
		return err
	}
	for _, batch := range batches {
		if err := encoder.Write(batch); err != nil {
			return err
		}
	}
	return encoder.Close()
}
