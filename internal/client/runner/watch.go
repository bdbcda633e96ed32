package runner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// This file waits for a job that has started, locally or on a cluster, and delivers its result. While a goroutine emits
// the job's progress (watch_progress.go), the result reaches the client in one of four ways:
//
//   - The workers write it to the job's sink, and the client reads nothing.
//   - The coordinator stores it (Job.Kept), and the client reads it after the job has ended. However, the client that
//     submitted the job prints the result while the job runs, as a local run does.
//   - It isn't stored, so the job waits for a reader, and the client must read it while the job runs.
//   - It belongs to a stream on a cluster, and the client reads each commit, and may confirm it (stream_results.go).
//
// In the second and third cases, the output is committed only after the job has ended with a result.
//
// Many functions take two contexts. ctx ends when the user interrupts the command. rpcCtx is for requests to the
// coordinator, and can outlive ctx, so that the runner can cancel an interrupted job and still see it end.

// awaitClusterJob waits for a job on a cluster to end, emits its progress, and writes its result. An
// interruption cancels the job if r.cancelsOnInterrupt is set. Otherwise an interruption only ends the
// wait, and the job keeps running.
func (r *jobRun) awaitClusterJob(ctx context.Context, job *pb.Job) error {
	r.latestJobStatus.Store(job)
	rpcCtx, cancelRPCs := context.WithCancel(api.WithRetryTimeout(context.Background(), api.RetryForever))
	defer cancelRPCs()

	stopHandlingInterrupt := context.AfterFunc(ctx, func() {
		if !r.cancelsOnInterrupt || errors.Is(context.Cause(ctx), errOtherSender) {
			cancelRPCs()
			return
		}
		r.emitCancelling()
		r.commitStreamOutput(rpcCtx)
		if !r.cancelJob(rpcCtx, context.Cause(ctx).Error()) {
			cancelRPCs()
		}
	})
	defer stopHandlingInterrupt()

	var logs sync.WaitGroup
	if r.WantProgramOutput && r.mayHaveProgramOutput() {
		logs.Go(func() { r.tailProgramOutput(rpcCtx, job.GetId()) })
	}

	err := r.awaitJobAndWriteResult(ctx, rpcCtx)
	wasDetached := rpcCtx.Err() != nil // an interruption has ended the wait, but not the job
	hasEnded := api.Ended(r.latestJobStatus.Load().GetState())

	// The log of an ended job is read to its end, but that of a running job has no end to wait for.
	if !hasEnded {
		cancelRPCs()
	}
	logs.Wait()

	if err == nil || !wasDetached {
		return err
	}
	if hasEnded {
		return context.Cause(ctx)
	}
	return &interruptedError{fmt.Sprintf(stillRunningAdvice, job.GetId()), context.Cause(ctx)}
}

const stillRunningAdvice = "stopped waiting, but job %s is still running; use millrace get --watch %[1]s or millrace cancel %[1]s"

// awaitJobAndWriteResult watches the job in r.latestJobStatus until it ends, and writes its result to r.Output. The
// returned error describes how the job ended.
func (r *jobRun) awaitJobAndWriteResult(ctx, rpcCtx context.Context) error {
	job := r.latestJobStatus.Load()
	id := job.GetId()
	endObserver := r.startObserver(rpcCtx, id)
	defer endObserver()

	watchCtx, stopWatching := context.WithCancelCause(rpcCtx)
	defer stopWatching(nil)
	watchDone := make(chan error, 1)
	go func() { watchDone <- r.watchProgress(watchCtx, id) }()

	if err := r.prepareIncrementalOutput(rpcCtx, id); err != nil {
		stopWatching(err)
		<-watchDone
		return err
	}

	var streamErr error
	isStreamed := r.readsWhileJobRuns(job)
	if isStreamed {
		streamErr = r.streamResult(rpcCtx, job, stopWatching)
	}
	if err := <-watchDone; err != nil {
		return err
	}

	endedJob := r.latestJobStatus.Load()
	readErr := r.finishResultDelivery(rpcCtx, endedJob, isStreamed, streamErr)
	r.isResultUndelivered = api.HasResult(endedJob) && readErr != nil
	r.addResultToSummary(endedJob)

	// Even a failed job has notices and dead letters to report.
	outcomeErr := r.outcomeError(ctx, endedJob, readErr)
	reportErr := r.reportEndedJob(rpcCtx, endedJob)
	return cmp.Or(outcomeErr, reportErr)
}

