package agent

import (
	"context"
	"maps"
	"slices"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// knownJob holds the data that the coordinator has sent about a job. Later grants refer to this data instead of
// repeating it.
type knownJob struct {
	contexts []*workpb.JobContext // in order of arrival
	inputs   []*workpb.Output     // the inputs of the latest grant
	tables   []*workpb.Outputs
	overflow *workpb.Overflow
	permits  map[uint32]*permits // the permits of each step that has a rate limit
}

// learn stores a job's context, so that later grants can refer to it.
func (a *Agent) learn(c *workpb.JobContext) {
	k := a.known[c.GetJob()]
	if k == nil {
		k = &knownJob{permits: map[uint32]*permits{}}
		a.known[c.GetJob()] = k
	}
	k.contexts = append(k.contexts, c)
}

// complete fills in the inputs that the coordinator has left out of a grant. It returns the grant's context, or
// nil if that is unknown. It also forgets the older contexts, except those from other retries of the job. These
// are needed to remove each retry's files.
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
	i := slices.IndexFunc(k.contexts, func(c *workpb.JobContext) bool { return c.GetDigest() == grant.GetContext() })
	if i < 0 {
		return nil
	}
	found := k.contexts[i]
	kept := slices.DeleteFunc(k.contexts[:i], func(c *workpb.JobContext) bool { return c.GetRetry() == found.GetRetry() })
	k.contexts = slices.Delete(k.contexts, len(kept), i)
	return found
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
		c.contexts = k.contexts
		delete(a.known, job)
	}
}

// release queues a cleanup that ends a job's programs and removes its uploaded files. The job's output files stay.
func (a *Agent) release(job uint64) *cleanup {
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
		if err := a.runner.EndJob(c.job, c.contexts...); err != nil {
			a.log.Warn("files of a job could not be removed", "job", c.job, "error", err)
		}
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
