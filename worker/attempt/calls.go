package attempt

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file runs the batches of a stage that calls the user's code once for each record. Calls can be slow and have
// side effects, so such a batch keeps the results that it has instead of failing as a whole. It can end before the end
// of its range in two ways:
//
//   - It stops early, for example at a record whose call has failed. The outcome's EarlyStop gives the position.
//   - It returns records: while still running, it gives the rest of its range back to the coordinator.
//
// In both cases, the reader has usually read beyond the last record that belongs to the batch. The step that makes the
// calls therefore counts the records in place of the reader, and unreadable records are held back until
// recordEarlyStopAndInputCounts knows which of them come before the end. The steps identify a record by a
// processor.RecordPosition, which locateRecord translates into a position in the batch's range.

// perRecordCallBatch is the state of a batch that calls the user's code for each record.
type perRecordCallBatch struct {
	*batchRun
	sourceReader      *source.Reader
	earlyStopPosition source.RecordLocation // the record before which the batch has stopped

	mu                sync.Mutex
	unreadableRecords []*processor.BadRecord
	lastKeptRecord    *locatedRecord // set if the batch has given up the rest of its range
	stepsEnded        bool           // the steps have returned, or were abandoned
}

// locatedRecord is the last record that a batch keeps when it gives up the rest of its range.
type locatedRecord struct {
	processor.RecordPosition
	source.RecordLocation
}

// runStepsAndTrackCalls runs the steps. It adds their timing to the outcome, and the position at which the batch has
// stopped, if any.
func (c *perRecordCallBatch) runStepsAndTrackCalls(
	ctx context.Context, instantFailures *processor.InstantFailures, links []chain.PreparedStep, in processor.Input, out processor.Output,
) error {
	startedAt := time.Now()
	limits := jobspec.LimitsByStep(c.stepAttempt.StepLimits)
	rules := c.buildRetryAndStopRules(ctx, limits, instantFailures)
	calls := processor.NewCallTracker(rules)
	c.progress.callTracker.Store(calls)
	c.stepAttempt.Calls = calls.ForDownstreamSteps()
	if rules.MayEndEarly {
		if in.MayEndSoon {
			links = c.withCachedConversion(links)
		}
		links = c.allowStepsToStopEarly(links, int(c.job.GetStage().GetCalls().GetStep()), calls)
	}

	err := c.runSteps(ctx, c.withPerStepTimeoutAndRetries(links, limits), in, out)
	c.disableRecordReturn()

	// Retries are reported even if the batch has failed.
	report := calls.Report()
	c.outcome.NotableCalls = calls.NotableItems()
	c.outcome.CallRetries = report.RetryCount
	c.outcome.RecoveredRecords = report.RecoveredRecords
	leaseIsRetry := c.lease.GetIsLastCall() || rules.ResumeAtRetry > 0
	if leaseIsRetry {
		c.outcome.CallRetries++
	}
	if err != nil {
		return err
	}

	if report.RetryTime > 0 {
		c.outcome.RetryTime = durationpb.New(report.RetryTime)
		c.outcome.RetriedError = protocol.Truncate(report.LastCallError, protocol.MaxProgressTextBytes)
	}
	if report.StartupTime > 0 {
		c.outcome.LoadTime = durationpb.New(report.StartupTime)
	}
	// Report the time before the first call, because the coordinator uses it to size batches.
	if !report.FirstRecordAt.IsZero() && rules.BatchTimeBudget > 0 {
		c.outcome.SeekTime = durationpb.New(report.FirstRecordAt.Sub(startedAt) - report.StartupBeforeFirstRecord)
	}

	c.recordsCalledAgainCount = report.RepeatedRecords
	usedUpRetries := report.Failure != nil && report.PostponedRetry == nil && rules.MaxRetries > 0
	if usedUpRetries {
		// Leave out the failed record. It is counted as repeated later, when it is dead-lettered.
		c.recordsCalledAgainCount = max(c.recordsCalledAgainCount-1, 0)
	}

	if !rules.MayEndEarly {
		return nil
	}
	return c.recordEarlyStopAndInputCounts(report, in)
}