// readsWhileJobRuns reports whether the client reads a job's result before the job has ended. A kept result is read
// early only by the command that submitted the job, and only if somebody can see it early. Nobody sees a file before
// it is complete, and an incremental job's rows would be printed again if the job then failed.
func (r *jobRun) readsWhileJobRuns(job *pb.Job) bool {
	if !r.clientReadsResult() {
		return false
	}
	if !job.GetKept() || job.GetFollows() {
		return true
	}
	isOwnRunningJob := r.submitResponse != nil && !api.Ended(job.GetState())
	return isOwnRunningJob && r.Output.Path() == "" && !r.clientCommitsBookmark()
}

// streamResult copies the result of a running job to r.Output. A failure ends the wait for the job. After a write
// error, the job is cancelled if its result isn't kept, because it may never end without a reader. A kept job is
// treated as it is after an interruption.
func (r *jobRun) streamResult(rpcCtx context.Context, job *pb.Job, stopWatching context.CancelCauseFunc) error {
	var options []api.ResultOption
	if job.GetKept() {
		options = append(options, api.Following())
	}
	err := r.copyResultToOutput(rpcCtx, job, options...)
	switch {
	case r.Output.Err() != nil && (!job.GetKept() || r.cancelsOnInterrupt):
		r.cancelJob(rpcCtx, "the result could not be written")
	case r.Output.Err() != nil && r.isJobStillRunning(rpcCtx, job.GetId()):
		r.emitNoticef(stillRunningAdvice, job.GetId())
		stopWatching(fmt.Errorf("write the result: %w", r.Output.Err()))
	case err != nil && r.isJobStillRunning(rpcCtx, job.GetId()):
		stopWatching(r.resultReadError(job.GetId(), err))
	}
	return err
}

// finishResultDelivery reads the stored result of an ended job, and commits the output if it is complete. If the result
// was streamed instead, streamErr is the error of streamResult.
func (r *jobRun) finishResultDelivery(rpcCtx context.Context, job *pb.Job, wasStreamed bool, streamErr error) error {
	hasFailedRetry := job.GetHasEarlierResult()
	switch {
	case !r.clientReadsResult():
		return streamErr
	case !api.HasResult(job) && !wasStreamed:
		// The read only returns the job's failure, but the coordinator keeps the job until somebody has read that.
		return r.copyResultToOutput(rpcCtx, job)
	case !api.HasResult(job):
		return streamErr
	case hasFailedRetry && r.clientCommitsBookmark():
		return streamErr // an incremental job has delivered its earlier result, and there is nothing to add
	case !wasStreamed:
		if err := r.copyResultToOutput(rpcCtx, job); err != nil {
			return err
		}
	case streamErr != nil || hasFailedRetry:
		return streamErr // what was streamed is incomplete, so don't commit it
	}
	return r.commitResult(rpcCtx, job)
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

// isJobStillRunning asks the coordinator whether a job is still running. The status in r.latestJobStatus may be out of
// date.
func (r *jobRun) isJobStillRunning(rpcCtx context.Context, id string) bool {
	job, err := r.client.Get(rpcCtx, id)
	return err == nil && !api.Ended(job.GetState())
}

// resultReadError returns the error to report when reading the result of a running job fails. For a job on a cluster,
// the error says that the job is still running. That job is not cancelled, because it may have another reader, unless
// it depends on this command for its input.
func (r *jobRun) resultReadError(id string, err error) error {
	if r.summary.GetLocal() != nil || r.isOnlyPossibleSender() {
		return fmt.Errorf("read the result: %w", err)
	}
	return fmt.Errorf("read the result: %w; job %s is still running", err, id)
}

// clientReadsResult reports whether the client reads the job's result from the coordinator. It is false if the
// workers write the result, if the caller wants no result, or if the job is only planned.
func (r *jobRun) clientReadsResult() bool {
	isLocalStream := r.spec.GetFollow() != nil && r.summary.GetLocal() != nil // its worker writes to r.Output
	return r.Output != nil && !r.PlanOnly && jobspec.ResultGoesToClient(r.spec.GetSink()) && !isLocalStream
}

// ReturnsFiniteResult reports whether a job is not a stream, and returns its result to the client.
func ReturnsFiniteResult(spec *pb.JobSpec) bool {
	return jobspec.ResultGoesToClient(spec.GetSink()) && spec.GetFollow() == nil
}

// copyResultToOutput copies a job's result to r.Output. If the job restarts with wider column types, and the
// output is a file, copyResultToOutput empties the file and copies the new result.
func (r *jobRun) copyResultToOutput(rpcCtx context.Context, job *pb.Job, options ...api.ResultOption) error {
	if job.GetFollows() {
		return r.followStreamResults(rpcCtx, job)
	}

	options = append(options, api.AcceptingPieces(), api.AllowPartial())
	read := func() error {
		result, err := r.client.Result(rpcCtx, job.GetId(), options...)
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
		return fmt.Errorf("the result could not be read in full, so the job's progress was not saved: %w", readErr)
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
		state += ": " + view.Sanitize(n.Values["reason"])
	}
	return rpc.Errorf(api.Cancelled, "the job was %s", state)
}

// reportEndedJob passes the details of an ended job to the caller: its plan if the job was only planned, and otherwise
// its notices, warnings about missing records, and dead letters.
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
	if late := job.GetStats().GetCounters().GetCustom()["late"]; late > 0 && r.spec.GetFollow().GetDropLate() {
		r.emitNote(note.DroppedLate.New("records", view.FormatCount(late, "late record was", "late records were")))
	}
	return r.emitDeadLetters(rpcCtx, job)
}

