package runner

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// follow watches the job in r.latest until the job ends, and writes the result to r.Output. The returned
// error describes how the job ended.
//
// The first context ends when the user interrupts. The second context is for requests to the coordinator.
// It can outlive the first, so that the runner still sees an interrupted job end.
func (r *run) follow(ctx, calls context.Context) error {
	job := r.latest.Load()
	id := job.GetId()
	defer r.observe(calls, id)()
	watching, stopWatching := context.WithCancelCause(calls)
	defer stopWatching(nil)
	watched := make(chan error, 1)
	go func() { watched <- r.watch(watching, id) }()

	if err := r.continueOutput(calls, id); err != nil {
		stopWatching(err)
		<-watched
		return err
	}
	var readErr error
	// If the result isn't stored, the job waits for a reader. So read the result while the job runs.
	if r.readsResult() && !job.GetKept() {
		readErr = r.readResult(calls, job)
		if r.Output.Err() != nil {
			r.cancel(calls, "the result could not be written")
			// Stop waiting after a read error, because the job may never end without a reader.
		} else if readErr != nil && r.stillRuns(calls, id) {
			stopWatching(r.readFailed(id, readErr))
		}
	}
	if err := <-watched; err != nil {
		return err
	}
	job = r.latest.Load()
	// If a retry of an incremental job fails, the earlier result was already delivered, and there is nothing to
	// add.
	isDelivered := job.GetHasEarlierResult() && r.confirmsResult()
	if r.readsResult() && api.HasResult(job) && !isDelivered {
		if job.GetKept() {
			readErr = r.readResult(calls, job)
		}
		// Don't commit a result that was streamed to the client during a retry that then failed.
		if isMixed := job.GetHasEarlierResult() && !job.GetKept(); readErr == nil && !isMixed {
			readErr = r.commitResult(calls, job)
		}
	}
	r.undelivered = api.HasResult(job) && readErr != nil
	r.summarize(job)
	return cmp.Or(r.outcome(ctx, job, readErr), r.report(calls, job))
}

// observe passes a job to Options.Observe, unless the job's cluster has already stopped.
func (r *run) observe(calls context.Context, id string) (end func()) {
	r.observing.Lock()
	defer r.observing.Unlock()
	if r.Observe == nil || calls.Err() != nil {
		return func() {}
	}
	r.endObservation = r.Observe(r.client, id)
	return r.endObservation
}

// interrupt stops the embedded cluster, and leaves the job in its store. It first lets the observer (see
// Options.Observe) read the job one last time.
func (r *run) interrupt(cluster *embedded.Cluster, cause error) {
	r.observing.Lock()
	defer r.observing.Unlock()
	if r.endObservation != nil {
		r.endObservation()
	}
	cluster.Cancel(cause)
}

// stillRuns asks the coordinator whether a job is still running. The status in r.latest may be out of
// date.
func (r *run) stillRuns(calls context.Context, id string) bool {
	job, err := r.client.Get(calls, id)
	return err == nil && !api.Ended(job.GetState())
}

// readFailed returns the error to report when reading the result of a running job fails. For a job on a cluster,
// the error says that the job is still running. That job is not cancelled, because it may have another reader.
func (r *run) readFailed(id string, err error) error {
	if r.summary.GetLocal() != nil {
		return fmt.Errorf("read the result: %w", err)
	}
	return fmt.Errorf("read the result: %w; job %s is still running", err, id)
}

// readsResult reports whether the client reads the job's result from the coordinator. It is false if the
// workers write the result, if the caller wants no result, or if the job is only planned.
func (r *run) readsResult() bool {
	return r.Output != nil && !r.Explain && !WorkersWriteResult(r.spec)
}

// WorkersWriteResult reports whether the workers write a job's result themselves: to its sink, or to the
// standard output of a stream.
func WorkersWriteResult(spec *pb.JobSpec) bool {
	return !jobspec.GoesToClient(spec.GetSink()) || spec.GetFollow() != nil
}

// readResult copies a job's result to r.Output. If the job restarts with wider column types, and the
// output is a file, readResult empties the file and copies the new result.
func (r *run) readResult(calls context.Context, job *pb.Job) error {
	read := func() error {
		result, err := r.client.Result(calls, job.GetId(), api.AcceptingPieces(), api.AllowPartial())
		if err != nil {
			return err
		}
		defer result.Close()
		return r.Output.WriteResult(job, result)
	}
	err := read()
	restarted := err != nil && !job.GetKept() && api.CodeOf(err) == api.Stale
	if !restarted || !r.Output.CanReset() {
		return err
	}
	if err := r.Output.Reset(); err != nil {
		return err
	}
	return read()
}

