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

const (
	// window is how long a request keeps starting new calls. After that the process answers, so that results and
	// progress are passed on. A crash loses at most one window's results.
	window = 25 * time.Millisecond
	// timeoutGrace is how long a call may take to end after its timeout has interrupted it.
	timeoutGrace = 2 * time.Second
	// mostAlone limits how many calls may be isolated in their own processes at once, for a function whose calls
	// normally share one process. See requestAlone.
	mostAlone = 4
	// slowRecordBytes is how much of a slow call's record is shown.
	slowRecordBytes = 100
)

// faultKind says how a call, or the loading of the function, failed. The D frame uses these names.
type faultKind string

const (
	faultRaised     faultKind = "raised"     // the function raised an ordinary exception
	faultBad        faultKind = "bad"        // the function raised BadRecord
	faultTimeout    faultKind = "timeout"    // the call was interrupted
	faultStuck      faultKind = "stuck"      // the call has timed out, and it or one of its threads is still running
	faultCrash      faultKind = "crash"      // the process has ended
	faultFatal      faultKind = "fatal"      // no attempt can succeed
	faultMissing    faultKind = "missing"    // the module lacks the function
	faultIneligible faultKind = "ineligible" // another worker may succeed
)

// fault describes a failed call.
type fault struct {
	kind              faultKind
	class             pb.OutcomeClass
	reason, traceback string
	site              errorSite
	printed           string      // the end of the process's standard error
	exit              *pb.Failure // set after a crash
	took              time.Duration
	lost              int  // the number of earlier successful calls whose results a crash has lost
	shared            bool // a shared process crashed or hangs, so another call may be to blame
}

func newFault(kind faultKind, reason, traceback string) *fault {
	f := &fault{kind: kind, class: pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, reason: reason, traceback: traceback}
	switch kind {
	case faultMissing, faultFatal:
		f.class = pb.OutcomeClass_OUTCOME_CLASS_FATAL
	case faultIneligible:
		f.class = pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE
	}
	return f
}

func (t *talk) message(f *fault, where string) string {
	return fmt.Sprintf("%s failed%s: %s", t.called, where, f.reason)
}

// failedRecord describes the block's record i, whose call has failed.
func (t *talk) failedRecord(f *fault, b *block, i int) *processor.BadRecord {
	bad := b.bad(i, f.reason)
	bad.Trace = f.traceback
	if t.states == nil { // a call can't be replayed without its state
		bad.Call = &pb.PythonCall{Function: t.path + ":" + t.name, Argument: b.argument(t.ctx, i)}
	}
	return bad
}

// failure converts a fault to a failure for the user. The bad argument is the failed record, or nil if that is
// unknown.
func (t *talk) failure(f *fault, bad *processor.BadRecord) *processor.Failure {
	detail := &pb.Failure{Message: t.message(f, ""), Detail: f.printed + f.traceback, ExitStatus: -1}
	if bad != nil {
		detail.Message = t.message(f, format.Where(bad.File, bad.Offset))
		detail.BadRecords = []*pb.BadRecord{format.ReportOf(bad)}
		detail.Call = bad.Call
	}
	if t.sandboxed && f.kind == faultIneligible && strings.Contains(f.reason, "No module named") {
		detail.Message += "; if it is installed, the worker's sandbox hides it: start the worker with --python-env default=VENV, " +
			"and with --allow-read FOLDER for an editable install"
	}
	if f.exit != nil {
		detail.ExitStatus = f.exit.GetExitStatus()
		detail.Signal = f.exit.GetSignal()
		detail.Notes = f.exit.GetNotes()
	}
	if f.kind == faultTimeout || f.kind == faultStuck {
		detail.Notes = note.Add(detail.Notes, t.timedOut())
	}
	return &processor.Failure{Class: f.class, Detail: detail}
}

func (t *talk) timedOut() *pb.Note {
	return note.CallTimedOut.New("timeout", t.attempt.Calls.Rules().Timeout.String())
}

