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

// This file runs one batch: it decides which records go into each request to Python, and what happens after a call has
// failed. The ordinary path is:
//
//  1. acquireProcess (call_load.go) obtains a process that has loaded the function.
//  2. forEachBlock (call_blocks_cut.go) cuts the input into blocks of records.
//  3. processBlock sends requests until every record of a block is finished. runCallRequest (call_request.go) runs
//     each request, over the protocol that process.go describes.
//  4. flushResults (results_buffer.go) writes a request's results while Python works on the next request.
//
// A failure is first narrowed down to one record, by callPerRecord or callWithBisection. Then retryOrGiveUp repeats
// that record's call until it succeeds, is postponed to a later batch, or becomes a bad record or a dead letter.
//
// Records finish strictly in input order, and a batch has at most one request open. This is what allows a batch to end
// early (processor.ErrBatchEndedEarly), keep its results so far, and leave the remaining records to other batches.
//
// A callSession belongs to the goroutine that calls Run. Two others work for it: the block cutter hands over blocks
// through a channel, and process.readResponses fills in a callResponse and then closes its done channel. For async
// functions and threads, many sessions share one process, and each request is also written by its own goroutine.

// callSession is the state of one batch's calls to a Python function. It follows the retry policy of the attempt's
// processor.CallTracker.
type callSession struct {
	*functionStep
	ctx     context.Context
	attempt *processor.Attempt
	in      processor.Input
	out     processor.Output

	process              *process        // nil if the batch has none at the moment
	turn                 *turn           // the turn of the latest request; nil unless the function is deployed
	needsIsolatedProcess bool            // the next request must not share its process
	declaredSchema       *declaredSchema // nil unless the stage declares its columns
	// argumentSchema is the schema of the records whose results are being written. It is nil for lines.
	argumentSchema      *arrow.Schema
	maskedColumns       [][]string // see resultBuffer; the first entry is for the call whose results are being written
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
		inputIsLines := in.Format == pb.Format_FORMAT_LINES
		session.merger = &resultMerger{Output: withContentLoading(ctx, out), options: f.options, inputIsLines: inputIsLines}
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
	if err := s.markRecordsFinished(b, 0); err != nil { // skips the bad records at the start of the block
		return err
	}

	mayAddRecords := s.takesWholeBatch() && s.merger == nil
	if b.len() == 0 && mayAddRecords {
		if err := s.callWithNoRecords(b); err != nil {
			return err
		}
	}

	for b.firstUnfinished < b.len() {
		// An overdue batch leaves its remaining records to others, but only after it has made some progress.
		if s.finishedRecordCount > 0 && s.attempt.Calls.ShouldEndBatch() {
			if ended := s.attempt.Calls.TryEndBatchBefore(s.nextRecordPosition(b)); ended {
				return processor.ErrBatchEndedEarly
			}
		}
		if err := s.callForNextRecords(b); err != nil {
			return err
		}
	}

	s.attempt.ReportRead(0, b.inputBytes)
	return nil
}

