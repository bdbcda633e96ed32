package stream

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/queue"
)

// Results are committed together with the position after their records, so the output of a bundle stays in memory until
// the whole bundle is finished. This file keeps that output from exhausting a worker's memory:
//
//  1. A run of the steps writes through an outputBudget, which cancels the run once its output is too large.
//  2. The driver then splits the bundle in half, and the halves run and commit on their own. The queue starts no
//     bundle while too many results wait (Queue.MaxResultBytes).
//  3. If the bundle is a single record, the stream fails before that record, unless the job sets --max-bad.
//
// output_spill.go handles the steps after a stream's state.

const (
	// outputMemoryDivisor is the part of a slot's memory, and of a worker's, that running steps may fill with output. It
	// is small because a growing buffer, its garbage, and the sink's encoded copy take several times as much.
	outputMemoryDivisor = 8
	// maxDivisibleOutputBytes limits the output of a bundle that can be split, because the driver receives many at once.
	maxDivisibleOutputBytes = queue.MaxQueuedBytes
	// maxBundleOutputBytes limits the output of any bundle, and maxDiskOutputBytes the output that a step holds on disk.
	// They stop endless output early if a worker has, or believes that it has, all the memory of a large machine.
	maxBundleOutputBytes, maxDiskOutputBytes = 256 << 20, 1 << 30
	// batchOverheadBytes is the memory of a record batch without its buffers.
	batchOverheadBytes = 512
)

// processOutputBytes is the output that all running steps of this process's streams have written.
var processOutputBytes atomic.Int64

// outputLimits says how much output a run of steps may hold.
type outputLimits struct {
	guaranteedBytes   int64 // the run may always hold this much; 0 means that the memory is unknown
	processLimitBytes int64 // it may hold more while all runs together stay within this limit
	maxSpilledBytes   int64 // what a step may hold on disk, before it passes on the output of a call

	// canSplit reports whether the run can be repeated in parts. Such a run gives way sooner, so that it doesn't take the
	// memory from a run that would have to fail.
	canSplit func() bool
	// describe returns the failure of a run whose output has exceeded a size.
	describe func(bytes int64) *processor.Failure
}

// allow reports whether a run may hold ownBytes, while all runs together hold allBytes.
func (l *outputLimits) allow(ownBytes, allBytes int64) bool {
	fits := func(processLimitBytes, maxBytes int64) bool {
		hasMemory := l.guaranteedBytes == 0 || ownBytes <= l.guaranteedBytes || allBytes <= processLimitBytes
		return hasMemory && ownBytes <= maxBytes
	}
	if fits(l.processLimitBytes/2, maxDivisibleOutputBytes) {
		return true
	}
	return fits(l.processLimitBytes, maxBundleOutputBytes) && !l.canSplit()
}

// bundleOutputLimits returns the limits for a run over a bundle. A batch whose size the user has chosen is split only
// as a last resort.
func (st *statelessSteps) bundleOutputLimits(a *processor.Attempt, b *bundle) outputLimits {
	return outputLimits{
		guaranteedBytes:   a.MemoryBytes / outputMemoryDivisor / int64(maxConcurrentBundles(st.plan, st.job)),
		processLimitBytes: st.workerMemoryBytes / outputMemoryDivisor,
		maxSpilledBytes:   st.maxSpilledOutputBytes(),
		canSplit: sync.OnceValue(func() bool {
			_, second := bisectChunks(b.chunks, st.dialect)
			policy := batchPolicyFromSpec(st.plan, st.job.GetSpec())
			return len(second) > 0 && !policy.IsExplicit()
		}),
		describe: func(bytes int64) *processor.Failure {
			first, _ := bisectChunks(b.chunks, st.dialect) // the user sees this failure only for a single record
			record := fmt.Sprintf("the record at offset %d of %s", first[0].From, first[0].DisplayName)
			return oversizedOutputFailure(record, bytes, "set --max-bad to make such records dead letters")
		},
	}
}

// maxSpilledOutputBytes exceeds the limits for memory, because a later step may discard most of a call's output.
func (st *statelessSteps) maxSpilledOutputBytes() int64 {
	return min(cmp.Or(st.workerMemoryBytes, maxDiskOutputBytes), maxDiskOutputBytes)
}

// maxQueuedResultBytes returns how much output of finished bundles may wait in the driver's queue.
func (d *driver) maxQueuedResultBytes(a *processor.Attempt) int64 {
	return max(a.MemoryBytes, d.workerMemoryBytes) / outputMemoryDivisor
}