// outcome returns the error that best explains how a job ended, or nil. The job's own failure takes
// precedence over an error from reading the result (readErr), because a failed job also makes the read
// fail.
func (r *run) outcome(ctx context.Context, job *pb.Job, readErr error) error {
	switch {
	case r.Output != nil && r.Output.Err() != nil:
		return orInterrupted(ctx, fmt.Errorf("write the result: %w", r.Output.Err()))
	case job.GetState() == pb.JobState_JOB_STATE_CANCELLED && !r.takesEarlierResult:
		return orInterrupted(ctx, cancelledError(job))
	case job.GetState() == pb.JobState_JOB_STATE_FAILED && !r.takesEarlierResult:
		return failureError(job)
	case readErr != nil && api.CodeOf(readErr) == api.Conflict && r.confirmsResult():
		return fmt.Errorf("the result doesn't count as delivered: %w", readErr)
	case readErr != nil:
		return fmt.Errorf("read the result: %w", readErr)
	case r.spec.GetFollow() != nil: // an interrupted stream still ends as done, so only ctx shows the interruption
		return context.Cause(ctx)
	}
	return nil
}

// failureError returns the error of a failed job.
func failureError(job *pb.Job) error {
	return &api.Error{Code: api.Failed, Message: view.Subject(job) + " failed: " + job.GetFailure().GetMessage(), Failure: job.GetFailure()}
}

// cancelledError returns the error of a cancelled job, with the reason from its notes.
func cancelledError(job *pb.Job) error {
	state := "cancelled"
	if n := note.Cancelled.In(job.GetNotes()); n != nil {
		state += ": " + n.Values["reason"]
	}
	return rpc.Errorf(api.Cancelled, "the job was %s", state)
}

// report adds details after a job has ended. If the job was only planned, it passes the plan to
// r.Explained. Otherwise it emits a note about any dropped late records. It also emits the dead letters if
// the caller wants them.
func (r *run) report(calls context.Context, job *pb.Job) (err error) {
	if r.Explain && api.HasResult(job) {
		explained, err := rpc.Explain(calls, r.client, job.GetId())
		r.Explained(explained)
		return err
	}
	if r.Analyzed != nil && api.HasResult(job) {
		seen, err := r.client.Inspect(calls, &pb.InspectRequest{Jobs: []string{job.GetId()}})
		if err != nil {
			return fmt.Errorf("read the times of the stages: %w", err)
		}
		for _, detail := range seen.GetJobs() {
			r.Analyzed(detail)
		}
	}
	r.noteChanges(job)
	r.emitNotices(job)
	// Warn that some outputs may lack records. That isn't so if only whole program invocations failed, because a failed
	// invocation writes no output.
	if jobspec.SkipsExisting(r.spec) && recordsDeadLettered(job) > 0 && !view.OnlyInvocationsFailed(job.GetStats()) {
		r.note(note.IncompleteOutputs.New())
	}
	dropsLate := r.spec.GetFollow() != nil && !r.spec.GetFollow().GetKeepLate()
	if late := job.GetStats().GetCounters().GetCustom()["late"]; late > 0 && dropsLate {
		r.note(note.DroppedLate.New("records", view.Count(late, "late record was", "late records were")))
	}
	return r.emitLetters(calls, job)
}

// watch emits a job's progress until the job ends.
func (r *run) watch(calls context.Context, id string) error {
	var idleSince atomic.Pointer[time.Time] // when the job became idle; nil while a batch runs
	var heardAt atomic.Pointer[time.Time]   // when the last state arrived
	idleSince.Store(new(time.Now()))
	heardAt.Store(new(time.Now()))
	if r.WantWaiting {
		defer background(calls, func(ctx context.Context) { r.explainWaits(ctx, id, &idleSince, &heardAt) })()
	}
	for job, err := range r.client.Watch(calls, id) {
		if err != nil {
			return cmp.Or(context.Cause(calls), err)
		}
		heardAt.Store(new(time.Now()))
		if job.GetStats().GetBatchesRunning() > 0 {
			idleSince.Store(nil)
		} else {
			idleSince.CompareAndSwap(nil, new(time.Now()))
		}
		r.restoreNames(job)
		r.latest.Store(job)
		r.emit(&pb.Event{Kind: &pb.Event_Progress{Progress: job}})
		// A stream may never end, so emit its notices and dead letters while it runs.
		if job.GetFollows() && !r.Explain && !api.Ended(job.GetState()) {
			r.emitNotices(job)
			r.emitLetters(calls, job) //nolint:errcheck // the next status tries again, and so does report
		}
	}
	return nil
}

// explainInterval is how long a job must be idle before the runner asks the coordinator why the job
// waits. It is also the time between two such requests.
const explainInterval = time.Second

// silenceToExplain is how long the runner waits for the next status of a running job. After that, it asks the
// coordinator why the job waits, even if the job didn't look idle.
const silenceToExplain = 5 * time.Second

