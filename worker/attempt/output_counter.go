package attempt

import (
	"bytes"
	"context"
	"slices"
	"sync/atomic"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
)

// A batch reports how many records it has written. Usually these can be counted as they reach the output, as rows or
// as lines of text. However, if the last step is an encoder, the output receives bytes in a format such as Parquet, so
// the records have to be counted before that step. insertIntoChain chooses the place.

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

// insertIntoChain adds the counter to a chain of steps, so that it sees the records before they are encoded. It returns
// the new chain, and the output for the last step.
func (c *recordCounter) insertIntoChain(links []chain.PreparedStep) ([]chain.PreparedStep, processor.Output) {
	last := len(links) - 1
	if !links[last].OnlyConvertsFormat {
		return links, c
	}

	links = slices.Clone(links) // other batches share the chain
	if last == 0 {
		links[0].Step = recordCountingEncoderStep{Step: links[0].Step, counter: c}
	} else {
		links[last-1].Step = outputCountingStep{Step: links[last-1].Step, counter: c}
	}
	return links, c.Output
}

// outputCountingStep wraps a step, and counts the records that the step passes to the next step.
type outputCountingStep struct {
	processor.Step
	counter *recordCounter
}

// Run runs the step with its output counted.
func (s outputCountingStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	s.counter.Output = out
	return s.Step.Run(ctx, a, in, s.counter)
}

// recordCountingEncoderStep wraps an encoder that is its stage's only step, so that no earlier step can do the
// counting.
type recordCountingEncoderStep outputCountingStep

// Run runs the encoder, and counts the rows of its input. Counting the output's lines would be wrong for a format
// such as Parquet.
func (s recordCountingEncoderStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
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