// buildRetryAndStopRules returns the rules for retrying calls and for ending early, as the plan and the lease specify
// them.
func (c *perRecordCallBatch) buildRetryAndStopRules(
	ctx context.Context, limits jobspec.LimitsByStep, instantFailures *processor.InstantFailures,
) processor.CallPolicy {
	planned := c.job.GetStage().GetCalls()
	rules := processor.CallPolicy{
		CallTimeout:        limits.ForFirstCallingStep(c.job.GetStage()).GetTimeout().AsDuration(),
		MaxRetries:         int(planned.GetRetries()),
		ResumeAtRetry:      int(c.lease.GetFirstRetryNumber()),
		MayPostponeRetries: c.lease.GetMayPostponeRetry(),
		HasSuccessfulCall:  c.lease.GetHasSuccessfulCall(),
		InstantFailures:    instantFailures,
		BatchTimeBudget:    c.lease.GetTimeLimitForNewCalls().AsDuration(),
		MayEndEarly:        planned.GetMayStop() && c.sourceReader.CanLocateRecords(c.lease.GetSplits()),
		CanSplitBefore:     func(mark processor.RecordPosition) bool { return c.trySetEarlyStopPosition(ctx, mark) },
	}

	if c.lease.GetMayReturnRecords() {
		rules.ReleaseRecordsAfter = func(last processor.RecordPosition) bool { return c.tryReturnRecordsAfter(ctx, last) }
	}
	if c.lease.GetIsLastCall() {
		rules.MaxRetries = 0
		rules.IsRetryOnOtherHost = true
	}
	return rules
}

// trySetEarlyStopPosition finds the position of the record at mark, and stores it in c.earlyStopPosition. It reports
// whether the record has a position of its own. It ignores read errors, because the batch's own reader reports them.
func (c *perRecordCallBatch) trySetEarlyStopPosition(ctx context.Context, mark processor.RecordPosition) bool {
	var err error
	c.earlyStopPosition, err = c.locateRecord(ctx, mark)
	return err == nil
}

func (c *perRecordCallBatch) locateRecord(ctx context.Context, mark processor.RecordPosition) (source.RecordLocation, error) {
	if splits := c.lease.GetSplits(); len(splits) > 0 {
		return c.sourceReader.LocateRecord(ctx, splits, mark)
	}
	return source.RecordLocation{From: mark.Index, To: mark.Index + 1}, nil
}

// tryReturnRecordsAfter gives the part of the batch's range after a record back to the coordinator. It reports whether
// it has given back any positions.
func (c *perRecordCallBatch) tryReturnRecordsAfter(ctx context.Context, last processor.RecordPosition) bool {
	at, err := c.locateRecord(ctx, last)
	from := c.lease.GetRange().GetFrom() + at.To

	c.mu.Lock()
	defer c.mu.Unlock()
	if err != nil || c.stepsEnded || from >= c.lease.GetRange().GetTo() {
		return false
	}

	c.lastKeptRecord = &locatedRecord{RecordPosition: last, RecordLocation: at}
	c.outcome.ReturnedFrom = from
	c.progress.returnedFromPosition.Store(from)
	if c.progress.RequestImmediateReport != nil {
		c.progress.RequestImmediateReport()
	}
	return true
}

// disableRecordReturn makes later calls of tryReturnRecordsAfter fail. Otherwise an abandoned step could still change
// the outcome.
func (c *perRecordCallBatch) disableRecordReturn() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stepsEnded = true
}

