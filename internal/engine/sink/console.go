package sink

import (
	"context"
	"errors"
	"io"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// Console writes results to a pipe or a terminal.
type Console struct {
	To     io.Writer
	Format pb.Format

	headed bool
	mark   []byte // it lasts as long as the process
}

// Fence returns the last mark.
func (w *Console) Fence(context.Context) ([]byte, error) { return w.mark, nil }

// Last returns the last mark.
func (w *Console) Last(context.Context) ([]byte, error) { return w.mark, nil }

// Commit writes the results. A closed pipe ends the job.
func (w *Console) Commit(_ context.Context, r *Results, mark []byte) error {
	_, err := w.To.Write(r.Text)
	for _, batch := range r.Records {
		if batch.NumRows() > 0 {
			err, w.headed = errors.Join(err, Encode(w.To, w.Format, format.EncoderOptions{Header: !w.headed}, batch)), true
		}
	}
	if err != nil {
		return processor.Fatal("write the results: %v", err)
	}
	w.mark = mark
	return nil
}

// Close leaves To open.
func (w *Console) Close() error { return nil }
