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

// awaitJobAndWriteResult watches the job in r.latest until the job ends, and writes the result to r.Output. The returned
// error describes how the job ended.
//
// The first context ends when the user interrupts. The second context is for requests to the coordinator.
// It can outlive the first, so that the runner still sees an interrupted job end.
func (r *jobRun) awaitJobAndWriteResult(ctx, rpcCtx context.Context) error {
	job := r.latestJobStatus.Load()
	id := job.GetId()
	defer r.startObserver(rpcCtx, id)()
	watching, stopWatching := context.WithCancelCause(rpcCtx)
	defer stopWatching(nil)
	watched := make(chan error, 1)
	go func() { watched <- r.watchProgress(watching, id) }()

	if err := r.prepareIncrementalOutput(rpcCtx, id); err != nil {
		stopWatching(err)
		<-watched
		return err
	}
	var readErr error
	// If the result isn't stored, the job waits for a reader. So read the result while the job runs.
	if r.clientReadsResult() && !job.GetKept() {
		readErr = r.copyResultToOutput(rpcCtx, job)
		if r.Output.Err() != nil {
			r.cancelJob(rpcCtx, "the result could not be written")
			// Stop waiting after a read error, because the job may never end without a reader.
		} else if readErr != nil && r.isJobStillRunning(rpcCtx, id) {
			stopWatching(r.resultReadError(id, readErr))
		}
	}
	if err := <-watched; err != nil {
		return err
	}
	job = r.latestJobStatus.Load()
	// If a retry of an incremental job fails, the earlier result was already delivered, and there is nothing to
	// add.
	isDelivered := job.GetHasEarlierResult() && r.clientCommitsBookmark()
	if r.clientReadsResult() && api.HasResult(job) && !isDelivered {
		if job.GetKept() {
			readErr = r.copyResultToOutput(rpcCtx, job)
		}
		// Don't commit a result that was streamed to the client during a retry that then failed.
		if isMixed := job.GetHasEarlierResult() && !job.GetKept(); readErr == nil && !isMixed {
			readErr = r.commitResult(rpcCtx, job)
		}
	}
	r.isResultUndelivered = api.HasResult(job) && readErr != nil
	r.addResultToSummary(job)
	return cmp.Or(r.outcomeError(ctx, job, readErr), r.reportEndedJob(rpcCtx, job))
}

// startObserver passes a job to Options.StartObserver, unless the job's cluster has already stopped.
func (r *jobRun) startObserver(rpcCtx context.Context, id string) (end func()) {
	r.observerMu.Lock()
	defer r.observerMu.Unlock()
	if r.StartObserver == nil || rpcCtx.Err() != nil {
		return func() {}
	}
	r.stopObserver = r.StartObserver(r.client, id)
	return r.stopObserver
}

// abortCluster stops the embedded cluster, and leaves the job in its store. It first lets the observer (see
// Options.StartObserver) read the job one last time.
func (r *jobRun) abortCluster(cluster *embedded.Cluster, cause error) {
	r.observerMu.Lock()
	defer r.observerMu.Unlock()
	if r.stopObserver != nil {
		r.stopObserver()
	}
	cluster.Cancel(cause)
}

// isJobStillRunning asks the coordinator whether a job is still running. The status in r.latest may be out of
// date.
func (r *jobRun) isJobStillRunning(rpcCtx context.Context, id string) bool {
	job, err := r.client.Get(rpcCtx, id)
	return err == nil && !api.Ended(job.GetState())
}

// resultReadError returns the error to report when reading the result of a running job fails. For a job on a cluster,
// the error says that the job is still running. That job is not cancelled, because it may have another reader.
func (r *jobRun) resultReadError(id string, err error) error {
	if r.summary.GetLocal() != nil {
		return fmt.Errorf("read the result: %w", err)
	}
	return fmt.Errorf("read the result: %w; job %s is still running", err, id)
}

