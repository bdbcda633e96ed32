package python

import (
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file runs one request, which makes the process call the function for a range of a block's records. The caller
// (call_session.go) decides about retries. A request ends in one of three ways:
//
//  1. The process responds without a failure. It may have finished only some of the records, because it stops
//     starting calls after requestCallWindow. The others go into the next request.
//  2. The process responds with a failure, such as an exception. The calls before the failed one are finished.
//  3. There is no response, because the process has crashed or is stuck, or the batch was cancelled. The request is
//     abandoned and finishes no record, even if some of its calls had succeeded.
//
// Throughout, a *callFailure describes a call that might be retried, whereas an error ends the batch.

const (
	// requestCallWindow is how long a request keeps starting new calls. After that the process responds, so that
	// results and progress are passed on. A crash loses at most one window's results.
	requestCallWindow = 25 * time.Millisecond
	// timeoutGracePeriod is how long a call may take to end after its timeout has interrupted it.
	timeoutGracePeriod = 2 * time.Second
	// maxIsolatedCalls limits how many calls may be isolated in their own processes at once, for a function whose calls
	// normally share one process. See runIsolatedRequest.
	maxIsolatedCalls = 4
	// slowRecordExcerptBytes is how much of a slow call's record is shown.
	slowRecordExcerptBytes = 100
)

// failureKind says how a call, or the loading of the function, failed. A frameDone uses these names.
type failureKind string

const (
	failureException        failureKind = "raised"     // the function raised an ordinary exception
	failureBadRecord        failureKind = "bad"        // the function raised BadRecord
	failureTimeout          failureKind = "timeout"    // the call was interrupted
	failureStuck            failureKind = "stuck"      // the call has timed out, and it or one of its threads is still running
	failureExpired          failureKind = "expired"    // the call was cancelled at the timeout of a deployed function
	failureCrash            failureKind = "crash"      // the process has ended
	failureFatal            failureKind = "fatal"      // no attempt can succeed
	failureMissingFunction  failureKind = "missing"    // the module lacks the function
	failureIneligibleWorker failureKind = "ineligible" // another worker may succeed
)

// callFailure describes a failed call.
type callFailure struct {
	kind                 failureKind
	outcomeClass         pb.OutcomeClass
	reason, traceback    string
	errorSite            errorSite
	stderrTail           string      // the end of the process's standard error
	exitDetail           *pb.Failure // set after a crash
	duration             time.Duration
	lostResultCount      int  // the number of earlier successful calls whose results a crash has lost
	overlappedOtherCalls bool // a shared process crashed or hangs, so another call may be to blame
}

func newCallFailure(kind failureKind, reason, traceback string) *callFailure {
	f := &callFailure{kind: kind, outcomeClass: pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, reason: reason, traceback: traceback}
	switch kind {
	case failureMissingFunction, failureFatal:
		f.outcomeClass = pb.OutcomeClass_OUTCOME_CLASS_FATAL
	case failureIneligibleWorker:
		f.outcomeClass = pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE
	}
	return f
}

func (s *callSession) formatFailure(f *callFailure, where string) string {
	return fmt.Sprintf("%s failed%s: %s", s.displayName, where, f.reason)
}

// toBadRecord describes the block's record i, whose call has failed.
func (s *callSession) toBadRecord(f *callFailure, b *recordBlock, i int) *processor.BadRecord {
	bad := b.toBadRecord(i, f.reason)
	bad.Trace = f.traceback
	if s.keyStates == nil && s.deployed == nil { // a call can't be replayed without its state or its code
		bad.Call = &pb.PythonCall{Function: s.modulePath + ":" + s.functionName, Argument: b.encodeArgument(s.ctx, i)}
	}
	return bad
}

// toStepFailure converts a call's failure to the error that the user sees. The bad argument is the failed record, or
// nil if that is unknown.
func (s *callSession) toStepFailure(f *callFailure, bad *processor.BadRecord) *processor.Failure {
	detail := &pb.Failure{Message: s.formatFailure(f, ""), Detail: f.stderrTail + f.traceback, ExitStatus: -1}
	if bad != nil {
		detail.Message = s.formatFailure(f, format.FormatPosition(bad.File, bad.Offset))
		detail.BadRecords = []*pb.BadRecord{format.BadRecordToProto(bad)}
		detail.Call = bad.Call
	}

	if s.isSandboxed && f.kind == failureIneligibleWorker && strings.Contains(f.reason, "No module named") {
		detail.Message += "; if it is installed, the worker's sandbox hides it: start the worker with --python-env default=VENV, " +
			"and with --allow-read FOLDER for an editable install"
	}

	if f.exitDetail != nil {
		detail.ExitStatus = f.exitDetail.GetExitStatus()
		detail.Signal = f.exitDetail.GetSignal()
		detail.Notes = f.exitDetail.GetNotes()
	}
	if f.kind == failureTimeout || f.kind == failureStuck {
		detail.Notes = note.AppendUnique(detail.Notes, s.newTimeoutNote())
	}
	return &processor.Failure{Class: f.outcomeClass, Detail: detail}
}

func (s *callSession) newTimeoutNote() *pb.Note {
	return note.CallTimedOut.New("timeout", s.attempt.Calls.Policy().CallTimeout.String())
}

// runCallRequest calls the function for the block's records from b.firstUnfinished up to end, and advances
// b.firstUnfinished past those whose calls succeed. It returns a failure if a call failed, or an error if the batch
// can't continue, but never both. The argument retry is the number of the retry, or 0 for a first call.
func (s *callSession) runCallRequest(b *recordBlock, end, retry int) (failure *callFailure, err error) {
	if s.deployed != nil {
		return s.runDeployedRequest(b, end)
	}

	recordCount := end - b.firstUnfinished
	role := s.classifyCall(recordCount, retry)
	endCall, err := s.admitCall(role)
	if err != nil {
		return nil, err
	}
	if err := s.awaitProcessAndRateLimit(); err != nil {
		endCall()
		return nil, err
	}

	failuresAtStart := s.processFailureCount()
	resp := s.process.registerRequest(s.attempt, nil)
	began := time.Now()
	stopServingContent := s.serveFileContent(resp, b.unreadFiles(b.firstUnfinished, end))
	failure, err = s.sendAndAwaitResponse(resp, b, end)
	if readErr := stopServingContent(); readErr != nil {
		failure = nil
		err = readErr
	}
	took := time.Since(began)

	// Record the health before endCall, so that the next admission sees it. A call without records says nothing about
	// the process, since many models refuse or skip an empty table.
	hasResponse := failure == nil && err == nil
	if hasResponse && recordCount > 0 {
		s.recordProcessHealth(resp, role, failuresAtStart)
	}
	endCall()

	if !hasResponse {
		if failure != nil {
			s.recordFailedCall(failure, took)
		}
		s.abandonRequest(resp)
		return failure, err
	}
	return s.acceptResponse(resp, b, end, took)
}

// acceptResponse finishes the records whose calls have succeeded, and returns the results of runCallRequest.
func (s *callSession) acceptResponse(resp *callResponse, b *recordBlock, end int, took time.Duration) (*callFailure, error) {
	finished, err := s.acceptSuccessfulCalls(resp, b, end, took)
	if err != nil {
		return nil, err
	}
	if resp.failure != nil {
		return s.handleReportedFailure(resp.failure, b, estimateLastCallDuration(took, finished+1))
	}
	return nil, nil
}

// acceptSuccessfulCalls takes over the results and key states from a response, and marks their records as finished.
// The results are written later, while the process works on the next request.
func (s *callSession) acceptSuccessfulCalls(resp *callResponse, b *recordBlock, end int, took time.Duration) (finished int, err error) {
	sent := end - b.firstUnfinished
	s.pendingResults = &resp.results
	resp.results.argumentSchema = b.recordSchema()
	resp.results.maskedColumns = b.maskedColumnsPerCall(end)
	s.adjustRequestSize(sent, resp.succeededCalls)

	// The count comes from a process that runs the user's code, so limit it to what is possible.
	switch {
	case resp.failure != nil:
		finished = max(0, min(resp.succeededCalls, sent-1)) // the failed record is not finished
	case s.callsOncePerRequest():
		finished = sent // one call covers all records
	default:
		finished = min(resp.succeededCalls, sent)
	}

	if resp.failure == nil {
		s.recordSuccessfulCalls(b, finished, took)
	}
	if finished > 0 {
		s.lastSucceededJobID.Store(s.attempt.JobID)
		if s.merger != nil {
			s.merger.enqueueRecords(b.sliceRecords(b.firstUnfinished, b.firstUnfinished+finished))
		}
	}
	if err := s.saveKeyStates(b, finished, resp.encodedKeyStates); err != nil {
		return 0, err
	}
	return finished, s.markRecordsFinished(b, finished) // last, because it advances b.firstUnfinished
}

// handleReportedFailure records the failure with which the process has responded for the block's next record. It
// returns that failure if the caller may retry or skip the record, and otherwise the error that ends the batch.
func (s *callSession) handleReportedFailure(reported *callFailure, b *recordBlock, took time.Duration) (*callFailure, error) {
	failure := s.annotateAndMaybeRetire(reported)
	if s.process.isRetired.Load() {
		s.releaseProcess() // don't leave anything running during the pause before a retry
	}
	s.recordFailedCall(failure, took)

	switch failure.kind {
	case failureIneligibleWorker:
		// The worker's packages are the cause, so blame no record. Another worker would repeat the batch's calls,
		// which --retries 0 forbids.
		if s.attempt.Calls.Policy().MaxRetries == 0 {
			failure.outcomeClass = pb.OutcomeClass_OUTCOME_CLASS_FATAL
		}
		return nil, s.toStepFailure(failure, nil)

	case failureFatal:
		// Further calls would be wasted, for example because the results can't be written.
		var bad *processor.BadRecord
		if !s.options.GetBatches() {
			bad = s.toBadRecord(failure, b, b.firstUnfinished)
		}
		return nil, s.toStepFailure(failure, bad)
	}
	return failure, nil
}

// estimateLastCallDuration estimates the duration of a request's last call. Calls are not timed individually. But a
// request starts calls only during its window, so all earlier calls together took less than that.
func estimateLastCallDuration(request time.Duration, calls int) time.Duration {
	return max(request/time.Duration(calls), request-requestCallWindow)
}

func (s *callSession) recordFailedCall(f *callFailure, took time.Duration) {
	f.duration = took
	s.retryingItem.RecordCall(took, f.reason)
	if f.kind != failureBadRecord {
		s.attempt.Calls.SetErrorKind(string(f.errorSite))
		s.attempt.Calls.RecordFailedCall(took, f.reason)
	}
}

// recordSuccessfulCalls handles the successful calls for the block's next n records. It reports the last call if that
// was a retry or slow.
func (s *callSession) recordSuccessfulCalls(b *recordBlock, n int, took time.Duration) {
	switch {
	case s.retryingItem != nil:
		s.retryingItem.RecordCall(took, "").MarkSucceeded()
	case took < processor.MinTrackedCallDuration || n == 0: // not worth reporting
	case n == 1 || !s.callsOncePerRequest():
		record := &processor.BadRecord{}
		// Describe a file by its name only, because its content is large.
		record.File, _ = b.recordPosition(b.firstUnfinished + n - 1)
		if !s.in.IsRecordPerFile || record.File == "" {
			record = b.summarizeRecord(b.firstUnfinished + n - 1)
		}
		s.attempt.Calls.TrackItem(format.BadRecordToProto(record)).RecordCall(estimateLastCallDuration(took, n), "").MarkSucceeded()
	}
}

// adjustRequestSize sets how many records later requests carry, given how many the last request sent and finished. The
// size doubles when a full request finishes within its window, and otherwise shrinks by up to half. Oversized requests
// are wasteful, because their unfinished records must be sent again.
func (s *callSession) adjustRequestSize(sent, finished int) {
	switch size := s.recordsPerRequest.Load(); {
	case finished < sent:
		s.recordsPerRequest.Store(max(size/2, int64(finished), 1))
	case int64(sent) >= size:
		s.recordsPerRequest.Store(min(2*size, maxBlockRecords))
	}
}

// runIsolatedRequest is like runCallRequest, but uses a process that runs no other call. A crash of a shared process
// fails all of its calls, so only a call that runs alone shows whether its record causes the crash.
func (s *callSession) runIsolatedRequest(b *recordBlock, end, retry int) (*callFailure, error) {
	s.releaseProcess()
	select {
	case s.isolatedCallSemaphore <- struct{}{}:
	case <-s.ctx.Done():
		return nil, context.Cause(s.ctx)
	}

	s.needsIsolatedProcess = true
	defer func() {
		s.releaseProcess()
		s.needsIsolatedProcess = false
		<-s.isolatedCallSemaphore
	}()
	return s.runCallRequest(b, end, retry)
}

// awaitProcessAndRateLimit waits until a process has loaded the function, and then until the job's rate limit allows a
// call.
func (s *callSession) awaitProcessAndRateLimit() error {
	for s.ctx.Err() == nil {
		if err := s.acquireProcess(); err != nil {
			return err
		}
		if s.attempt.WaitForRateLimit == nil {
			return nil
		}

		if err := s.flushResults(); err != nil {
			return err
		}
		if err := s.attempt.WaitForRateLimit(s.ctx); err != nil {
			return err
		}
		if s.deployed != nil || !s.process.isRetired.Load() { // otherwise it was retired during the wait, so start over
			return nil
		}
	}
	return context.Cause(s.ctx)
}

// sendAndAwaitResponse sends a request and waits for its response. If both results are nil, the process has responded,
// although resp may report a failed call. A failure means that the process has crashed or is stuck.
func (s *callSession) sendAndAwaitResponse(resp *callResponse, b *recordBlock, end int) (failure *callFailure, err error) {
	p := s.process
	calls := s.attempt.Calls
	send := p.sendBlocking
	if s.deployed != nil {
		send = p.sendDuringTurn
	} else if s.sharesProcess {
		send = p.sendInBackground
	}
	writeRequest := func(to io.Writer) error {
		return b.writeRequest(to, resp.requestID, b.firstUnfinished, end, s.pickleKeyStates(b, end))
	}
	if err := send(s.ctx, resp, writeRequest); err != nil {
		return nil, err
	}

	// Write the previous request's results while the process works on this one.
	if err := s.flushResults(); err != nil {
		return nil, err
	}

	// Python enforces the timeout itself, so this timer fires only if it can't interrupt the call.
	var stuckTimer <-chan time.Time
	if timeout := calls.Policy().CallTimeout; timeout > 0 {
		stuckTimer = time.After(timeout + s.timeoutGracePeriod)
	}
	monitor := newSlowRequestMonitor(calls, resp.requestID)
	began := time.Now()
	slowTimer := time.After(processor.SlowCallThreshold)

	for {
		select {
		case <-resp.done:
			if f := resp.failure; f == nil || f.kind == failureBadRecord || f.kind == failureTimeout {
				return nil, nil
			}
			// Any other failure may merely be the effect of the worker's shutdown.
			exit := resp.failure.exitDetail
			if err := s.attempt.Shutdown.AbortIfShuttingDown(s.ctx, exit, time.Since(began)); err != nil {
				return nil, err
			}
			if exit == nil { // the process has reported the failure itself
				return nil, nil
			}
			return s.annotateLostRequest(resp.failure, resp, end-b.firstUnfinished), nil

		case <-stuckTimer:
			return s.annotateLostRequest(newCallFailure(failureStuck, "", ""), resp, end-b.firstUnfinished), nil

		case <-s.ctx.Done():
			return nil, context.Cause(s.ctx)

		case <-monitor.checkTimer:
			monitor.releaseBlockedRecords(s, b, end)

		case <-slowTimer: // fires only once
			calls.SetSlowRecord(s.formatCurrentRecord(b, end))
			defer calls.SetSlowRecord("")
		}
	}
}

// annotateLostRequest completes the failure of a request whose process has crashed or is stuck. The process's cursor
// shows how many calls had succeeded before.
func (s *callSession) annotateLostRequest(f *callFailure, resp *callResponse, recordCount int) *callFailure {
	f.lostResultCount = s.process.currentRecordIndex(recordCount)
	f.overlappedOtherCalls = s.sharesProcess && !s.needsIsolatedProcess && s.process.overlappedOtherRequests(resp)
	return s.annotateAndMaybeRetire(f)
}

// formatCurrentRecord returns a short description of the record that the function is working on.
func (s *callSession) formatCurrentRecord(b *recordBlock, end int) string {
	n := end - b.firstUnfinished
	switch {
	case n == 0:
		return ""
	case n > 1 && s.callsOncePerRequest():
		return fmt.Sprintf("%d records%s", n, format.FormatPosition(b.recordPosition(b.firstUnfinished)))
	}
	record := b.summarizeRecord(b.firstUnfinished + s.process.currentRecordIndex(n))
	return format.RecordExcerpt(record.Record, slowRecordExcerptBytes) + format.FormatPosition(record.File, record.Offset)
}

// annotateAndMaybeRetire adds details to a failure, such as the process's standard error. It also retires the process
// if the failed call is still running, or has timed out and may have left a child process running.
func (s *callSession) annotateAndMaybeRetire(f *callFailure) *callFailure {
	if s.deployed != nil { // other users share the process, so it stays, and its output is not shown
		f.reason = s.turn.describeFailure(f)
		if f.kind == failureStuck {
			f.reason = s.newTimeoutNote().GetText()
		}
		return f
	}

	switch f.kind {
	case failureBadRecord:
		return f
	case failureStuck, failureTimeout:
		if f.kind == failureStuck || s.process.MayHaveChildren() {
			s.process.isRetired.Store(true)
		}
		f.reason = s.newTimeoutNote().GetText()
	case failureCrash:
		f.reason = "its process" + strings.TrimPrefix(f.reason, s.displayName)
	}

	// If the process is shared and still running, most of its output comes from other calls, so omit it.
	if !s.sharesProcess || f.kind == failureCrash {
		f.stderrTail = s.process.StderrTail()
	}
	return f
}

// abandonRequest gives up on a request. If the process is shared, it only cancels the call. Otherwise it stops the
// process.
func (s *callSession) abandonRequest(resp *callResponse) {
	s.process.abandonRequest(resp)
	if !s.sharesProcess {
		s.process.isRetired.Store(true)
	}
	s.releaseProcess()
}
