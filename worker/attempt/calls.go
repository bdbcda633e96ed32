package attempt

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// callBatchRun runs a batch of a stage that calls the user's code for each record. Such a batch may stop before any of
// its records, while the reader has already read further. So the step that makes the calls counts the records, and
// the reader doesn't. If the reader finds bad records, they are held back until it is known whether they come
// before the stop.
type callBatchRun struct {
	*batchRun
	sourceReader *source.Reader
	stopPosition source.Located // the record before which the batch has stopped

	mu                sync.Mutex
	unreadableRecords []*processor.BadRecord
	lastKeptRecord    *locatedRecord // set if the batch has given up the rest of its range
	stepsEnded        bool           // the steps have returned, or were abandoned
}

// locatedRecord is the last record that a batch keeps when it gives up the rest of its range.
type locatedRecord struct {
	processor.Mark
	source.Located
}

// runCallSteps runs the steps. It adds their timing to the outcome, and the position at which the batch has stopped, if
// any.
func (c *callBatchRun) runCallSteps(ctx context.Context, instantFailureStreak *atomic.Int64, links []chain.Link, in processor.Input, out processor.Output) error {
	started := time.Now()
	planned := c.job.GetStage().GetCalls()
	rules := processor.CallRules{
		Retries: int(planned.GetRetries()), For: c.lease.GetCallStartWindow().AsDuration(), Futile: instantFailureStreak,
		MayStop:    planned.GetMayStop() && c.sourceReader.MayLocate(c.lease.GetSplits()),
		Locate:     func(mark processor.Mark) bool { return c.trySetStopPosition(ctx, mark) },
		FirstRetry: int(c.lease.GetFirstRetryNumber()), MayPostpone: c.lease.GetMayPostponeRetry(),
		HasSuccessfulCall: c.lease.GetHasSuccessfulCall(),
	}
	if c.lease.GetMayReturnRecords() {
		rules.ReturnRecords = func(last processor.Mark) bool { return c.tryReturnRecordsAfter(ctx, last) }
	}
	if c.lease.GetIsLastCall() {
		rules.Retries = 0
		rules.IsExtraAttempt = true
	}
	limits := jobspec.AllLimits(c.job.GetSpec())
	rules.Timeout = limits.OfCalls(c.job.GetStage()).GetTimeout().AsDuration()
	calls := processor.NewCalls(rules)
	c.progress.callTracker.Store(calls)
	c.stepAttempt.Calls = calls.Later()
	if rules.MayStop {
		links = c.makeChainStoppable(links, int(planned.GetStep()), calls)
	}
	err := c.runSteps(ctx, c.withPerStepCallRules(links, limits), in, out)
	c.disableRecordReturn()
	report := calls.Report()
	c.outcome.NotableCalls = calls.Items()
	c.outcome.CallRetries = report.Retries
	c.outcome.RecoveredRecords = report.Recovered
	if c.lease.GetIsLastCall() || rules.FirstRetry > 0 {
		c.outcome.CallRetries++
	}
	if err != nil {
		return err
	}
	if report.RetryTime > 0 {
		c.outcome.RetryTime = durationpb.New(report.RetryTime)
		c.outcome.RetriedError = protocol.Clip(report.RetriedError, protocol.MaxProgressBytes)
	}
	if report.Loading > 0 {
		c.outcome.LoadTime = durationpb.New(report.Loading)
	}
	// Report the time before the first call, because the coordinator uses it to size batches.
	if !report.Began.IsZero() && rules.For > 0 {
		c.outcome.SeekTime = durationpb.New(report.Began.Sub(started) - report.LoadingFirst)
	}
	c.repeatedRecordCount = report.Repeated
	if report.Failure != nil && report.Postponed == nil && rules.Retries > 0 {
		// Leave out the failed record. It is counted as repeated later, when it is dead-lettered.
		c.repeatedRecordCount = max(c.repeatedRecordCount-1, 0)
	}
	if !rules.MayStop {
		return nil
	}
	return c.finalizeStopAndCounts(report, in)
}

// trySetStopPosition finds the position of the record at mark, and stores it in c.stopAt. It reports whether the record has a
// position of its own. It ignores read errors, because the batch's own reader reports them.
func (c *callBatchRun) trySetStopPosition(ctx context.Context, mark processor.Mark) bool {
	var err error
	c.stopPosition, err = c.locateRecord(ctx, mark)
	return err == nil
}

func (c *callBatchRun) locateRecord(ctx context.Context, mark processor.Mark) (source.Located, error) {
	if splits := c.lease.GetSplits(); len(splits) > 0 {
		return c.sourceReader.Locate(ctx, splits, mark)
	}
	return source.Located{From: mark.Index, To: mark.Index + 1}, nil
}

