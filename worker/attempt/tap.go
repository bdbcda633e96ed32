package attempt

import (
	"bytes"
	"context"
	"slices"
	"sync/atomic"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/rowgroups"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// writer is the output of a stage's last step.
type writer interface {
	processor.Output
	Finish() (*workpb.Output, error)
	Abandon()
}

// earlyWriter is a writer that lets a step finish the output before the step returns.
type earlyWriter struct {
	writer
	drop     func(*workpb.Output)
	finished *workpb.Output // the output, if the step has finished it
}

func (w *earlyWriter) finish() (err error) {
	w.finished, err = w.writer.Finish()
	return err
}

// Finish returns the complete output.
func (w *earlyWriter) Finish() (*workpb.Output, error) {
	if w.finished != nil {
		return w.finished, nil
	}
	return w.writer.Finish()
}

// Abandon discards the output, even if the step has already finished it.
func (w *earlyWriter) Abandon() {
	w.writer.Abandon()
	w.drop(w.finished)
}

// piecesWriter is a writer that converts records to the pieces of a Parquet file.
type piecesWriter struct {
	*rowgroups.Writer
	to writer
}

func inPieces(to writer, lease *workpb.Lease, job *workpb.JobContext) writer {
	options := format.EncoderOptions{Parquet: job.GetSpec().GetSink().GetParquet()}
	// Encode in the background only if no other batch of the stage needs the cores.
	if job.GetStage().GetCut().GetRule() == workpb.CutRule_CUT_RULE_ONE {
		options.Threads = min(max(int(lease.GetSlots()), 1), format.MaxThreads)
	}
	return piecesWriter{rowgroups.NewWriter(to, options), to}
}

// Finish writes the last pieces, and returns the complete output.
func (w piecesWriter) Finish() (*workpb.Output, error) {
	if err := w.Close(); err != nil {
		w.to.Abandon()
		return nil, err
	}
	return w.to.Finish()
}

// Abandon discards the output.
func (w piecesWriter) Abandon() {
	w.Writer.Abandon()
	w.to.Abandon()
}

// tap counts the records that pass through an output.
type tap struct {
	processor.Output
	records atomic.Int64
	midLine bool
}

// Write passes text on, and counts its lines.
func (t *tap) Write(p []byte) (int, error) {
	if len(p) > 0 {
		t.records.Add(int64(bytes.Count(p, []byte{'\n'})))
		t.midLine = p[len(p)-1] != '\n'
	}
	return t.Output.Write(p)
}

// WriteRecords passes records on, and counts them.
func (t *tap) WriteRecords(batch arrow.RecordBatch) error {
	t.records.Add(batch.NumRows())
	return t.Output.WriteRecords(batch)
}

// total returns the number of records so far, including an unterminated line.
func (t *tap) total() int64 {
	if t.midLine {
		return t.records.Load() + 1
	}
	return t.records.Load()
}

// insert adds the tap to a chain of links, so that it counts the records before they are encoded. It returns the
// new links, and the output for the last link.
func (t *tap) insert(links []chain.Link) ([]chain.Link, processor.Output) {
	last := len(links) - 1
	if !links[last].Encodes {
		return links, t
	}
	links = slices.Clone(links)
	if last == 0 {
		links[0].Step = loneEncoder{links[0].Step, t}
	} else {
		links[last-1].Step = tapped{links[last-1].Step, t}
	}
	return links, t.Output
}

// loneEncoder is an encoder that is its stage's only step.
type loneEncoder tapped

// Run runs the encoder, and counts the rows of its input. Counting the output's lines would be wrong for a format
// such as Parquet.
func (s loneEncoder) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	if in.Format != pb.Format_FORMAT_ARROW {
		return tapped(s).Run(ctx, a, in, out)
	}
	in.Parts = slices.Clone(in.Parts)
	for i, part := range in.Parts {
		in.Parts[i].Records = func(ctx context.Context) processor.Records { return s.tap.counted(part.Records(ctx)) }
	}
	return s.Step.Run(ctx, a, in, out)
}

func (t *tap) counted(records processor.Records) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		for batch, err := range records {
			if err == nil {
				t.records.Add(batch.NumRows())
			}
			if !yield(batch, err) {
				return
			}
		}
	}
}

// tapped wraps a step, so that a tap counts the records that the step passes to the next step.
type tapped struct {
	processor.Step
	tap *tap
}

// Run runs the step with its output counted.
func (s tapped) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	s.tap.Output = out
	return s.Step.Run(ctx, a, in, s.tap)
}
