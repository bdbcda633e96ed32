package attempt

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Each failed call ends its batch, so a stage with many failures has many short batches that begin in the middle of a
// file. This file decides when a batch reads its input through the worker's source.DecodedCache, which makes that cheap.
// A stage without failures never uses the cache, because its long batches would gain nothing from the extra copy.

// failureHistory records how recently a stage's calls have failed on this worker. It is safe for concurrent use.
type failureHistory struct {
	hasFailed           atomic.Bool
	recordsSinceFailure atomic.Int64
}

// recordLease takes note of a lease that retries a failed record, which may have failed on another worker.
func (h *failureHistory) recordLease(lease *workpb.Lease, job *workpb.JobContext) {
	retriesCall := lease.GetIsLastCall() || lease.GetFirstRetryNumber() > 0
	mayRetryDeadLetters := job.GetRetryNumber() > 0 && !h.hasFailed.Load()
	if job.GetStage().GetCalls().GetMayStop() && (retriesCall || mayRetryDeadLetters) {
		h.recordFailure()
	}
}

// recordBatch takes note of a batch that has finished the given number of records.
func (h *failureHistory) recordBatch(records int64, stop *workpb.EarlyStop) {
	h.recordsSinceFailure.Add(records)
	if stop.GetFailure() != nil {
		h.recordFailure()
	}
}

func (h *failureHistory) recordFailure() {
	h.recordsSinceFailure.Store(0)
	h.hasFailed.Store(true)
}

// areFailuresFrequent reports whether the next failure is likely to come within one window of cached rows.
func (h *failureHistory) areFailuresFrequent() bool {
	return h.hasFailed.Load() && h.recordsSinceFailure.Load() < source.MaxRowWindowRows
}

// withCachedConversion returns a copy of links in which the first step's results are cached, if that step only converts
// the rows of a file for the calls. For Parquet it is a query, which takes many milliseconds to reach its first row.
func (c *perRecordCallBatch) withCachedConversion(links []chain.PreparedStep) []chain.PreparedStep {
	splits := c.lease.GetSplits()
	convertsToRecords := c.job.GetStage().GetCalls().GetStep() > 0 && links[0].OutputFormat == pb.Format_FORMAT_ARROW
	if !convertsToRecords || len(splits) == 0 || !c.sourceReader.CanCacheRows(splits[0]) {
		return links
	}
	links = slices.Clone(links)
	links[0].Step = cachedConversionStep{Step: links[0].Step, sourceReader: c.sourceReader, firstSplit: splits[0]}
	return links
}

// cachedConversionStep wraps a step that outputs one record for each row of its input.
type cachedConversionStep struct {
	processor.Step
	sourceReader *source.Reader
	firstSplit   *workpb.Split
}

// Run writes the batch's first records from the cache, and runs the step for the others.
func (s cachedConversionStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	decode := func(ctx context.Context, part processor.Part, emit func(arrow.RecordBatch) error) error {
		// The part may extend beyond the batch, so nothing about its rows must reach the batch's outcome.
		var hasNote atomic.Bool
		own := *a
		own.EmitNote = func(*pb.Note) { hasNote.Store(true) }
		own.SetProgressSource = nil
		own.SkipBadRecord = func(*processor.BadRecord) error { return errNotCacheable }
		own.SkipUncountedOverride = own.SkipBadRecord

		window := in
		window.Parts = []processor.Part{part}
		err := s.Step.Run(ctx, &own, window, recordOutputFunc(emit))
		if hasNote.Load() {
			return errNotCacheable
		}
		return err
	}
	rest, err := s.sourceReader.ReadCachedRows(ctx, s.firstSplit, source.RowDecoder{Name: "step", Decode: decode}, out.WriteRecords)
	if err != nil {
		return err
	}

	in.Parts = in.Parts[1:]
	if rest != nil {
		in.Parts = append(s.sourceReader.Parts([]*workpb.Split{rest}), in.Parts...)
	}
	if len(in.Parts) == 0 {
		return nil
	}
	return s.Step.Run(ctx, a, in, out)
}

var errNotCacheable = errors.New("the step has produced something besides records")

// recordOutputFunc is a processor.Output that accepts only records.
type recordOutputFunc func(arrow.RecordBatch) error

// WriteRecords calls the function.
func (f recordOutputFunc) WriteRecords(batch arrow.RecordBatch) error { return f(batch) }

// Write fails.
func (recordOutputFunc) Write([]byte) (int, error) { return 0, errNotCacheable }