// tryReturnRecordsAfter gives the part of the batch's range after a record back to the coordinator. It reports whether it has
// given back any positions.
func (c *callBatchRun) tryReturnRecordsAfter(ctx context.Context, last processor.Mark) bool {
	at, err := c.locateRecord(ctx, last)
	from := c.lease.GetRange().GetFrom() + at.To
	c.mu.Lock()
	defer c.mu.Unlock()
	if err != nil || c.stepsEnded || from >= c.lease.GetRange().GetTo() {
		return false
	}
	c.lastKeptRecord = &locatedRecord{last, at}
	c.outcome.ReturnedFrom = from
	c.progress.returnedFromPosition.Store(from)
	if c.progress.OnUrgentProgress != nil {
		c.progress.OnUrgentProgress()
	}
	return true
}

// disableRecordReturn makes later calls of tryReturnRecordsAfter fail. Otherwise an abandoned step could still change the outcome.
func (c *callBatchRun) disableRecordReturn() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stepsEnded = true
}

// makeChainStoppable returns a copy of links that lets the batch stop early. The parameter caller is the index of the step
// that makes the calls and decides where to stop.
func (c *callBatchRun) makeChainStoppable(links []chain.Link, callerIndex int, calls *processor.Calls) []chain.Link {
	links = slices.Clone(links)
	for i := range links[:callerIndex] {
		links[i].Stops = true
		links[i].Step = attemptOverrideStep{links[i].Step, func(a *processor.Attempt) {
			a.Read = func(int64, int64) {}
			a.Skip = c.deferUnreadableRecord
			a.Unread = c.deferUnreadableRecord
		}}
	}
	links[callerIndex].Step = attemptOverrideStep{links[callerIndex].Step, func(a *processor.Attempt) {
		a.Read = c.stepAttempt.Read
		a.Unread = c.deferUnreadableRecord
		a.Calls = calls
	}}
	return links
}

// attemptOverrideStep is a step that runs with a modified copy of the attempt.
type attemptOverrideStep struct {
	processor.Step
	overrideAttempt func(*processor.Attempt)
}

// Run runs the step with an adapted copy of the attempt.
func (s attemptOverrideStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	own := *a
	s.overrideAttempt(&own)
	return s.Step.Run(ctx, &own, in, out)
}

// deferUnreadableRecord saves a record that could not be read. The method settle later counts the record, if it belongs to the
// batch.
func (c *callBatchRun) deferUnreadableRecord(bad *processor.BadRecord) error {
	own := *bad
	own.Record = slices.Clone(bad.Record)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.unreadableRecords = append(c.unreadableRecords, &own)
	return nil
}

// finalizeStopAndCounts counts the batch's input bytes and unreadable records. If the batch has stopped early or given up the
// rest of its range, settle counts only up to that point.
func (c *callBatchRun) finalizeStopAndCounts(report processor.CallReport, in processor.Input) error {
	var bytes int64
	for _, part := range in.Parts {
		bytes += part.Bytes
	}
	if splits := c.lease.GetSplits(); c.lastKeptRecord != nil {
		bytes = c.lastKeptRecord.BytesTo
		if len(splits) > 0 {
			c.dropUnreadableFrom(c.lastKeptRecord.Mark, splits[c.lastKeptRecord.Split+1:])
		}
	}
	if mark := report.Stop; mark != nil {
		at := c.stopPosition
		if splits := c.lease.GetSplits(); len(splits) > 0 {
			c.dropUnreadableFrom(*mark, splits[at.Split+1:])
		}
		start := c.lease.GetRange().GetFrom()
		bytes = at.BytesBefore
		c.outcome.EarlyStop = &workpb.EarlyStop{Position: start + at.From, PostponedRetry: report.Postponed}
		if report.Failure != nil {
			c.outcome.EarlyStop.Failure = report.Failure.Detail
			c.outcome.EarlyStop.FailedTo = start + at.To
			c.outcome.EarlyStop.FailedCall = report.StopItem
		}
	}
	c.progress.bytesRead.Store(bytes)
	for _, bad := range c.unreadableRecords {
		if err := c.stepAttempt.SkipUnread(bad); err != nil {
			return err
		}
	}
	return nil
}

// dropUnreadableFrom drops the unreadable records at or after a mark. The parameter later lists the batch's splits that
// follow the split with the mark.
func (c *callBatchRun) dropUnreadableFrom(mark processor.Mark, laterSplits []*workpb.Split) {
	laterFiles := map[string]bool{}
	for _, s := range laterSplits {
		laterFiles[s.GetSource().Place()] = true
	}
	c.unreadableRecords = slices.DeleteFunc(c.unreadableRecords, func(bad *processor.BadRecord) bool {
		return bad.Offset >= 0 && (laterFiles[bad.File] || bad.File == mark.File && bad.Offset >= mark.Offset)
	})
}

// hasStoppedAtFirstRecord reports whether the batch has stopped at its first record, because that record has failed. Such a
// batch has no output.
func (b *batchRun) hasStoppedAtFirstRecord() bool {
	stop := b.outcome.GetEarlyStop()
	return stop != nil && stop.GetPosition() == b.lease.GetRange().GetFrom()
}
