package sink

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"slices"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// An epoch is the unit in which a stream commits: the results since the previous commit, together with the offsets that
// the input has reached. If a Sink stores both atomically, a restarted stream can read the offsets and continue
// without losing or repeating a result. This file defines Sink and its optional capabilities.

// EpochResults holds the output of one epoch: either records, or the text that a program wrote.
type EpochResults struct {
	Records []arrow.RecordBatch
	// Text may be a mapped file, so a sink must copy any part that it keeps after Commit.
	Text []byte
	// ClosedWindowStart is the start time of the window that these results close. It is zero if they close no window.
	ClosedWindowStart time.Time
	// OnNote is called for each column whose values the sink changes. It may be nil.
	OnNote func(*pb.Note)
	// ReviseOffsets returns new offsets if the sink has rejected results, and otherwise nil; see FinalOffsets. It may be nil.
	ReviseOffsets func() ([]byte, error)

	textFile *spillFile // holds Text, if that has been spilled
}

// FinalOffsets returns the offsets that a RecordRejecter must commit, given those that Commit has received. Call it after
// the last rejection. The offsets then refer to the dead letters, which would otherwise be lost in a crash.
func (r *EpochResults) FinalOffsets(offsets []byte) ([]byte, error) {
	if r.ReviseOffsets == nil {
		return offsets, nil
	}
	if revised, err := r.ReviseOffsets(); err != nil || revised != nil {
		return revised, err
	}
	return offsets, nil
}

// Write appends text. Write and WriteRecords let a step use EpochResults as its output.
func (r *EpochResults) Write(p []byte) (int, error) {
	r.appendText(p, r.textFile)
	return len(p), nil
}

// appendText appends text. If spilled is not nil, the whole text is stored in the folder of that file, unless the disk
// is full.
func (r *EpochResults) appendText(text []byte, spilled *spillFile) {
	if spilled != nil && r.spillText(text, spilled.folder) == nil {
		return
	}
	r.Text = append(r.Text, text...) // this copies a mapped file, which has no spare capacity
	r.textFile.close()
	r.textFile = nil
}

// WriteRecords appends and retains a batch.
func (r *EpochResults) WriteRecords(batch arrow.RecordBatch) error {
	batch.Retain()
	r.Records = append(r.Records, batch)
	return nil
}

// MoveFrom appends the content of other to r, and leaves other empty.
func (r *EpochResults) MoveFrom(other *EpochResults) {
	r.Records = append(r.Records, other.Records...)
	if len(r.Text) == 0 {
		r.Text = other.Text // without a copy, which would double the memory
		r.textFile = other.textFile
	} else {
		r.appendText(other.Text, cmp.Or(r.textFile, other.textFile))
		other.textFile.close()
	}
	*other = EpochResults{}
}

// Release frees the records and empties r.
func (r *EpochResults) Release() {
	for _, batch := range r.Records {
		batch.Release()
	}
	r.textFile.close()
	*r = EpochResults{}
}

// RecordCount returns the number of records or lines.
func (r *EpochResults) RecordCount() (records int64) {
	for _, batch := range r.Records {
		records += batch.NumRows()
	}
	return records + int64(bytes.Count(r.Text, []byte{'\n'}))
}

// SizeBytes estimates the size in bytes.
func (r *EpochResults) SizeBytes() (bytes int64) {
	for _, batch := range r.Records {
		bytes += BatchSizeBytes(batch)
	}
	return bytes + int64(len(r.Text))
}

// BatchSizeBytes returns the size of a batch's buffers.
func BatchSizeBytes(batch arrow.RecordBatch) (bytes int64) {
	for _, column := range batch.Columns() {
		bytes += int64(column.Data().SizeInBytes())
	}
	return bytes
}

// IsEmpty reports whether there are no results.
func (r *EpochResults) IsEmpty() bool { return len(r.Text) == 0 && r.RecordCount() == 0 }

// Sink receives results. It commits them durably and exactly once, together with the offsets that record how much of
// the input has been processed.
//
// The committed offsets begin with their head, which is one line of JSON of at most MaxOffsetsHeadBytes. The head may
// be followed by a newline and a base. The base is JSON of any size. It seldom changes, so a sink can skip rewriting
// it.
type Sink interface {
	// Check fails if the job may not write here. It changes nothing.
	Check(ctx context.Context) error
	// Fence makes the commits of all earlier writers fail from now on, and returns the last committed offsets; nil if
	// there are none.
	Fence(ctx context.Context) (offsets []byte, err error)
	// LastOffsets returns the last committed offsets, without fencing the current writer.
	LastOffsets(ctx context.Context) (offsets []byte, err error)
	// Commit writes the results and the offsets atomically.
	Commit(ctx context.Context, results *EpochResults, offsets []byte) error
	// Close frees the connections.
	Close() error
}