// callForNextRecords calls the function for some of the block's unfinished records, including any retries.
func (s *callSession) callForNextRecords(b *recordBlock) error {
	switch {
	case s.attempt.Calls.Policy().ResumeAtRetry > 0:
		return s.runPostponedRetry(b)
	case s.callsOncePerRequest():
		return s.callWithBisection(b, b.len())
	case s.sharesProcess, s.attempt.WaitForRateLimit != nil, s.attempt.Calls.ShouldEndBatch():
		// Send a single record, because each call must be admitted separately, or may be the batch's last.
		return s.callPerRecord(b, b.firstUnfinished+1)
	default:
		return s.callPerRecord(b, min(b.firstUnfinished+int(s.recordsPerRequest.Load()), b.len()))
	}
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

// markRecordsFinished counts the block's next n records as read. It also skips any bad records that lie among these
// records or directly after them.
func (s *callSession) markRecordsFinished(b *recordBlock, n int) error {
	repeats := max(0, min(b.repeatedCallsEnd-b.firstUnfinished, n))
	s.attempt.Calls.RecordRepeats(int64(repeats))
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

	// A crash loses the results of the request's earlier calls. Repeat these calls before retrying the failed one, so
	// that the records finish in order.
	failed := b.firstUnfinished + failure.lostResultCount
	if failure.lostResultCount > 0 && !s.mayRepeatCalls() {
		return s.toStepFailure(failure, s.toBadRecord(failure, b, failed))
	}
	s.maybeLogFailedCall(failure, b, failed, failed+1)
	b.repeatedCallsEnd = max(b.repeatedCallsEnd, failed)
	for b.firstUnfinished < failed {
		if err := s.callPerRecord(b, failed); err != nil {
			return err
		}
	}

	return s.retryOrGiveUp(b, failure)
}

// callWithBisection calls a batch function with the block's records from b.firstUnfinished up to end. If the call
// fails, it splits the records in half and calls the function for each half.
func (s *callSession) callWithBisection(b *recordBlock, end int) error {
	failure, err := s.runCallRequest(b, end, 0)
	if failure == nil {
		return err
	}
	s.maybeLogFailedCall(failure, b, b.firstUnfinished, end)

	n := end - b.firstUnfinished
	hasFixedBoundaries := s.takesWholeBatch() && !s.attempt.IsSplittable
	switch {
	case n == 1:
		return s.retryOrGiveUp(b, failure)
	case n == 0 || !s.mayRepeatCalls():
		return s.toStepFailure(failure, nil)
	case hasFixedBoundaries && n == b.len():
		// The result may depend on which records are passed together, so retry the whole call. Bisect only as a last
		// resort, to find bad records that may be skipped.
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

	record := format.BadRecordToProto(b.toBadRecord(b.firstUnfinished, ""))
	s.retryingItem = s.attempt.Calls.TrackItem(record).RecordCall(failure.duration, failure.reason)
	defer func() { s.retryingItem = nil }()
	failure, err := s.retryCall(b, b.firstUnfinished+1, failure)
	if failure == nil {
		return err
	}

	// No retry is left. The attempt decides whether the batch continues without the record.
	bad := s.toBadRecord(failure, b, b.firstUnfinished)
	if failure.kind == failureBadRecord {
		err = s.attempt.SkipBadRecord(bad)
	} else {
		err = s.attempt.HandleFailedRecord(s.nextRecordPosition(b), bad, s.toStepFailure(failure, bad))
	}
	if markErr := s.retryingItem.MarkFailed(failure.reason, err); markErr == nil {
		return s.markRecordsFinished(b, 1)
	}
	if b.firstUnfinished < b.repeatedCallsEnd {
		s.attempt.Calls.RecordRepeats(1)
	}
	return err
}

// retryCall repeats a failed call for the block's records up to end. It returns the last failure if the retries are
// used up, and neither a failure nor an error if one has succeeded.
//
// If a shared process has crashed or is stuck, another batch's call may be the cause. Such a failure never counts as
// the last one: the call is repeated in a process of its own, even if that exceeds the number of retries.
func (s *callSession) retryCall(b *recordBlock, end int, failure *callFailure) (lastFailure *callFailure, err error) {
	calls := s.attempt.Calls
	priorRetries := calls.Policy().ResumeAtRetry // made by earlier batches, or just now by runPostponedRetry
	maxRetries := calls.Policy().MaxRetries
	shouldRetry := priorRetries < maxRetries || failure.overlappedOtherCalls && s.mayRepeatCalls()
	if priorRetries > 0 && !shouldRetry {
		calls.RecordRetryOutcome(0, false)
	}

	for retry := priorRetries + 1; shouldRetry && failure.kind != failureBadRecord; retry++ {
		// Either leave the retry to a later batch, or wait here for the backoff.
		hasAnyCallSucceeded := s.lastSucceededJobID.Load() == s.attempt.JobID
		if s.mayPostponeRetry(b, failure) {
			position := s.nextRecordPosition(b)
			stepFailure := s.toStepFailure(failure, s.toBadRecord(failure, b, b.firstUnfinished))
			if postponed := calls.TryPostponeRetry(retry, hasAnyCallSucceeded, position, stepFailure); postponed {
				return nil, s.retryingItem.MarkFailed(failure.reason, processor.ErrBatchEndedEarly)
			}
		}
		if err := s.waitBeforeRetry(calls.StartRetryBackoff(retry, hasAnyCallSucceeded)); err != nil {
			return nil, err
		}

		b.repeatedCallsEnd = max(b.repeatedCallsEnd, end)
		if retry >= maxRetries && s.needsIsolatedLastRetry(failure) {
			failure, err = s.runIsolatedRequest(b, end, retry)
		} else {
			failure, err = s.runCallRequest(b, end, retry)
		}

		shouldRetry = failure != nil && (retry < maxRetries || failure.overlappedOtherCalls)
		if !shouldRetry {
			// Pass 0 as the number of records, because markRecordsFinished counts them.
			calls.RecordRetryOutcome(0, failure == nil)
		}
	}
	return failure, err
}

// needsIsolatedLastRetry reports whether the last retry after a failure needs its own process.
func (s *callSession) needsIsolatedLastRetry(f *callFailure) bool {
	return f.overlappedOtherCalls || f.kind == failureCrash && s.sharesProcess
}

// mayPostponeRetry reports whether the next retry can be left to a later batch. A later batch starts without this
// batch's state. So the retry must stay here if it needs its own process, or if the function was already called
// for later records.
func (s *callSession) mayPostponeRetry(b *recordBlock, f *callFailure) bool {
	return s.retryingItem != nil && !s.needsIsolatedLastRetry(f) && b.repeatedCallsEnd <= b.firstUnfinished+1
}

// waitBeforeRetry waits for the backoff, and uses the time to write pending results.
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

// maybeLogFailedCall logs a failed call for the records [from, end), if it is the step's first failed call. A stream
// runs for months, so there every failed call is logged. Nothing is logged while failures are expected, as during an
// outage.
func (s *callSession) maybeLogFailedCall(f *callFailure, b *recordBlock, from, end int) {
	if s.attempt.Log == nil || f.kind == failureBadRecord || s.attempt.Calls.Policy().ExpectsFailures {
		return
	}
	if !s.attempt.Calls.Policy().IsStreamBundle {
		if !s.mayRepeatCalls() {
			return // the job fails immediately, and reports the failure itself
		}
		if previousJobID := s.lastFailureLoggedJobID.Swap(s.attempt.JobID); previousJobID == s.attempt.JobID {
			return
		}
	}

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
