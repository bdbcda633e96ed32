package agent

import (
	"context"
	"errors"
	"maps"
	"slices"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// knownJob holds the data that the coordinator has sent about a job. Later grants refer to this data instead of
// repeating it. The coordinator keeps the same record; see sentData there.
type knownJob struct {
	arrived  []*workpb.JobContext          // the contexts that wait for their first grant, in order of arrival
	ofStage  map[uint32]*workpb.JobContext // the context of each stage's latest grant in this session
	ofRetry  map[uint32]*workpb.JobContext // the context of each retry's latest grant, to remove that retry's files
	inputs   []*workpb.Output              // the inputs of the latest grant
	tables   []*workpb.Outputs
	overflow *workpb.Overflow
	permits  map[uint32]*permits // the permits of each step that has a rate limit
}

// learn stores a job's context, so that later grants can refer to it.
func (a *Agent) learn(c *workpb.JobContext) {
	k := a.trackJob(c.GetJob())
	k.arrived = append(k.arrived, c)
}

// trackJob returns a job's state, and creates it if necessary. The coordinator announces the end of every such job.
func (a *Agent) trackJob(job uint64) *knownJob {
	k := a.known[job]
	if k == nil {
		k = &knownJob{
			ofStage: map[uint32]*workpb.JobContext{},
			ofRetry: map[uint32]*workpb.JobContext{},
			permits: map[uint32]*permits{},
		}
		a.known[job] = k
	}
	return k
}

// forgetContexts drops the contexts of an earlier session. A new session sends each context again.
func (a *Agent) forgetContexts() {
	for _, k := range a.known {
		k.arrived = nil
		clear(k.ofStage)
	}
}

// complete fills in the inputs that the coordinator has left out of a grant. It returns the grant's context, or
// nil if that is unknown. A new context replaces the earlier context of the grant's stage.
func (k *knownJob) complete(grant *workpb.Lease) *workpb.JobContext {
	if k == nil {
		return nil
	}
	if grant.GetSameInputs() {
		grant.Inputs = k.inputs
		grant.Tables = k.tables
		grant.Overflow = k.overflow
		grant.SameInputs = false
	}
	k.inputs = grant.GetInputs()
	k.tables = grant.GetTables()
	k.overflow = grant.GetOverflow()
	found := k.takeContext(grant.GetContext())
	if found != nil {
		k.ofStage[grant.GetRange().GetStage()] = found
		k.ofRetry[found.GetRetry()] = found
	}
	return found
}

// takeContext returns the context with a digest, or nil. Only if no stage has that context, it takes one that has
// arrived, because the coordinator sends a context only then.
func (k *knownJob) takeContext(digest string) *workpb.JobContext {
	for _, c := range k.ofStage {
		if c.GetDigest() == digest {
			return c
		}
	}
	for i, c := range k.arrived {
		if c.GetDigest() == digest {
			k.arrived = slices.Delete(k.arrived, i, i+1)
			return c
		}
	}
	return nil
}

// cleanup removes the programs and files of a job that has ended or stopped. A retry of the job has the
// same number, and may start at once. So the order is fixed:
//  1. The attempts that were running at the job's end return.
//  2. The cleanup runs.
//  3. The attempts of the retry begin. Otherwise the cleanup could remove their files.
type cleanup struct {
	job      uint64
	contexts []*workpb.JobContext // identify the output files to remove; if nil, the files stay
	running  []*running           // the attempts that must return first
	begun    bool
	done     chan struct{} // closed when the cleanup has finished
}

// end forgets an ended job, and queues a cleanup that also removes its uncommitted output files.
func (a *Agent) end(job uint64) {
	c := a.release(job)
	if k := a.known[job]; k != nil {
		c.contexts = slices.Collect(maps.Values(k.ofRetry))
		delete(a.known, job)
	}
}

// release queues a cleanup that ends a job's programs and removes its uploaded files. The job's output files stay.
func (a *Agent) release(job uint64) *cleanup {
	a.dropHeld(a.shuffleServer.StopAcceptingCopies(job))
	c := &cleanup{job: job, done: make(chan struct{})}
	for _, r := range a.running {
		if r.lease.GetRange().GetJob() == job {
			c.running = append(c.running, r)
		}
	}
	a.cleanups = append(a.cleanups, c)
	return c
}

// startCleanups starts the cleanups that no longer wait for any attempt. It also forgets the finished cleanups.
func (a *Agent) startCleanups() {
	a.cleanups = slices.DeleteFunc(a.cleanups, (*cleanup).isDone)
	for _, c := range a.cleanups {
		if !c.begun && !slices.ContainsFunc(c.running, a.runs) {
			a.startCleanup(c)
		}
	}
}

func (c *cleanup) isDone() bool {
	select {
	case <-c.done:
		return true
	default:
		return false
	}
}

// runs reports whether an attempt is still in progress.
func (a *Agent) runs(r *running) bool { return a.running[fence(r.lease.GetFence())] == r }

// startCleanup runs a cleanup in the background. A program can be slow to exit, and must not block the session.
func (a *Agent) startCleanup(c *cleanup) {
	c.begun = true
	a.verified.Delete(c.job)
	a.workers.Go(func() {
		defer close(c.done)
		// Programs may print while they exit, so close the steps before the log. The files come last, because the
		// job's client is waiting for the log.
		closeErr := a.runner.CloseSteps(c.job)
		a.processes.AwaitSteps(c.job)
		a.flushLog(c.job)
		if err := errors.Join(closeErr, a.runner.EndJob(c.job, c.contexts...)); err != nil {
			a.log.Warn("files of a job could not be removed", "job", c.job, "error", err)
		}
	})
}

// flushLog writes the rest of an ended job's log in the background, and then notifies the coordinator.
func (a *Agent) flushLog(job uint64) {
	wait := a.runner.Logs.End(job)
	a.workers.Go(func() {
		wait()
		a.post(func() {
			if a.machine.Attached() {
				a.link.queue(func(request *workpb.SessionRequest) { request.FlushedLogs = append(request.FlushedLogs, job) })
			}
		})
	})
}

// cleanupsOf returns a job's unfinished cleanups. A new attempt of the job must wait for them.
func (a *Agent) cleanupsOf(job uint64) (list []*cleanup) {
	for _, c := range a.cleanups {
		if c.job == job {
			list = append(list, c)
		}
	}
	return list
}

// awaitCleanups waits until the earlier runs of the attempt's job are cleaned up, or ctx ends.
func (r *running) awaitCleanups(ctx context.Context) {
	for _, c := range r.after {
		select {
		case <-c.done:
		case <-ctx.Done():
		}
	}
}

// cleanUpAtExit runs the remaining cleanups, and waits for them. All attempts must have returned. The jobs of
// a SingleUser worker end with the worker, so they are cleaned up too.
func (a *Agent) cleanUpAtExit() {
	if a.config.SingleUser {
		for _, job := range a.jobs() {
			if keeps := a.config.KeepsFiles; keeps != nil && keeps() {
				a.release(job)
			} else {
				a.end(job)
			}
		}
	}
	for _, c := range a.cleanups {
		if !c.begun {
			a.startCleanup(c)
		}
	}
	a.workers.Wait()
}

// jobs returns the jobs for which the agent keeps any state.
func (a *Agent) jobs() []uint64 {
	return slices.Sorted(maps.Keys(a.known))
}
