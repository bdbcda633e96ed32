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

// Console is the Sink that writes a stream's results to a pipe or a terminal.
type Console struct {
	Out    io.Writer
	Format pb.Format

	hasWrittenHeader bool
	headerColumns    []string // the column names in the last header that was written
	committedOffsets []byte   // the last committed offsets; kept only in memory

	arrowEncoder format.Encoder // writes Arrow; nil before the first record
	arrowSchema  *arrow.Schema  // the schema of arrowEncoder
}

// Check accepts every job.
func (c *Console) Check(context.Context) error { return nil }

// Fence returns the last committed offsets.
func (c *Console) Fence(context.Context) ([]byte, error) { return c.committedOffsets, nil }

// LastOffsets returns the last committed offsets.
func (c *Console) LastOffsets(context.Context) ([]byte, error) { return c.committedOffsets, nil }

// Commit writes the results. A closed pipe ends the job.
func (c *Console) Commit(ctx context.Context, r *EpochResults, offsets []byte) error {
	write := c.writeText
	if c.Format == pb.Format_FORMAT_ARROW {
		write = c.writeArrow
	}
	if err := write(context.WithoutCancel(ctx), r); err != nil {
		return processor.Fatal("write the results: %v", err)
	}
	c.committedOffsets = offsets
	return nil
}

// writeText writes the results in a text format. If the format has a header, it precedes only the first records.
func (c *Console) writeText(ctx context.Context, r *EpochResults) error {
	if r.RecordCount() > 0 && len(r.Records) > 0 {
		names := format.UniqueColumnNames(r.Records[0].Schema())
		// Write a new header if the columns have changed, as happens when a stream's schema gains a column.
		c.hasWrittenHeader = c.hasWrittenHeader && slices.Equal(names, c.headerColumns)
		c.headerColumns = names
	}
	if err := r.encode(ctx, c.Format, format.EncoderOptions{WriteHeader: !c.hasWrittenHeader}, c.Out); err != nil {
		return err
	}
	c.hasWrittenHeader = c.hasWrittenHeader || !r.IsEmpty()
	return nil
}

// writeArrow adds the records to one Arrow IPC stream. If the columns change, it writes a new schema, which
// format.ReadMultiSchemaArrow can read. It writes no end marker before that schema, so other readers fail there, and
// don't mistake the records so far for all.
func (c *Console) writeArrow(_ context.Context, r *EpochResults) (err error) {
	for _, batch := range r.Records {
		if batch.NumRows() == 0 {
			continue
		}
		if c.arrowEncoder == nil || !format.SameSchema(c.arrowSchema, batch.Schema()) {
			c.arrowSchema = batch.Schema()
			c.arrowEncoder, err = format.NewEncoder(c.Format, c.Out, c.arrowSchema, format.EncoderOptions{OnNote: r.OnNote})
			if err != nil {
				return err
			}
		}
		if err := c.arrowEncoder.Write(batch); err != nil {
			return err
		}
	}
	return nil
}

// Close does nothing. In particular, it doesn't close c.Out.
func (c *Console) Close() error { return nil }