// lastCommitTimeout is how long an interrupted command waits for its stream's last commit. The Python package kills a
// command that takes 20 seconds to stop.
const lastCommitTimeout = 15 * time.Second

// commitStreamOutput makes a stream that is about to be cancelled commit the results that it has buffered for its
// sink. It pauses the stream, whose driver then writes a checkpoint and ends. Results for the client are not buffered,
// and the coordinator's own, shorter wait for a checkpoint saves their dead letters.
func (r *jobRun) commitStreamOutput(rpcCtx context.Context) {
	job := r.latestJobStatus.Load()
	if !job.GetFollows() || jobspec.ResultGoesToClient(r.spec.GetSink()) {
		return
	}
	ctx, cancel := context.WithTimeout(rpcCtx, lastCommitTimeout)
	defer cancel()

	// A stream that is still being planned has no results. After an error, cancelJob meets the same one, and reports it.
	if paused, err := r.client.Pause(ctx, job.GetId()); err != nil || paused.GetState() != pb.JobState_JOB_STATE_RUNNING {
		return
	}
	for paused, err := range r.client.Watch(ctx, job.GetId()) {
		if err != nil {
			r.emitNoticef("job %s did not commit its last results within %v, so its output lacks them", job.GetId(), lastCommitTimeout)
		}
		if paused.GetStats().GetBatchesRunning() == 0 {
			return
		}
	}
}

// cancelJob asks the coordinator to cancel the job, and doesn't wait for the job to end. It is no error if
// the job has already ended. It returns false if the job may keep running.
func (r *jobRun) cancelJob(rpcCtx context.Context, reason string) bool {
	id := r.latestJobStatus.Load().GetId()
	_, err := r.client.Cancel(api.WithRetryTimeout(rpcCtx, api.DefaultRetryTimeout), id, reason)
	if err == nil {
		return true
	}
	if hasEnded := api.CodeOf(err) == api.Conflict || r.latestJobStatus.Load().GetEnded() != nil; hasEnded {
		return true
	}

	r.emitNoticef("job %s could not be cancelled: %v", id, err)
	if r.abortLocalCluster != nil && api.CodeOf(err) == api.Unavailable {
		r.abortLocalCluster()
	}
	return false
}

func (r *jobRun) emitCancelling() {
	r.emitActivity(&pb.Activity{Kind: pb.ActivityKind_ACTIVITY_KIND_CANCELLING})
}
