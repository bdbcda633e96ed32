package stream

import (
	"context"
	"sync/atomic"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/sink"
)

// The steps after a stream's state can't be split like a bundle, because their input has already changed the state, and
// their output must be committed with that change. How many rows share a commit depends on how fast the records arrive,
// which must not decide whether the stream fails. So their output spills to disk, and its limit, which only has to stop
// endless output, grows with each row that they read.

const (
	// maxUnspilledOutputBytes is how much output of the steps after the state collects in memory before it is spilled.
	maxUnspilledOutputBytes = 32 << 20
	// outputBytesPerRow is how much each input row adds to the limit of the steps after the state.
	outputBytesPerRow = 1 << 20

	postStateStepsName = "the steps after GROUP BY, DISTINCT or --state-by"
)

// runChainOnDriver is like runChain, for steps after the stream's state.
func (d *driver) runChainOnDriver(
	ctx context.Context, a *processor.Attempt, steps []chain.PreparedStep, batches processor.Records, to *sink.EpochResults,
) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	out := &spillingOutput{results: to, folder: d.localExecutor.tempDir, cancelRun: cancel}
	defer out.unspilled.Release()
	out.maxBytes.Store(d.maxSpilledOutputBytes())
	a = new(*a)
	a.ReportSpilledOutput = func(bytes int64) { _ = out.checkSize(bytes) } // a failure cancels the run

	err := d.runChain(ctx, a, steps, out.raiseLimitPerRow(batches), out)
	if failure := out.failure.Load(); failure != nil {
		return failure // a step may have reported it as something else, such as a bad row
	}
	to.MoveFrom(&out.unspilled)
	return err
}

// spillingOutput adds the output of one run of steps to results. Only one step writes to it at a time.
type spillingOutput struct {
	results                    *sink.EpochResults
	unspilled                  sink.EpochResults
	folder                     string
	cancelRun                  context.CancelCauseFunc
	totalBytes, unspilledBytes int64
	maxBytes                   atomic.Int64
	failure                    atomic.Pointer[processor.Failure] // set once the output is too large, or can't be spilled
}

// raiseLimitPerRow returns the same batches, and raises the limit as the steps read them.
func (o *spillingOutput) raiseLimitPerRow(batches processor.Records) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		for batch, err := range batches {
			if err == nil {
				o.maxBytes.Add(batch.NumRows() * outputBytesPerRow)
			}
			if !yield(batch, err) {
				return
			}
		}
	}
}

// checkSize cancels the run if output of the given size exceeds the limit.
func (o *spillingOutput) checkSize(bytes int64) error {
	if bytes <= o.maxBytes.Load() {
		return nil
	}
	return o.failRun(oversizedOutputFailure(postStateStepsName, bytes, "write less for each row"))
}

func (o *spillingOutput) failRun(failure *processor.Failure) error {
	o.failure.CompareAndSwap(nil, failure)
	o.cancelRun(failure)
	return failure
}

// reserve makes room in memory for more output.
func (o *spillingOutput) reserve(bytes int64) error {
	o.totalBytes += bytes
	if err := o.checkSize(o.totalBytes); err != nil {
		return err
	}
	o.unspilledBytes += bytes
	if o.unspilledBytes <= maxUnspilledOutputBytes {
		return nil
	}
	o.unspilledBytes = bytes
	if err := o.results.SpillFrom(&o.unspilled, o.folder); err != nil {
		return o.failRun(oversizedOutputFailure(postStateStepsName, o.totalBytes, "free space in the temporary folder ("+err.Error()+")"))
	}
	return nil
}

func (o *spillingOutput) Write(text []byte) (int, error) {
	if err := o.reserve(int64(len(text))); err != nil {
		return 0, err
	}
	return o.unspilled.Write(text)
}

func (o *spillingOutput) WriteRecords(batch arrow.RecordBatch) error {
	if err := o.reserve(batchOverheadBytes + sink.BatchSizeBytes(batch)); err != nil {
		return err
	}
	return o.unspilled.WriteRecords(batch)
}
