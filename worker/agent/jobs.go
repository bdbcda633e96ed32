package agent

import (
	"context"
	"maps"
	"slices"

	workpb "github.com/millrace/millrace/internal/workv1"
)

// knownJob is the data that the coordinator has sent for a job's later grants.
type knownJob struct {
	contexts []*workpb.JobContext // in order of arrival
	inputs   []*workpb.Output     // of the latest grant
	tables   []*workpb.Outputs
	overflow *workpb.Overflow
	permits  permits
}

// learn keeps a context for the grants that follow it.
func (a *Agent) learn(c *workpb.JobContext) {
	k := a.known[c.GetJob()]
	if k == nil {
		k = &knownJob{}
		a.known[c.GetJob()] = k
	}
	k.contexts = append(k.contexts, c)
}

// complete adds the inputs that the coordinator has left out of a grant, and returns the grant's
// context, or nil. It forgets superseded contexts, but keeps one for each retry of the job, because
// each retry has its own files to remove.
func (k *knownJob) complete(grant *workpb.Lease) *workpb.JobContext {
	if k == nil {
		return nil
	}
	if grant.GetSameInputs() {
		grant.Inputs, grant.Tables, grant.Overflow, grant.SameInputs = k.inputs, k.tables, k.overflow, false
	}
	k.inputs, k.tables, k.overflow = grant.GetInputs(), grant.GetTables(), grant.GetOverflow()
	i := slices.IndexFunc(k.contexts, func(c *workpb.JobContext) bool { return c.GetDigest() == grant.GetContext() })
	if i < 0 {
		return nil
	}
	found := k.contexts[i]
	kept := slices.DeleteFunc(k.contexts[:i], func(c *workpb.JobContext) bool { return c.GetRetry() == found.GetRetry() })
	k.contexts = slices.Delete(k.contexts, len(kept), i)
	return found
}

// ended is a job that is over, with what was there of it then. It may live again, when
// it is retried: what begins then waits until this is tidied.
type ended struct {
	job      uint64
	contexts []*workpb.JobContext
	running  []*running // to their end nothing is removed
	begun    bool
	tidied   chan struct{} // closed when nothing is left
}

// end notes that a job is over.
func (a *Agent) end(job uint64) {
	e := a.release(job)
	if k := a.known[job]; k != nil {
		e.contexts = k.contexts
		delete(a.known, job)
	}
}

// release has a job's programs and uploads freed. Its output files stay.
func (a *Agent) release(job uint64) *ended {
	e := &ended{job: job, tidied: make(chan struct{})}
	for _, r := range a.running {
		if r.lease.GetRange().GetJob() == job {
			e.running = append(e.running, r)
		}
	}
	a.ending = append(a.ending, e)
	return e
}

// endJobs tidies up after the jobs that are over, once nothing of theirs runs.
func (a *Agent) endJobs() {
	a.ending = slices.DeleteFunc(a.ending, (*ended).isTidied)
	for _, e := range a.ending {
		if !e.begun && !slices.ContainsFunc(e.running, a.runs) {
			a.tidy(e)
		}
	}
}

func (e *ended) isTidied() bool {
	select {
	case <-e.tidied:
		return true
	default:
		return false
	}
}

func (a *Agent) runs(r *running) bool { return a.running[fence(r.lease.GetFence())] == r }

// tidy removes what is left of a job, beside the session, which must not wait for programs
// that take their time to end.
func (a *Agent) tidy(e *ended) {
	e.begun = true
	a.verified.Delete(e.job)
	a.workers.Go(func() {
		defer close(e.tidied)
		if err := a.runner.EndJob(e.job, e.contexts...); err != nil {
			a.log.Warn("files of a job could not be removed", "job", e.job, "error", err)
		}
	})
}

// before are the ends of a job that an attempt at it has to wait for.
func (a *Agent) before(job uint64) (list []*ended) {
	for _, e := range a.ending {
		if e.job == job {
			list = append(list, e)
		}
	}
	return list
}

// awaitEnds waits until what an attempt finds is of its own job's life.
func (r *running) awaitEnds(ctx context.Context) {
	for _, e := range r.after {
		select {
		case <-e.tidied:
		case <-ctx.Done():
		}
	}
}

// endRest tidies up after jobs whose end had to wait for what ran, and after all others
// where they end with the worker.
func (a *Agent) endRest() {
	if a.config.Alone {
		for _, job := range a.jobs() {
			if keeps := a.config.KeepsFiles; keeps != nil && keeps() {
				a.release(job)
			} else {
				a.end(job)
			}
		}
	}
	for _, e := range a.ending {
		if !e.begun {
			a.tidy(e)
		}
	}
	a.workers.Wait()
}

// jobs returns the jobs for which the agent keeps any state.
func (a *Agent) jobs() []uint64 {
	return slices.Sorted(maps.Keys(a.known))
}
