// Package sinks writes a stream's results, epoch by epoch. Package stream decides what the results
// are, and when they are written.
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

// Results are an epoch's records, or the text that a program wrote.
type Results struct {
	Records []arrow.RecordBatch
	Text    []byte
	// Ended is the start of the window that these results close and complete; zero for other results.
	Ended time.Time
}

// Release lets go of the records.
func (r *Results) Release() {
	for _, batch := range r.Records {
		batch.Release()
	}
	r.Records = nil
}

// Count returns the number of records or lines.
func (r *Results) Count() (records int64) {
	for _, batch := range r.Records {
		records += batch.NumRows()
	}
	return records + int64(bytes.Count(r.Text, []byte{'\n'}))
}

// Size estimates the size in bytes.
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

// Sink takes results. It commits them durably and once, together with a mark of how far the input
// was processed.
//
// A mark is one line of JSON, the head, of at most MaxHeadBytes. A newline and a base may
// follow. The base is JSON of any size and seldom changes, so a sink can skip rewriting it.
type Sink interface {
	// Begin fences all earlier writers, and returns the last mark; nil if there is none.
	Begin(ctx context.Context) (mark []byte, err error)
	// Last returns the last mark, without fencing the current writer.
	Last(ctx context.Context) (mark []byte, err error)
	// Commit writes the results and the mark atomically.
	Commit(ctx context.Context, results *Results, mark []byte) error
	// Close frees the connections.
	Close() error
}

// Gatherer is a sink whose results wait for the next checkpoint, because each Commit makes a file.
type Gatherer interface{ Gathers() bool }

// Rememberer is a sink that can't store a mark, and keeps its state in the checkpoint. It gets the
// results of each window separately, even if there are none.
type Rememberer interface {
	Remember() ([]byte, error)
	Recall(what []byte) error
	// Retry resends results that were not accepted, if they are due.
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