// request calls the function for the block's records from b.next up to `end`. It marks a record as finished if its
// call succeeds. It returns a fault if a call failed, or an error if the batch can't continue. The argument retry is
// the number of the retry, or 0 for a first call.
func (t *talk) request(b *block, end, retry int) (*fault, error) {
	role := t.roleOf(end-b.next, retry)
	endCall, err := t.admitCall(role)
	if err != nil {
		return nil, err
	}
	if err := t.awaitTurn(); err != nil {
		endCall()
		return nil, err
	}
	failuresAtStart := t.processFailures()
	a := t.process.expect(t.attempt)
	began := time.Now()
	endOffer := t.offerContent(a, b.unread(b.next, end))
	f, err := t.exchange(a, b, end)
	if readErr := endOffer(); readErr != nil {
		f = nil
		err = readErr
	}
	took := time.Since(began)
	// A call without records says nothing about the process, since many models refuse or skip an empty table.
	if f == nil && err == nil && end > b.next {
		t.recordHealth(a, role, failuresAtStart)
	}
	endCall()

	if f != nil {
		t.callFailed(f, took)
	}
	if f != nil || err != nil {
		t.abandon(a)
		return f, err
	}
	t.held = &a.results
	a.results.given = b.fields()
	a.results.masked = b.masked(end)
	t.setPace(end-b.next, a.calls)
	finished := min(a.calls, end-b.next)
	if t.options.GetBatches() && a.fault == nil {
		finished = end - b.next
	} else if a.fault != nil {
		finished = max(0, min(finished, end-b.next-1))
	}
	if a.fault == nil {
		t.callsSucceeded(b, finished, took)
	}
	if finished > 0 {
		t.succeededFor.Store(t.attempt.JobID)
	}
	if t.merger != nil && finished > 0 {
		t.merger.expect(b.slice(b.next, b.next+finished))
	}
	if err := t.keepStates(b, finished, a.states); err != nil {
		return nil, err
	}
	if err := t.finish(b, finished); err != nil || a.fault == nil {
		return nil, err
	}
	f = t.explain(a.fault)
	if t.process.retired.Load() {
		t.release() // don't leave anything running during the pause before a retry
	}
	t.callFailed(f, lastCall(took, finished+1))
	// The worker's packages are at fault, so blame no record. Another worker would repeat the batch's calls, which
	// --retries 0 forbids.
	if f.kind == faultIneligible {
		if t.attempt.Calls.Rules().Retries == 0 {
			f.class = pb.OutcomeClass_OUTCOME_CLASS_FATAL
		}
		return nil, t.failure(f, nil)
	}
	// After a fatal fault, such as a result that can't be written, further calls would be wasted. Fail the batch
	// now.
	if f.kind == faultFatal {
		var bad *processor.BadRecord
		if !t.options.GetBatches() {
			bad = t.failedRecord(f, b, b.next)
		}
		return nil, t.failure(f, bad)
	}
	return f, nil
}

// lastCall estimates the duration of a request's last call. Calls are not timed individually. But a request starts
// calls only during its window, so all earlier calls together took less than that.
func lastCall(request time.Duration, calls int) time.Duration {
	return max(request/time.Duration(calls), request-window)
}

func (t *talk) callFailed(f *fault, took time.Duration) {
	f.took = took
	t.retried.Called(took, f.reason)
	if f.kind != faultBad {
		t.attempt.Calls.Failed(took, f.reason)
	}
}

// callsSucceeded handles the successful calls for the block's next n records. It reports the last call if that was
// a retry or slow.
func (t *talk) callsSucceeded(b *block, n int, took time.Duration) {
	switch {
	case t.retried != nil:
		t.retried.Called(took, "").Succeeded()
	case took < processor.NotableCall || n == 0:
	case n == 1 || !t.options.GetBatches():
		record := &processor.BadRecord{}
		// Describe a file by its name only, because its content is large.
		record.File, _ = b.place(b.next + n - 1)
		if !t.in.Files || record.File == "" {
			record = b.brief(b.next + n - 1)
		}
		t.attempt.Calls.Item(format.ReportOf(record)).Called(lastCall(took, n), "").Succeeded()
	}
}

// setPace adjusts how many records later requests carry, given how many the last request sent and finished.
// Oversized requests are wasteful, because their unfinished records must be sent again.
func (t *talk) setPace(sent, finished int) {
	switch pace := t.pace.Load(); {
	case finished < sent:
		t.pace.Store(max(pace/2, int64(finished), 1))
	case int64(sent) >= pace:
		t.pace.Store(min(2*pace, blockRecords))
	}
}

