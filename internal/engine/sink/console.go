package sink

import (
	"context"
	"io"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// Console writes results to a pipe or a terminal.
type Console struct {
	To     io.Writer
	Format pb.Format

	headed  bool
	names   []string // the column names in the last header that was written
	offsets []byte   // the last committed offsets; kept only in memory

	encoder format.Encoder // writes Arrow; nil before the first record
	schema  *arrow.Schema  // the schema of encoder
}

// Check accepts every job.
func (w *Console) Check(context.Context) error { return nil }

// Fence returns the last committed offsets.
func (w *Console) Fence(context.Context) ([]byte, error) { return w.offsets, nil }

// Last returns the last committed offsets.
func (w *Console) Last(context.Context) ([]byte, error) { return w.offsets, nil }

// Commit writes the results. A closed pipe ends the job.
func (w *Console) Commit(ctx context.Context, r *Results, offsets []byte) error {
	write := w.writeText
	if w.Format == pb.Format_FORMAT_ARROW {
		write = w.writeArrow
	}
	if err := write(context.WithoutCancel(ctx), r); err != nil {
		return processor.Fatal("write the results: %v", err)
	}
	w.offsets = offsets
	return nil
}

func (w *Console) writeText(ctx context.Context, r *Results) error {
	if r.Count() > 0 && len(r.Records) > 0 {
		names := format.Distinct(r.Records[0].Schema())
		// Write a new header if the columns have changed, as happens when a stream's schema gains a column.
		w.headed = w.headed && slices.Equal(names, w.names)
		w.names = names
	}
	if err := r.encode(ctx, w.Format, format.EncoderOptions{Header: !w.headed}, w.To); err != nil {
		return err
	}
	w.headed = w.headed || !r.Empty()
	return nil
}

// writeArrow adds the records to one Arrow IPC stream. If the columns change, it writes a new schema, which
// format.ChangingArrowRecords can read. It writes no end marker before that schema, so other readers fail there, and
// don't mistake the records so far for all.
func (w *Console) writeArrow(_ context.Context, r *Results) (err error) {
	for _, batch := range r.Records {
		if batch.NumRows() == 0 {
			continue
		}
		if w.encoder == nil || !format.SameSchema(w.schema, batch.Schema()) {
			w.schema = batch.Schema()
			w.encoder, err = format.NewEncoder(w.Format, w.To, w.schema, format.EncoderOptions{Note: r.Note})
			if err != nil {
				return err
			}
		}
		if err := w.encoder.Write(batch); err != nil {
			return err
		}
	}
	return nil
}

// Close does nothing. In particular, it doesn't close w.To.
func (w *Console) Close() error { return nil }

// Nowhere is the sink of a stream on a cluster that ends in a function and has no output. It keeps no committed offsets, so after
// a crash the stream repeats the calls since its last checkpoint.
type Nowhere struct{}

// Check accepts every job.
func (Nowhere) Check(context.Context) error { return nil }

// Fence returns no committed offsets.
func (Nowhere) Fence(context.Context) ([]byte, error) { return nil, nil }

// Last returns no committed offsets.
func (Nowhere) Last(context.Context) ([]byte, error) { return nil, nil }

// Commit drops the results.
func (Nowhere) Commit(context.Context, *Results, []byte) error { return nil }

// Close does nothing.
func (Nowhere) Close() error { return nil }