// MaxOffsetsHeadBytes limits the head of the committed offsets, so that it fits into one Kafka message.
const MaxOffsetsHeadBytes = 256 << 10

// SplitOffsets returns the head of the committed offsets, and their base if they have one.
func SplitOffsets(offsets []byte) (head, base []byte) {
	head, base, _ = bytes.Cut(offsets, []byte{'\n'})
	return head, base
}

// JoinOffsets reverses SplitOffsets.
func JoinOffsets(head, base []byte) []byte {
	if len(base) == 0 {
		return head
	}
	return bytes.Join([][]byte{head, base}, []byte{'\n'})
}

// RecordRejecter is a sink whose server can refuse individual records. If it stores offsets, it commits those of
// EpochResults.FinalOffsets.
type RecordRejecter interface {
	// OnReject sets the function that receives refused results. Call it before Commit. If the function returns an
	// error, Commit fails with that error.
	OnReject(deadLetter func(*processor.BadRecord) error)
}

// SchemaEvolver is a sink that has its own set of columns, such as a database table. The sink may need new columns when
// a stream's schemas gain fields.
type SchemaEvolver interface {
	// OnSchemas passes the names of all schema fields to the sink. Call it before Commit. The sink calls onNote to
	// show a note at once.
	OnSchemas(fields []string, onNote func(*pb.Note))
	// CheckChangedColumns says why the sink can't store result columns that are new or have a new type. The obstacle
	// is "" if it can. Call it after Fence.
	CheckChangedColumns(ctx context.Context, changed *arrow.Schema) (obstacle string, err error)
}

// Alerter is a sink that needs a separate Commit for each window, even for an empty one. It can't store committed
// offsets, so the stream's checkpoints hold its state.
type Alerter interface {
	// MarshalState returns the state to save in a checkpoint.
	MarshalState() ([]byte, error)
	// UnmarshalState restores the state from a checkpoint.
	UnmarshalState([]byte) error
	// RetryFailed repeats the requests that have failed.
	RetryFailed(ctx context.Context) error
}

// RejectHandler implements RecordRejecter, for sinks to embed.
type RejectHandler struct {
	deadLetter func(*processor.BadRecord) error
}

// OnReject sets the function that takes refused results.
func (r *RejectHandler) OnReject(deadLetter func(*processor.BadRecord) error) {
	r.deadLetter = deadLetter
}

// Reject dead-letters a refused result.
func (r *RejectHandler) Reject(result []byte, reason string) error {
	return r.deadLetter(&processor.BadRecord{Offset: -1, Record: result, Reason: reason})
}

// EncodeAsFile writes the results as a complete file in the given format, which includes a header or a schema.
func (r *EpochResults) EncodeAsFile(ctx context.Context, as pb.Format, to io.Writer) error {
	return r.encode(ctx, as, format.EncoderOptions{WriteHeader: true}, to)
}

// encode writes r.Text unchanged. It encodes r.Records in the given format, in the same way as a job's last step.
func (r *EpochResults) encode(ctx context.Context, as pb.Format, options format.EncoderOptions, to io.Writer) error {
	if _, err := to.Write(r.Text); err != nil || len(r.Records) == 0 {
		return err
	}

	batchesPerCall := len(r.Records)
	if as == pb.Format_FORMAT_JSON { // encode the batches one by one, because their columns may differ
		batchesPerCall = 1
	}
	options.OnNote = r.OnNote
	uncounted := &processor.Attempt{ReportRead: func(int64, int64) {}}
	for batches := range slices.Chunk(r.Records, batchesPerCall) {
		if err := format.Encode(ctx, uncounted, inputOfBatches(batches), as, options, to); err != nil {
			return err
		}
	}
	return nil
}

// inputOfBatches returns a step's input that consists of the non-empty batches.
func inputOfBatches(batches []arrow.RecordBatch) processor.Input {
	records := func(yield func(arrow.RecordBatch, error) bool) {
		for _, batch := range batches {
			if batch.NumRows() > 0 && !yield(batch, nil) {
				return
			}
		}
	}
	part := processor.Part{Records: func(context.Context) processor.Records { return records }}
	return processor.Input{Format: pb.Format_FORMAT_ARROW, Parts: []processor.Part{part}}
}