// requestAlone is like request, but uses a process that runs no other call. A crash of a shared process fails all
// of its calls, so only a call that runs alone shows whether its record causes the crash.
func (t *talk) requestAlone(b *block, end, retry int) (*fault, error) {
	t.release()
	select {
	case t.aloneSlots <- struct{}{}:
	case <-t.ctx.Done():
		return nil, context.Cause(t.ctx)
	}
	t.alone = true
	defer func() {
		t.release()
		t.alone = false
		<-t.aloneSlots
	}()
	return t.request(b, end, retry)
}

// awaitTurn waits until a process has loaded the function, and then until the job's rate limit allows a call.
func (t *talk) awaitTurn() error {
	for t.ctx.Err() == nil {
		if err := t.acquire(); err != nil || t.attempt.Permit == nil {
			return err
		}
		if err := t.passOn(); err != nil {
			return err
		}
		if err := t.attempt.Permit(t.ctx); err != nil || !t.process.retired.Load() {
			return err
		}
	}
	return context.Cause(t.ctx)
}

// exchange sends a request and waits for its answer. If no answer arrives, it returns a fault or an error.
func (t *talk) exchange(a *answer, b *block, end int) (*fault, error) {
	p := t.process
	calls := t.attempt.Calls
	send := p.send
	if t.sharesProcess {
		send = p.post
	}
	if err := send(t.ctx, a, func(to io.Writer) error { return b.write(to, a.request, b.next, end, t.statesFor(b, end)) }); err != nil {
		return nil, err
	}
	if err := t.passOn(); err != nil {
		return nil, err
	}
	var stuck <-chan time.Time
	if timeout := calls.Rules().Timeout; timeout > 0 {
		stuck = time.After(timeout + t.grace)
	}
	late := newLateRequest(calls)
	for began, slow := time.Now(), time.After(processor.SlowCall); ; {
		var f *fault
		select {
		case <-late.due:
			late.look(t, b, end)
			continue
		case <-slow:
			calls.Slow(t.describe(b, end))
			defer calls.Slow("")
			continue
		case <-t.ctx.Done():
			return nil, context.Cause(t.ctx)
		case <-stuck:
			f = newFault(faultStuck, "", "")
		case <-a.done:
			f = a.fault
			if f == nil || f.kind == faultBad || f.kind == faultTimeout {
				return nil, nil
			}
			if err := t.attempt.Shutdown.Check(t.ctx, f.exit, time.Since(began)); err != nil || f.exit == nil {
				return nil, err
			}
		}
		f.lost = p.cursor(end - b.next)
		f.shared = t.sharesProcess && !t.alone && p.overlaps(a)
		return t.explain(f), nil
	}
}

// describe returns a short description of the record that the function is working on.
func (t *talk) describe(b *block, end int) string {
	n := end - b.next
	switch {
	case n == 0:
		return ""
	case n > 1 && t.options.GetBatches():
		return fmt.Sprintf("%d records%s", n, format.Where(b.place(b.next)))
	}
	record := b.brief(b.next + t.process.cursor(n))
	return format.Excerpt(record.Record, slowRecordBytes) + format.Where(record.File, record.Offset)
}

// explain adds details to a fault, such as the text that the process printed. If the failed call is still running,
// or has timed out and may have left a child process running, explain also retires the process.
func (t *talk) explain(f *fault) *fault {
	switch f.kind {
	case faultBad:
		return f
	case faultStuck, faultTimeout:
		if f.kind == faultStuck || t.process.MayHaveChildren() {
			t.process.retired.Store(true)
		}
		f.reason = t.timedOut().GetText()
	case faultCrash:
		f.reason = "its process" + strings.TrimPrefix(f.reason, t.called)
	}
	// Attach the process's printed text, unless the process is shared and still running. In that case most of the
	// text comes from other calls.
	if !t.sharesProcess || f.kind == faultCrash {
		f.printed = t.process.Printed()
	}
	return f
}

// abandon gives up on a request. If the process is shared, abandon only cancels the call. Otherwise it stops the
// process.
func (t *talk) abandon(a *answer) {
	t.process.forget(a)
	if !t.sharesProcess {
		t.process.retired.Store(true)
	}
	t.release()
}
