package python

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processor/keystate"
)

// callSession is one batch's conversation with a Python process. It makes the batch's calls by the rules of
// processor.CallTracker, with one request open at a time. While it waits for an answer, it writes the results of the
// previous request and prepares the next block.
type callSession struct {
	*functionStep
	ctx     context.Context
	attempt *processor.Attempt
	in      processor.Input
	out     processor.Output

	process              *process        // nil if the batch has none at the moment
	needsIsolatedProcess bool            // the next request must not share its process
	declaredSchema       *declaredSchema // nil unless the stage declares its columns
	// argumentSchema is the schema of the records whose results are being written. It is nil for lines.
	argumentSchema      *arrow.Schema
	maskedColumns       []string // the input columns passed as masked numpy arrays
	notes               noteDeduplicator
	pendingResults      *resultBuffer          // results of finished calls that are not passed on yet
	merger              *resultMerger          // the output for the options `filter` and `column`; otherwise nil
	keyStates           *keystate.Table        // nil unless the function has a state for each key
	finishedRecordCount int64                  // the number of finished input records, including bad ones
	retryingItem        *processor.ItemTracker // the record whose failed call is being retried, or nil

	inputSchema *arrow.Schema // set at the end of the input; nil if the input had no record batch
}

// Run calls the function for the records of one batch.
func (f *functionStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	session := &callSession{functionStep: f, ctx: ctx, attempt: a, in: in, out: out}
	if jobspec.PassesRecordsThrough(f.options) {
		session.merger = &resultMerger{Output: withContentLoading(ctx, out), options: f.options, inputIsLines: in.Format == pb.Format_FORMAT_LINES}
		session.out = session.merger
		defer func() { releaseBatches(session.merger.queuedRecords) }()
	}
	defer session.discardPendingResults()
	defer session.releaseProcess()
	err := session.runBatch()
	if errors.As(err, new(unwritableResultError)) {
		return processor.Fatal("the result of %s can't be written: %v", session.displayName, err)
	}
	return err
}

func (s *callSession) runBatch() error {
	if s.attempt.OnlyStartsProcess {
		return s.acquireProcess()
	}
	if err := s.initDeclaredSchema(); err != nil {
		return err
	}
	if err := s.acquireProcess(); err != nil {
		return err
	}
	s.initKeyStates()
	if err := s.forEachBlock(s.processBlock); err != nil && !errors.Is(err, processor.ErrBatchEndedEarly) {
		return err
	}
	if err := s.expireKeys(); err != nil {
		return err
	}
	return s.finishResults()
}

// processBlock calls the function for all records of a block. It returns an error if the batch can't continue.
func (s *callSession) processBlock(b *recordBlock) error {
	s.attempt.Calls.RecordFirstInput()
	err := s.markRecordsFinished(b, 0)
	mayAddRecords := s.takesWholeBatch() && s.merger == nil
	if err == nil && b.len() == 0 && mayAddRecords {
		err = s.callWithNoRecords(b)
	}
	for err == nil && b.firstUnfinished < b.len() {
		switch {
		case s.finishedRecordCount > 0 && s.attempt.Calls.ShouldEndBatch() && s.attempt.Calls.TryEndBatchBefore(s.nextRecordPosition(b)):
			err = processor.ErrBatchEndedEarly
		case s.attempt.Calls.Policy().ResumeAtRetry > 0:
			err = s.runPostponedRetry(b)
		case s.options.GetBatches():
			err = s.callWithBisection(b, b.len())
		case s.sharesProcess, s.attempt.WaitForRateLimit != nil, s.attempt.Calls.ShouldEndBatch():
			err = s.callPerRecord(b, b.firstUnfinished+1)
		default:
			err = s.callPerRecord(b, min(b.firstUnfinished+int(s.recordsPerRequest.Load()), b.len()))
		}
	}
	if err == nil {
		s.attempt.ReportRead(0, b.inputBytes)
	}
	return err
}

// callWithNoRecords calls a batch function with no records, because the result may still have columns or a total. There
// are two exceptions, since many models refuse an empty table. If batches are sized by time, a batch is empty only
// by chance. Then only the stage's first batch makes the call, in case all batches are empty, and it ignores a
// failure. In a stream, every empty batch makes the call, and ignores a failure too.
func (s *callSession) callWithNoRecords(b *recordBlock) (err error) {
	switch policy := s.attempt.Calls.Policy(); {
	case policy.BatchTimeBudget == 0 && !policy.IsStreamBundle:
		err = s.callWithBisection(b, 0)
	case s.attempt.StartPosition == 0, policy.IsStreamBundle:
		_, err = s.runCallRequest(b, 0, 0)
	}
	return err
}

