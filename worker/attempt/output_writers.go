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

// outputWriter is the output of a stage's last step.
type outputWriter interface {
	processor.Output
	Finish() (*workpb.Output, error)
	Abandon()
}

// earlyFinishWriter is a writer that lets a step finish the output before the step returns.
type earlyFinishWriter struct {
	outputWriter
	deleteOutput   func(*workpb.Output)
	finishedOutput *workpb.Output // the output, if the step has finished it
}

func (w *earlyFinishWriter) finishEarly() (err error) {
	w.finishedOutput, err = w.outputWriter.Finish()
	return err
}

// Finish returns the complete output.
func (w *earlyFinishWriter) Finish() (*workpb.Output, error) {
	if w.finishedOutput != nil {
		return w.finishedOutput, nil
	}
	return w.outputWriter.Finish()
}

// Abandon discards the output, even if the step has already finished it.
func (w *earlyFinishWriter) Abandon() {
	w.outputWriter.Abandon()
	w.deleteOutput(w.finishedOutput)
}

// rowGroupWriter is a writer that converts records to the pieces of a Parquet file.
type rowGroupWriter struct {
	*rowgroups.Writer
	destination outputWriter
}

func newRowGroupWriter(to outputWriter, lease *workpb.Lease, job *workpb.JobContext) outputWriter {
	options := format.EncoderOptions{Parquet: job.GetSpec().GetSink().GetParquet()}
	// Encode in the background only if no other batch of the stage needs the cores.
	if job.GetStage().GetCut().GetRule() == workpb.CutRule_CUT_RULE_ONE {
		options.Threads = min(max(int(lease.GetSlots()), 1), format.MaxThreads)
	}
	return rowGroupWriter{rowgroups.NewWriter(to, options), to}
}

// Finish writes the last pieces, and returns the complete output.
func (w rowGroupWriter) Finish() (*workpb.Output, error) {
	if err := w.Close(); err != nil {
		w.destination.Abandon()
		return nil, err
	}
	return w.destination.Finish()
}

// Abandon discards the output.
func (w rowGroupWriter) Abandon() {
	w.Writer.Abandon()
	w.destination.Abandon()
}

// recordCounter counts the records that pass through an output.
type recordCounter struct {
	processor.Output
	recordCount    atomic.Int64
	hasPartialLine bool
}

// Write passes text on, and counts its lines.
func (c *recordCounter) Write(p []byte) (int, error) {
	if len(p) > 0 {
		c.recordCount.Add(int64(bytes.Count(p, []byte{'\n'})))
		c.hasPartialLine = p[len(p)-1] != '\n'
	}
	return c.Output.Write(p)
}

// WriteRecords passes records on, and counts them.
func (c *recordCounter) WriteRecords(batch arrow.RecordBatch) error {
	c.recordCount.Add(batch.NumRows())
	return c.Output.WriteRecords(batch)
}

// totalRecords returns the number of records so far, including an unterminated line.
func (c *recordCounter) totalRecords() int64 {
	if c.hasPartialLine {
		return c.recordCount.Load() + 1
	}
	return c.recordCount.Load()
}

// insertIntoChain adds the tap to a chain of links, so that it counts the records before they are encoded. It returns the
// new links, and the output for the last link.
func (c *recordCounter) insertIntoChain(links []chain.Link) ([]chain.Link, processor.Output) {
	last := len(links) - 1
	if !links[last].Encodes {
		return links, c
	}
	links = slices.Clone(links)
	if last == 0 {
		links[0].Step = inputCountingEncoder{links[0].Step, c}
	} else {
		links[last-1].Step = outputCountingStep{links[last-1].Step, c}
	}
	return links, c.Output
}

// inputCountingEncoder is an encoder that is its stage's only step.
type inputCountingEncoder outputCountingStep

// Run runs the encoder, and counts the rows of its input. Counting the output's lines would be wrong for a format
// such as Parquet.
func (s inputCountingEncoder) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	if in.Format != pb.Format_FORMAT_ARROW {
		return outputCountingStep(s).Run(ctx, a, in, out)
	}
	in.Parts = slices.Clone(in.Parts)
	for i, part := range in.Parts {
		in.Parts[i].Records = func(ctx context.Context) processor.Records { return s.counter.countRecords(part.Records(ctx)) }
	}
	return s.Step.Run(ctx, a, in, out)
}

func (c *recordCounter) countRecords(records processor.Records) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		for batch, err := range records {
			if err == nil {
				c.recordCount.Add(batch.NumRows())
			}
			if !yield(batch, err) {
				return
			}
		}
	}
}

// outputCountingStep wraps a step, so that a tap counts the records that the step passes to the next step.
type outputCountingStep struct {
	processor.Step
	counter *recordCounter
}

// Run runs the step with its output counted.
func (s outputCountingStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	s.counter.Output = out
	return s.Step.Run(ctx, a, in, s.counter)
}
