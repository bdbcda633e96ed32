package attempt

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// maxProgressFraction is the highest progress that a running batch reports, as a fraction.
	maxProgressFraction = 0.99
	// readAheadBytes is how many bytes a step may have read but not yet processed. It doesn't apply to a step that
	// counts its calls.
	readAheadBytes = 1 << 20
)

// progressEstimator estimates what fraction of a batch is done.
type progressEstimator struct {
	totalRows           int64        // the number of input records, or 0 if it is unknown
	uncompressedBytes   int64        // the size of the input files that are not compressed
	compressedBytes     int64        // the size of the input files that are compressed
	compressedBytesRead atomic.Int64 // the bytes read so far from the compressed files
	readAheadBytes      int64        // the bytes that may have been read but not yet processed
	// recordsWritten counts the output records if the step is a query over the whole input. Otherwise it is nil.
	recordsWritten *atomic.Int64

	mu                  sync.Mutex
	stepFractionDone    func() float64 // the step's own estimate; see processor.Attempt.SetProgressSource
	highestFractionDone float64
}

// addProgressEstimator starts estimating a batch's progress, if the coordinator can't infer the progress from the bytes
// read. This applies to a stage's only batch, and to a batch of whole compressed files. It returns the context for the
// steps.
func (b *batchRun) addProgressEstimator(ctx context.Context, in processor.Input) context.Context {
	isWholeCompressedFile := func(p processor.Part) bool {
		return p.IsCompressed && p.IsWholeFile && b.job.GetStage().GetCalls() == nil
	}
	if !b.stepAttempt.IsOnlyBatch && !slices.ContainsFunc(in.Parts, isWholeCompressedFile) {
		return ctx
	}

	estimator := &progressEstimator{}
	stage := b.job.GetStage()
	for _, p := range in.Parts {
		estimator.totalRows += p.EstimatedRows + max(p.ToRow-p.FromRow, 0)
		if p.IsCompressed {
			estimator.compressedBytes += p.EstimatedBytes
		} else {
			estimator.uncompressedBytes += p.EstimatedBytes
		}
	}

	if stage.GetCalls() == nil {
		estimator.readAheadBytes = readAheadBytes
	}
	isQuery := func(step *workpb.Step) bool { return step.GetSql() != nil }
	if b.stepAttempt.IsOnlyBatch && slices.ContainsFunc(stage.GetSteps(), isQuery) {
		estimator.recordsWritten = &b.outputCounter.recordCount
		estimator.readAheadBytes = 0
	}

	b.stepAttempt.SetProgressSource = estimator.setStepFractionFunc
	b.progress.estimator.Store(estimator)
	return source.WithCompressedByteCounter(ctx, &estimator.compressedBytesRead)
}

func (e *progressEstimator) setStepFractionFunc(estimate func() float64) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.stepFractionDone = estimate
}

// updateFractionDone estimates what fraction of the batch is done, from the records and bytes that were read. The
// estimate never decreases. A nil estimator returns 0.
func (e *progressEstimator) updateFractionDone(records, bytes int64) float32 {
	if e == nil {
		return 0
	}
	e.mu.Lock()
	defer e.mu.Unlock()

	fraction := e.fractionRead(records, bytes)
	if e.stepFractionDone != nil {
		fraction = e.stepFractionDone()
		records = int64(fraction * float64(e.totalRows))
	}
	// Take the output into account too, because a window function or a sort does about half of its work after the
	// last read.
	if e.recordsWritten != nil {
		fractionWritten := clampedRatio(e.recordsWritten.Load(), float64(records))
		fraction *= (1 + fractionWritten) / 2
	}

	e.highestFractionDone = min(max(e.highestFractionDone, fraction), maxProgressFraction)
	return float32(e.highestFractionDone)
}

func (e *progressEstimator) fractionRead(records, bytes int64) float64 {
	if e.totalRows > 0 {
		return clampedRatio(records, float64(e.totalRows))
	}
	// Steps count decompressed bytes, so cap their count at the bytes actually read from the files.
	bytes = min(bytes, e.uncompressedBytes+e.compressedBytesRead.Load())
	return clampedRatio(bytes-e.readAheadBytes, float64(e.uncompressedBytes+e.compressedBytes))
}

// clampedRatio returns part divided by whole, clamped to the range from 0 to 1.
func clampedRatio(part int64, whole float64) float64 {
	if part <= 0 || whole <= 0 {
		return 0
	}
	return min(float64(part)/whole, 1)
}
