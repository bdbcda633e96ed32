package agent

import (
	"context"
	"errors"
	"maps"
	"slices"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// When the coordinator reports that a job has ended or stopped, the agent queues a jobCleanup. The cleanup closes the
// job's steps, flushes its log and removes its files. It starts once the job's running attempts have returned, so
// startReadyCleanups is called after every response and every attempt.

// jobCleanup removes the programs and files of a job that has ended or stopped. A retry of the job has the
// same number, and may start at once. So the order is fixed:
//  1. The attempts that were running at the job's end return.
//  2. The cleanup runs.
//  3. The attempts of the retry begin. Otherwise the cleanup could remove their files.
type jobCleanup struct {
	job             uint64
	jobContexts     []*workpb.JobContext // identify the output files to remove; if nil, the files stay
	attemptsToAwait []*activeAttempt     // the attempts that must return first
	hasStarted      bool
	done            chan struct{} // closed when the cleanup has finished
}

// endJob forgets an ended job, and queues a cleanup that also removes its uncommitted output files.
func (a *Agent) endJob(job uint64) {
	c := a.queueJobCleanup(job)
	if state := a.jobsByNumber[job]; state != nil {
		c.jobContexts = slices.Collect(maps.Values(state.contextByRetry))
		delete(a.jobsByNumber, job)
	}
}

// queueJobCleanup queues a cleanup that ends a job's programs and removes its uploaded files. Its outputs stay.
func (a *Agent) queueJobCleanup(job uint64) *jobCleanup {
	a.dropLocalOutputs(a.shuffleServer.StopAcceptingPartnerCopies(job))
	c := &jobCleanup{job: job, done: make(chan struct{})}
	for _, active := range a.attemptsByFence {
		if active.lease.GetRange().GetJob() == job {
			c.attemptsToAwait = append(c.attemptsToAwait, active)
		}
	}
	a.pendingCleanups = append(a.pendingCleanups, c)
	return c
}

// startReadyCleanups starts the cleanups that no longer wait for any attempt. It also forgets the finished cleanups.
func (a *Agent) startReadyCleanups() {
	a.pendingCleanups = slices.DeleteFunc(a.pendingCleanups, (*jobCleanup).isDone)
	for _, c := range a.pendingCleanups {
		if !c.hasStarted && !slices.ContainsFunc(c.attemptsToAwait, a.isAttemptRunning) {
			a.startCleanup(c)
		}
	}
}

func (c *jobCleanup) isDone() bool {
	select {
	case <-c.done:
		return true
	default:
		return false
	}
}

// isAttemptRunning reports whether an attempt is still in progress.
func (a *Agent) isAttemptRunning(active *activeAttempt) bool {
	return a.attemptsByFence[fenceFromProto(active.lease.GetFence())] == active
}

// startCleanup runs a cleanup in the background. A program can be slow to exit, and must not block the session.
func (a *Agent) startCleanup(c *jobCleanup) {
	c.hasStarted = true
	a.verifiedContextsByJob.Delete(c.job)
	a.goroutines.Go(func() {
		defer close(c.done)
		// Programs may print while they exit, so close the steps before the log. The files come last, because the
		// job's client is waiting for the log.
		closeErr := a.runner.CloseJobSteps(c.job)
		a.processPool.AwaitStepsClosed(c.job)
		a.flushJobLog(c.job)
		if err := errors.Join(closeErr, a.runner.CleanUpJob(c.job, c.jobContexts...)); err != nil {
			a.logger.Warn("files of a job could not be removed", "job", c.job, "error", err)
		}
	})
}

// flushJobLog writes the rest of an ended job's log in the background, and then notifies the coordinator.
func (a *Agent) flushJobLog(job uint64) {
	wait := a.runner.JobLogs.EndJob(job)
	a.goroutines.Go(func() {
		wait()
		a.runLocked(func() {
			if a.sessionMachine.IsAttached() {
				a.sessionConn.addToUnsentRequest(func(request *workpb.SessionRequest) {
					request.LogFlushedJobs = append(request.LogFlushedJobs, job)
				})
			}
		})
	})
}

// pendingCleanupsForJob returns a job's unfinished cleanups. A new attempt of the job must wait for them.
func (a *Agent) pendingCleanupsForJob(job uint64) (list []*jobCleanup) {
	for _, c := range a.pendingCleanups {
		if c.job == job {
			list = append(list, c)
		}
	}
	return list
}

// awaitCleanups waits until the earlier runs of the attempt's job are cleaned up, or ctx ends.
func (active *activeAttempt) awaitCleanups(ctx context.Context) {
	for _, c := range active.cleanupsToAwait {
		select {
		case <-c.done:
		case <-ctx.Done():
		}
	}
}

// cleanUpAtExit runs the remaining cleanups, and waits for them. All attempts must have returned. The jobs of
// a single-user worker end with the worker, so they are cleaned up too.
func (a *Agent) cleanUpAtExit() {
	if a.config.IsSingleUser {
		for _, job := range a.knownJobNumbers() {
			if keeps := a.config.KeepsUncommittedFiles; keeps != nil && keeps() {
				a.queueJobCleanup(job)
			} else {
				a.endJob(job)
			}
		}
	}

	for _, c := range a.pendingCleanups {
		if !c.hasStarted {
			a.startCleanup(c)
		}
	}
	a.goroutines.Wait()
}