// allowStepsToStopEarly returns a copy of links that lets the batch stop early. The step at callerIndex makes the calls
// and decides where to stop, so it takes over the counting of records from the steps before it.
func (c *perRecordCallBatch) allowStepsToStopEarly(
	links []chain.PreparedStep, callerIndex int, calls *processor.CallTracker,
) []chain.PreparedStep {
	links = slices.Clone(links)
	for i := range links[:callerIndex] {
		links[i].StopsWhenUnneeded = true
		links[i].Step = attemptOverrideStep{Step: links[i].Step, overrideAttempt: func(a *processor.Attempt) {
			a.ReportRead = func(int64, int64) {}
			a.SkipBadRecord = c.deferUnreadableRecord
			a.SkipUncountedOverride = c.deferUnreadableRecord
		}}
	}

	links[callerIndex].Step = attemptOverrideStep{Step: links[callerIndex].Step, overrideAttempt: func(a *processor.Attempt) {
		a.ReportRead = c.stepAttempt.ReportRead
		a.SkipUncountedOverride = c.deferUnreadableRecord
		a.Calls = calls
	}}
	return links
}

// attemptOverrideStep is a step that runs with a modified copy of the attempt.
type attemptOverrideStep struct {
	processor.Step
	overrideAttempt func(*processor.Attempt)
}

// Run runs the step with a modified copy of the attempt.
func (s attemptOverrideStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	own := *a
	s.overrideAttempt(&own)
	return s.Step.Run(ctx, &own, in, out)
}

// deferUnreadableRecord saves a record that could not be read, until it is known whether it belongs to the batch.
func (c *perRecordCallBatch) deferUnreadableRecord(bad *processor.BadRecord) error {
	own := *bad
	own.Record = slices.Clone(bad.Record)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.unreadableRecords = append(c.unreadableRecords, &own)
	return nil
}

// recordEarlyStopAndInputCounts adds the early stop, if any, to the outcome, and counts the batch's input bytes and
// unreadable records. If the batch has stopped early or returned records, it counts only up to that point.
func (c *perRecordCallBatch) recordEarlyStopAndInputCounts(report processor.CallReport, in processor.Input) error {
	splits := c.lease.GetSplits()
	var bytes int64
	for _, part := range in.Parts {
		bytes += part.EstimatedBytes
	}

	if kept := c.lastKeptRecord; kept != nil {
		bytes = kept.BytesToEnd
		if len(splits) > 0 {
			c.dropUnreadableRecordsFrom(kept.RecordPosition, splits[kept.SplitIndex+1:])
		}
	}

	if report.FirstUnfinished != nil {
		at := c.earlyStopPosition
		bytes = at.BytesToStart
		if len(splits) > 0 {
			c.dropUnreadableRecordsFrom(*report.FirstUnfinished, splits[at.SplitIndex+1:])
		}

		start := c.lease.GetRange().GetFrom()
		c.outcome.EarlyStop = &workpb.EarlyStop{Position: start + at.From, PostponedRetry: report.PostponedRetry}
		if report.Failure != nil {
			c.outcome.EarlyStop.Failure = report.Failure.Detail
			c.outcome.EarlyStop.FailedTo = start + at.To
			c.outcome.EarlyStop.FailedCall = report.FirstUnfinishedItem
		}
	}

	c.progress.bytesRead.Store(bytes)
	for _, bad := range c.unreadableRecords {
		if err := c.stepAttempt.CountAndSkipBadRecord(bad); err != nil {
			return err
		}
	}
	return nil
}

// dropUnreadableRecordsFrom drops the unreadable records at or after a mark, except those whose offset is unknown.
// laterSplits are the splits that follow the split with the mark.
func (c *perRecordCallBatch) dropUnreadableRecordsFrom(mark processor.RecordPosition, laterSplits []*workpb.Split) {
	laterFiles := map[string]bool{}
	for _, s := range laterSplits {
		laterFiles[s.GetSource().Place()] = true
	}

	c.unreadableRecords = slices.DeleteFunc(c.unreadableRecords, func(bad *processor.BadRecord) bool {
		isLaterInSameFile := bad.File == mark.File && bad.Offset >= mark.Offset
		return bad.Offset >= 0 && (laterFiles[bad.File] || isLaterInSameFile)
	})
}

// hasStoppedAtFirstRecord reports whether the batch has stopped at its first record, because that record has failed.
// Such a batch has no output.
func (b *batchRun) hasStoppedAtFirstRecord() bool {
	stop := b.outcome.GetEarlyStop()
	return stop != nil && stop.GetPosition() == b.lease.GetRange().GetFrom()
}