// explainWaits asks the coordinator periodically why an idle job waits. It emits an event whenever the reasons
// change. It also asks when no status arrives. That happens if the coordinator's store fails, for example on a
// full disk, and the coordinator then answers with the store's error.
func (r *run) explainWaits(ctx context.Context, id string, idleSince, heardAt *atomic.Pointer[time.Time]) {
	var emitted []string
	for ticks := time.Tick(explainInterval); ; {
		select {
		case <-ctx.Done():
			return
		case <-ticks:
		}
		var reasons []string
		since := idleSince.Load()
		if isIdle := since != nil && time.Since(*since) >= explainInterval; isIdle || time.Since(*heardAt.Load()) >= silenceToExplain {
			// Only an error from the coordinator's store is shown here. r.watch reports all other errors.
			switch waiting, err := rpc.Waiting(api.WithRetryTimeout(ctx, 0), r.client, id); {
			case err != nil && api.CodeOf(err) == api.Unavailable && api.AsError(err).Answered:
				reasons = []string{api.AsError(err).Message}
			case isIdle:
				reasons = waiting
			}
		}
		if !slices.Equal(reasons, emitted) {
			emitted = reasons
			r.emit(&pb.Event{Kind: &pb.Event_Waiting{Waiting: &pb.Waiting{Reasons: reasons}}})
		}
	}
}

// cancel asks the coordinator to cancel the job, and doesn't wait for the job to end. It is no error if
// the job has already ended.
func (r *run) cancel(calls context.Context, reason string) {
	id := r.latest.Load().GetId()
	_, err := r.client.Cancel(api.WithRetryTimeout(calls, api.DefaultRetryTimeout), id, reason)
	if err != nil && api.CodeOf(err) != api.Conflict && r.latest.Load().GetEnded() == nil {
		r.notef("job %s could not be cancelled: %v", id, err)
		if r.abandon != nil && api.CodeOf(err) == api.Unavailable {
			r.abandon()
		}
	}
}

// cancelAfter handles an interruption: it emits a "cancelling" event now, and cancels the job after the
// given delay.
func (r *run) cancelAfter(ctx, calls context.Context, delay time.Duration) {
	time.AfterFunc(delay, func() { r.cancel(calls, context.Cause(ctx).Error()) })
	r.emitActivity(&pb.Activity{Kind: pb.ActivityKind_ACTIVITY_KIND_CANCELLING})
}

// followOnCluster waits for a job on a cluster to end, emits its progress, and writes its result. An
// interruption cancels the job if cancelOnInterrupt is set. Otherwise an interruption only ends the
// wait, and the job keeps running.
func (r *run) followOnCluster(ctx context.Context, job *pb.Job, cancelOnInterrupt bool) error {
	r.latest.Store(job)
	calls, endCalls := context.WithCancel(api.WithRetryTimeout(context.Background(), api.RetryForever))
	defer endCalls()
	defer context.AfterFunc(ctx, func() {
		if cancelOnInterrupt {
			r.cancelAfter(ctx, calls, 0)
		} else {
			endCalls()
		}
	})()
	var logs sync.WaitGroup
	if r.WantProgramOutput && r.mayHaveLogs() {
		logs.Go(func() { r.followLogs(calls, job.GetId()) })
	}
	err := r.follow(ctx, calls)
	detached := calls.Err() != nil
	ended := api.Ended(r.latest.Load().GetState())
	if !ended {
		endCalls()
	}
	logs.Wait()
	switch {
	case err == nil || !detached:
		return err
	case ended:
		return context.Cause(ctx)
	}
	const advice = "stopped waiting, but job %s is still running; use millrace get --watch %[1]s or millrace cancel %[1]s"
	return &interruptedError{fmt.Sprintf(advice, job.GetId()), context.Cause(ctx)}
}

// mayHaveLogs reports whether the job may run a program that writes log lines. For other jobs, such as
// SQL queries, the runner doesn't fetch logs, which saves listing the store and waiting for the workers.
func (r *run) mayHaveLogs() bool {
	if r.spec == nil || r.spec.GetFollow() != nil {
		return true
	}
	isProgram := func(s *pb.Stage) bool { return s.GetCommand() != "" || s.GetPython() != "" }
	return !r.Explain && slices.ContainsFunc(jobspec.Stages(r.spec), isProgram)
}

// followLogs emits the output of a job's programs until the job ends.
func (r *run) followLogs(calls context.Context, id string) {
	for page, err := range r.client.Logs(calls, id, true) {
		if err != nil && calls.Err() == nil {
			r.notef("the programs' output is incomplete: %v", err)
		}
		for _, entry := range page.GetEntries() {
			if !r.earlierOutput[keyOf(entry)] {
				r.emitProgramOutput(entry)
			}
		}
	}
}

// logKey identifies an entry of a job's log.
type logKey struct {
	worker    string
	batch     uint64
	unixNanos int64
}

func keyOf(entry *pb.LogEntry) logKey {
	return logKey{entry.GetWorker(), entry.GetBatch(), entry.GetTime().AsTime().UnixNano()}
}

// logEntries returns the current entries of a job's log, so that a retry doesn't emit them again. It ignores
// errors, because the only harm is that an entry is emitted twice.
func logEntries(ctx context.Context, client *api.Client, id string) map[logKey]bool {
	entries := map[logKey]bool{}
	for page := range client.Logs(ctx, id, false) {
		for _, entry := range page.GetEntries() {
			entries[keyOf(entry)] = true
		}
	}
	return entries
}