// outputBudget counts the output of one run of steps. Only one step writes to it at a time.
type outputBudget struct {
	outputLimits
	cancelRun context.CancelCauseFunc
	usedBytes int64
	failure   atomic.Pointer[processor.Failure] // set once the output is too large
}

// begin returns the context, the attempt and the budget for a run. The caller must call end after the run.
func (l outputLimits) begin(ctx context.Context, a *processor.Attempt) (context.Context, *processor.Attempt, *outputBudget) {
	ctx, cancel := context.WithCancelCause(ctx)
	b := &outputBudget{outputLimits: l, cancelRun: cancel}
	a = new(*a)
	a.ReportSpilledOutput = func(bytes int64) {
		if bytes > l.maxSpilledBytes {
			b.failRun(bytes)
		}
	}
	return ctx, a, b
}

// end returns the run's error, or the budget's own failure, which a step may have reported as something else.
func (b *outputBudget) end(runErr error) error {
	b.shrinkTo(0)
	b.cancelRun(nil)
	if failure := b.failure.Load(); failure != nil {
		return failure
	}
	return runErr
}

func (b *outputBudget) shrinkTo(bytes int64) {
	processOutputBytes.Add(bytes - b.usedBytes)
	b.usedBytes = bytes
}

// charge counts more output, and fails the run if that is too much.
func (b *outputBudget) charge(bytes int64) error {
	b.usedBytes += bytes
	if allBytes := processOutputBytes.Add(bytes); !b.allow(b.usedBytes, allBytes) {
		b.failRun(b.usedBytes)
	}
	if failure := b.failure.Load(); failure != nil {
		return failure
	}
	return nil
}

// failRun cancels the run, because its output has grown to the given size.
func (b *outputBudget) failRun(bytes int64) {
	b.failure.CompareAndSwap(nil, b.describe(bytes))
	b.cancelRun(b.failure.Load())
}

// limit returns an output that adds to results for as long as the budget allows.
func (b *outputBudget) limit(results *sink.EpochResults) processor.Output {
	return limitedOutput{budget: b, results: results}
}

type limitedOutput struct {
	budget  *outputBudget
	results *sink.EpochResults
}

func (o limitedOutput) Write(text []byte) (int, error) {
	if err := o.budget.charge(int64(len(text))); err != nil {
		return 0, err
	}
	return o.results.Write(text)
}

func (o limitedOutput) WriteRecords(batch arrow.RecordBatch) error {
	if err := o.budget.charge(batchOverheadBytes + sink.BatchSizeBytes(batch)); err != nil {
		return err
	}
	return o.results.WriteRecords(batch)
}

// oversizedOutputFailure returns the failure of a run whose output for some input has grown to the given size.
func oversizedOutputFailure(input string, bytes int64, advice string) *processor.Failure {
	size := resources.FormatMemory(max(bytes>>20, 1) << 20) // rounded down to whole MiB
	detail := note.StreamOutputTooLarge.New("input", input, "size", size, "advice", advice)
	return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, detail)
}

// asOversizedOutput returns the failure of a run whose output was too large, or nil if err is something else.
func asOversizedOutput(err error) *processor.Failure {
	if failure, is := errors.AsType[*processor.Failure](err); is && note.StreamOutputTooLarge.Caused(failure.Detail) {
		return failure
	}
	return nil
}

// needsSmallerBundle reports whether a run has failed because its output was too large, or because a step ran out of
// memory while it computed that output, as a query does for a large unnest.
func needsSmallerBundle(err error) bool {
	failure, is := errors.AsType[*processor.Failure](err)
	return is && failure.Class == pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY || asOversizedOutput(err) != nil
}

// handleOversizedBundle splits a bundle for which needsSmallerBundle is true. A single record fails the lease instead, or
// becomes a dead letter. The run's other results are dropped, because they cover only a part of the bundle.
func (p *executorPool) handleOversizedBundle(entry *queueEntry, err error) {
	task := entry.Value
	first, second := bisectChunks(task.bundle.chunks, p.dialect)
	// If a step has run out of memory, the ledger retries the lease with all of a worker's memory.
	maySkip := p.skipsOversizedRecords && task.bundle.maySkipBadRecords && asOversizedOutput(err) != nil

	switch record := first[0]; {
	case len(second) > 0:
		p.queue.SplitBundle(entry, task.subtask(first), task.subtask(second))
	case maySkip:
		bad := format.NewBadRecord(record.DisplayName, record.From, bytes.TrimRight(record.Text, "\r\n"), err.Error())
		task.result = &bundleResult{badRecords: []*processor.BadRecord{bad}, recordCount: 1, inputBytes: task.inputBytes}
	default:
		task.result = &bundleResult{}
		task.err = err
		p.hasFailedBundle = true
	}
}
