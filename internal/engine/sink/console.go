package sink

import (
	"context"
	"io"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// Console writes results to a pipe or a terminal.
type Console struct {
	To     io.Writer
	Format pb.Format

	headed bool
	names  []string // the column names in the last header that was written
	mark   []byte   // the last mark; kept only in memory
}

// Check accepts every job.
func (w *Console) Check(context.Context) error { return nil }

// Fence returns the last mark.
func (w *Console) Fence(context.Context) ([]byte, error) { return w.mark, nil }

// Last returns the last mark.
func (w *Console) Last(context.Context) ([]byte, error) { return w.mark, nil }

// Commit writes the results. A closed pipe ends the job.
func (w *Console) Commit(ctx context.Context, r *Results, mark []byte) error {
	if r.Count() > 0 && len(r.Records) > 0 {
		names := format.Distinct(r.Records[0].Schema())
		// Write a new header if the columns have changed, as happens when a stream's schema gains a column.
		w.headed = w.headed && slices.Equal(names, w.names)
		w.names = names
	}
	if err := r.encode(context.WithoutCancel(ctx), w.Format, format.EncoderOptions{Header: !w.headed}, w.To); err != nil {
		return processor.Fatal("write the results: %v", err)
	}
	w.headed = w.headed || !r.Empty()
	w.mark = mark
	return nil
}

// Close does nothing. In particular, it doesn't close w.To.
func (w *Console) Close() error { return nil }