// nextRecordPosition returns the position of the block's next record in the input.
func (s *callSession) nextRecordPosition(b *recordBlock) processor.RecordPosition {
	file, offset := b.recordPosition(b.firstUnfinished)
	return processor.RecordPosition{Index: s.finishedRecordCount, File: file, Offset: offset}
}

// markRecordsFinished counts the block's next n records as read. It also skips any bad records that lie among these records or
// directly after them.
func (s *callSession) markRecordsFinished(b *recordBlock, n int) error {
	s.attempt.Calls.RecordRepeats(int64(max(0, min(b.repeatedCallsEnd-b.firstUnfinished, n))))
	s.attempt.ReportRead(int64(n), b.inputByteCount(b.firstUnfinished, b.firstUnfinished+n))
	b.firstUnfinished += n
	s.finishedRecordCount += int64(n)
	for ; len(b.badRecords) > 0 && b.badRecords[0].nextGoodIndex <= b.firstUnfinished; b.badRecords = b.badRecords[1:] {
		if s.attempt.Calls.IsRecordReleased(s.finishedRecordCount) {
			return processor.ErrBatchEndedEarly
		}
		s.finishedRecordCount++
		if err := s.attempt.CountAndSkipBadRecord(b.badRecords[0].BadRecord); err != nil {
			return err
		}
	}
	return nil
}

// mayRepeatCalls reports whether the function may be called again for a good record. That can be necessary to isolate a
// bad record.
func (s *callSession) mayRepeatCalls() bool {
	return s.attempt.Calls != nil && (s.attempt.Calls.Policy().MaxRetries > 0 || s.attempt.MaySkipBadRecords)
}

// runPostponedRetry runs a retry that an earlier batch postponed. The record to retry is this batch's only record.
func (s *callSession) runPostponedRetry(b *recordBlock) error {
	b.repeatedCallsEnd = b.firstUnfinished + 1
	failure, err := s.runCallRequest(b, b.firstUnfinished+1, s.attempt.Calls.Policy().ResumeAtRetry)
	if failure != nil {
		return s.retryOrGiveUp(b, failure)
	}
	s.attempt.Calls.RecordRetryOutcome(0, err == nil)
	return err
}

// callPerRecord calls a per-record function for the block's next record, and possibly for further records up to index
// `end`.
func (s *callSession) callPerRecord(b *recordBlock, end int) error {
	failure, err := s.runCallRequest(b, end, 0)
	if failure == nil {
		return err
	}
	failed := b.firstUnfinished + failure.lostResultCount
	if failure.lostResultCount > 0 && !s.mayRepeatCalls() {
		return s.toStepFailure(failure, s.toBadRecord(failure, b, failed))
	}
	s.maybeLogFailedCall(failure, b, failed, failed+1)
	for b.repeatedCallsEnd = max(b.repeatedCallsEnd, failed); b.firstUnfinished < failed; {
		if err := s.callPerRecord(b, failed); err != nil {
			return err
		}
	}
	return s.retryOrGiveUp(b, failure)
}

// callWithBisection calls a batch function with the block's records from b.next up to `end`. If the call fails, it splits
// the records in half and calls the function for each half.
func (s *callSession) callWithBisection(b *recordBlock, end int) error {
	failure, err := s.runCallRequest(b, end, 0)
	if failure == nil {
		return err
	}
	s.maybeLogFailedCall(failure, b, b.firstUnfinished, end)
	n := end - b.firstUnfinished
	switch fixed := s.takesWholeBatch() && !s.attempt.IsSplittable; {
	case n == 1:
		return s.retryOrGiveUp(b, failure)
	case n == 0 || !s.mayRepeatCalls():
		return s.toStepFailure(failure, nil)
	case fixed && n == b.len():
		failure, err = s.retryCall(b, end, failure)
		if failure == nil {
			return err
		}
		if !s.attempt.MaySkipBadRecords {
			failure.outcomeClass = pb.OutcomeClass_OUTCOME_CLASS_FATAL // the retries are used up
			return s.toStepFailure(failure, nil)
		}
	}
	b.repeatedCallsEnd = b.len()
	if err := s.callWithBisection(b, b.firstUnfinished+n/2); err != nil {
		return err
	}
	return s.callWithBisection(b, end)
}