// clientReadsResult reports whether the client reads the job's result from the coordinator. It is false if the
// workers write the result, if the caller wants no result, or if the job is only planned.
func (r *jobRun) clientReadsResult() bool {
	return r.Output != nil && !r.PlanOnly && !WorkersWriteResult(r.spec)
}

// WorkersWriteResult reports whether the workers write a job's result themselves: to its sink, or to the
// standard output of a stream.
func WorkersWriteResult(spec *pb.JobSpec) bool {
	return !jobspec.ResultGoesToClient(spec.GetSink()) || spec.GetFollow() != nil
}

// copyResultToOutput copies a job's result to r.Output. If the job restarts with wider column types, and the
// output is a file, copyResultToOutput empties the file and copies the new result.
func (r *jobRun) copyResultToOutput(rpcCtx context.Context, job *pb.Job) error {
	read := func() error {
		result, err := r.client.Result(rpcCtx, job.GetId(), api.AcceptingPieces(), api.AllowPartial())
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

// outcomeError returns the error that best explains how a job ended, or nil. The job's own failure takes
// precedence over an error from reading the result (readErr), because a failed job also makes the read
// fail.
func (r *jobRun) outcomeError(ctx context.Context, job *pb.Job, readErr error) error {
	switch {
	case r.Output != nil && r.Output.Err() != nil:
		return preferInterruptCause(ctx, fmt.Errorf("write the result: %w", r.Output.Err()))
	case job.GetState() == pb.JobState_JOB_STATE_CANCELLED && !r.readsPreRetryResult:
		return preferInterruptCause(ctx, jobCancelledError(job))
	case job.GetState() == pb.JobState_JOB_STATE_FAILED && !r.readsPreRetryResult:
		return jobFailedError(job)
	case readErr != nil && api.CodeOf(readErr) == api.Conflict && r.clientCommitsBookmark():
		return fmt.Errorf("the result doesn't count as delivered: %w", readErr)
	case readErr != nil:
		return fmt.Errorf("read the result: %w", readErr)
	case r.spec.GetFollow() != nil: // an interrupted stream still ends as done, so only ctx shows the interruption
		return context.Cause(ctx)
	}
	return nil
}

// jobFailedError returns the error of a failed job.
func jobFailedError(job *pb.Job) error {
	return &api.Error{Code: api.Failed, Message: view.FailureSubject(job) + " failed: " + job.GetFailure().GetMessage(), Failure: job.GetFailure()}
}

// jobCancelledError returns the error of a cancelled job, with the reason from its notes.
func jobCancelledError(job *pb.Job) error {
	state := "cancelled"
	if n := note.Cancelled.FindIn(job.GetNotes()); n != nil {
		state += ": " + n.Values["reason"]
	}
	return rpc.Errorf(api.Cancelled, "the job was %s", state)
}

// reportEndedJob adds details after a job has ended. If the job was only planned, it passes the plan to
// r.Explained. Otherwise it emits a note about any dropped late records. It also emits the dead letters if
// the caller wants them.
func (r *jobRun) reportEndedJob(rpcCtx context.Context, job *pb.Job) (err error) {
	if r.PlanOnly && api.HasResult(job) {
		explained, err := rpc.ExplainJob(rpcCtx, r.client, job.GetId())
		r.OnPlan(explained)
		return err
	}
	if r.OnJobDetail != nil && api.HasResult(job) {
		seen, err := r.client.Inspect(rpcCtx, &pb.InspectRequest{Jobs: []string{job.GetId()}})
		if err != nil {
			return fmt.Errorf("read the times of the stages: %w", err)
		}
		for _, detail := range seen.GetJobs() {
			r.OnJobDetail(detail)
		}
	}
	r.emitConversionNotes(job)
	r.emitNewJobNotices(job)
	// Warn that some outputs may lack records. That isn't so if only whole program invocations failed, because a failed
	// invocation writes no output.
	if jobspec.SkipsExistingOutputs(r.spec) && deadLetterCount(job) > 0 && !view.OnlyInvocationsFailed(job.GetStats()) {
		r.emitNote(note.IncompleteOutputs.New())
	}
	dropsLate := r.spec.GetFollow() != nil && !r.spec.GetFollow().GetKeepLate()
	if late := job.GetStats().GetCounters().GetCustom()["late"]; late > 0 && dropsLate {
		r.emitNote(note.DroppedLate.New("records", view.FormatCount(late, "late record was", "late records were")))
	}
	return r.emitDeadLetters(rpcCtx, job)
}

// watchProgress emits a job's progress until the job ends.
func (r *jobRun) watchProgress(rpcCtx context.Context, id string) error {
	var idleSince atomic.Pointer[time.Time]    // when the job became idle; nil while a batch runs
	var lastStatusAt atomic.Pointer[time.Time] // when the last state arrived
	idleSince.Store(new(time.Now()))
	lastStatusAt.Store(new(time.Now()))
	if r.WantWaiting {
		defer runInBackground(rpcCtx, func(ctx context.Context) { r.pollWaitReasons(ctx, id, &idleSince, &lastStatusAt) })()
	}
	for job, err := range r.client.Watch(rpcCtx, id) {
		if err != nil {
			return cmp.Or(context.Cause(rpcCtx), err)
		}
		lastStatusAt.Store(new(time.Now()))
		if job.GetStats().GetBatchesRunning() > 0 {
			idleSince.Store(nil)
		} else {
			idleSince.CompareAndSwap(nil, new(time.Now()))
		}
		r.restoreInputNames(job)
		r.latestJobStatus.Store(job)
		r.emit(&pb.Event{Kind: &pb.Event_Progress{Progress: job}})
		// A stream may never end, so emit its notices and dead letters while it runs.
		if job.GetFollows() && !r.PlanOnly && !api.Ended(job.GetState()) {
			r.emitNewJobNotices(job)
			r.emitDeadLetters(rpcCtx, job) //nolint:errcheck // the next status tries again, and so does report
		}
	}
	return nil
}

// waitReasonPollInterval is how long a job must be idle before the runner asks the coordinator why the job
// waits. It is also the time between two such requests.
const waitReasonPollInterval = time.Second

// statusSilenceThreshold is how long the runner waits for the next status of a running job. After that, it asks the
// coordinator why the job waits, even if the job didn't look idle.
const statusSilenceThreshold = 5 * time.Second

// pollWaitReasons asks the coordinator periodically why an idle job waits. It emits an event whenever the reasons
// change. It also asks when no status arrives. That happens if the coordinator's store fails, for example on a
// full disk, and the coordinator then answers with the store's error.
func (r *jobRun) pollWaitReasons(ctx context.Context, id string, idleSince, lastStatusAt *atomic.Pointer[time.Time]) {
	var emitted []string
	for ticks := time.Tick(waitReasonPollInterval); ; {
		select {
		case <-ctx.Done():
			return
		case <-ticks:
		}
		var reasons []string
		since := idleSince.Load()
		if isIdle := since != nil && time.Since(*since) >= waitReasonPollInterval; isIdle || time.Since(*lastStatusAt.Load()) >= statusSilenceThreshold {
			// Only an error from the coordinator's store is shown here. r.watch reports all other errors.
			switch waiting, err := rpc.GetWaitReasons(api.WithRetryTimeout(ctx, 0), r.client, id); {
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

// cancelJob asks the coordinator to cancel the job, and doesn't wait for the job to end. It is no error if
// the job has already ended.
func (r *jobRun) cancelJob(rpcCtx context.Context, reason string) {
	id := r.latestJobStatus.Load().GetId()
	_, err := r.client.Cancel(api.WithRetryTimeout(rpcCtx, api.DefaultRetryTimeout), id, reason)
	if err != nil && api.CodeOf(err) != api.Conflict && r.latestJobStatus.Load().GetEnded() == nil {
		r.emitNoticef("job %s could not be cancelled: %v", id, err)
		if r.abortLocalCluster != nil && api.CodeOf(err) == api.Unavailable {
			r.abortLocalCluster()
		}
	}
}

// cancelJobAfter handles an interruption: it emits a "cancelling" event now, and cancels the job after the
// given delay.
func (r *jobRun) cancelJobAfter(ctx, rpcCtx context.Context, delay time.Duration) {
	time.AfterFunc(delay, func() { r.cancelJob(rpcCtx, context.Cause(ctx).Error()) })
	r.emitActivity(&pb.Activity{Kind: pb.ActivityKind_ACTIVITY_KIND_CANCELLING})
}

// awaitClusterJob waits for a job on a cluster to end, emits its progress, and writes its result. An
// interruption cancels the job if cancelOnInterrupt is set. Otherwise an interruption only ends the
// wait, and the job keeps running.
func (r *jobRun) awaitClusterJob(ctx context.Context, job *pb.Job, cancelOnInterrupt bool) error {
	r.latestJobStatus.Store(job)
	rpcCtx, cancelRPCs := context.WithCancel(api.WithRetryTimeout(context.Background(), api.RetryForever))
	defer cancelRPCs()
	defer context.AfterFunc(ctx, func() {
		if cancelOnInterrupt {
			r.cancelJobAfter(ctx, rpcCtx, 0)
		} else {
			cancelRPCs()
		}
	})()
	var logs sync.WaitGroup
	if r.WantProgramOutput && r.mayHaveProgramOutput() {
		logs.Go(func() { r.tailProgramOutput(rpcCtx, job.GetId()) })
	}
	err := r.awaitJobAndWriteResult(ctx, rpcCtx)
	detached := rpcCtx.Err() != nil
	ended := api.Ended(r.latestJobStatus.Load().GetState())
	if !ended {
		cancelRPCs()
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

// mayHaveProgramOutput reports whether the job may run a program that writes log lines. For other jobs, such as
// SQL queries, the runner doesn't fetch logs, which saves listing the store and waiting for the workers.
func (r *jobRun) mayHaveProgramOutput() bool {
	if r.spec == nil || r.spec.GetFollow() != nil {
		return true
	}
	isProgram := func(s *pb.Stage) bool { return s.GetCommand() != "" || s.GetPython() != "" }
	return !r.PlanOnly && slices.ContainsFunc(jobspec.FlattenedStages(r.spec), isProgram)
}

// tailProgramOutput emits the output of a job's programs until the job ends.
func (r *jobRun) tailProgramOutput(rpcCtx context.Context, id string) {
	for page, err := range r.client.Logs(rpcCtx, id, true) {
		if err != nil && rpcCtx.Err() == nil {
			r.emitNoticef("the programs' output is incomplete: %v", err)
		}
		for _, entry := range page.GetEntries() {
			if !r.preRetryLogEntries[newLogEntryKey(entry)] {
				r.emitProgramOutput(entry)
			}
		}
	}
}

// logEntryKey identifies an entry of a job's log.
type logEntryKey struct {
	worker    string
	batch     uint64
	unixNanos int64
}

func newLogEntryKey(entry *pb.LogEntry) logEntryKey {
	return logEntryKey{entry.GetWorker(), entry.GetBatch(), entry.GetTime().AsTime().UnixNano()}
}

// fetchLogEntryKeys returns the current entries of a job's log, so that a retry doesn't emit them again. It ignores
// errors, because the only harm is that an entry is emitted twice.
func fetchLogEntryKeys(ctx context.Context, client *api.Client, id string) map[logEntryKey]bool {
	entries := map[logEntryKey]bool{}
	for page := range client.Logs(ctx, id, false) {
		for _, entry := range page.GetEntries() {
			entries[newLogEntryKey(entry)] = true
		}
	}
	return entries
}