// retryOrGiveUp handles a failed call for the block's next record. It retries the call. If the call keeps failing, it
// skips the record or gives up.
func (s *callSession) retryOrGiveUp(b *recordBlock, failure *callFailure) error {
	// The process failed between two calls, and the next record was already released to another batch. Stop
	// without blaming that record.
	if s.attempt.Calls.IsRecordReleased(s.finishedRecordCount) {
		return processor.ErrBatchEndedEarly
	}
	s.retryingItem = s.attempt.Calls.TrackItem(format.BadRecordToProto(b.toBadRecord(b.firstUnfinished, ""))).RecordCall(failure.duration, failure.reason)
	defer func() { s.retryingItem = nil }()
	failure, err := s.retryCall(b, b.firstUnfinished+1, failure)
	if failure == nil {
		return err
	}
	if bad := s.toBadRecord(failure, b, b.firstUnfinished); failure.kind == failureBadRecord {
		err = s.attempt.SkipBadRecord(bad)
	} else {
		err = s.attempt.HandleFailedRecord(s.nextRecordPosition(b), bad, s.toStepFailure(failure, bad))
	}
	if s.retryingItem.MarkFailed(failure.reason, err) == nil {
		return s.markRecordsFinished(b, 1)
	}
	if b.firstUnfinished < b.repeatedCallsEnd {
		s.attempt.Calls.RecordRepeats(1)
	}
	return err
}

// retryCall repeats a failed call. It returns nil if a retry succeeded, and otherwise the last fault. If another call
// in a shared process may have caused a fault, retry tries again in a separate process rather than return that
// fault.
func (s *callSession) retryCall(b *recordBlock, end int, failure *callFailure) (_ *callFailure, err error) {
	calls := s.attempt.Calls
	priorRetries := calls.Policy().ResumeAtRetry
	retries := calls.Policy().MaxRetries
	again := priorRetries < retries || failure.overlappedOtherCalls && s.mayRepeatCalls()
	if priorRetries > 0 && !again {
		calls.RecordRetryOutcome(0, false)
	}
	for n := priorRetries + 1; again && failure.kind != failureBadRecord; n++ {
		hasSucceeded := s.lastSucceededJobID.Load() == s.attempt.JobID
		if s.mayPostponeRetry(b, failure) && calls.TryPostponeRetry(n, hasSucceeded, s.nextRecordPosition(b), s.toStepFailure(failure, s.toBadRecord(failure, b, b.firstUnfinished))) {
			return nil, s.retryingItem.MarkFailed(failure.reason, processor.ErrBatchEndedEarly)
		}
		if err := s.waitBeforeRetry(calls.StartRetryBackoff(n, hasSucceeded)); err != nil {
			return nil, err
		}
		b.repeatedCallsEnd = max(b.repeatedCallsEnd, end)
		if n >= retries && s.needsIsolatedLastRetry(failure) {
			failure, err = s.runIsolatedRequest(b, end, n)
		} else {
			failure, err = s.runCallRequest(b, end, n)
		}
		again = failure != nil && (n < retries || failure.overlappedOtherCalls)
		if !again {
			// Pass 0 as the number of records, because the method finish counts them.
			calls.RecordRetryOutcome(0, failure == nil)
		}
	}
	return failure, err
}

// needsIsolatedLastRetry reports whether the last retry after a fault needs its own process.
func (s *callSession) needsIsolatedLastRetry(f *callFailure) bool {
	return f.overlappedOtherCalls || f.kind == failureCrash && s.sharesProcess
}

// mayPostponeRetry reports whether the next retry can be left to a later batch. A later batch starts without this
// batch's state. So the retry must stay here if it needs its own process, or if the function was already called
// for later records.
func (s *callSession) mayPostponeRetry(b *recordBlock, f *callFailure) bool {
	return s.retryingItem != nil && !s.needsIsolatedLastRetry(f) && b.repeatedCallsEnd <= b.firstUnfinished+1
}

func (s *callSession) waitBeforeRetry(length time.Duration) error {
	over := time.After(length)
	if err := s.flushResults(); err != nil {
		return err
	}
	select {
	case <-over:
		return nil
	case <-s.ctx.Done():
		return context.Cause(s.ctx)
	}
}

// maybeLogFailedCall logs a failed call for the records [from, end), if it is the step's first failed call. A stream runs
// for months, so there every failed call is logged. Nothing is logged while failures are expected, as during an
// outage.
func (s *callSession) maybeLogFailedCall(f *callFailure, b *recordBlock, from, end int) {
	if s.attempt.Log == nil || f.kind == failureBadRecord || s.attempt.Calls.Policy().ExpectsFailures {
		return
	}
	// Outside a stream, don't log a call that can't be repeated, because the job then fails immediately.
	if s.attempt.Calls.Policy().IsStreamBundle || s.mayRepeatCalls() && s.lastFailureLoggedJobID.Swap(s.attempt.JobID) != s.attempt.JobID {
		where := ""
		if end-from == 1 {
			where = format.FormatPosition(b.recordPosition(from))
		}
		message := s.formatFailure(f, where)
		if s.attempt.Calls.Policy().MaxRetries > 0 {
			message += "; trying again"
		}
		s.attempt.Log(fmt.Appendf(nil, "%s\n%s", message, f.traceback))
	}
}
