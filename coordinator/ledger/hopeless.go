package ledger

import (
	"fmt"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// looks is how often a job is looked at while the time runs that it may wait for a worker.
const looks = 4

// lookLater has a job looked at that no worker may be able to run.
func (l *Ledger) lookLater(j *job) {
	l.at(l.now.Add(l.cfg.WaitForWorker/looks), hopeDue{j.ID})
}

// hopeDue ends a job that no worker could have run for too long.
func (l *Ledger) hopeDue(id plan.JobID) {
	j := l.jobs[id]
	if j == nil {
		return
	}
	reasons := l.Hopeless(id)
	if reasons == nil || l.fleet.Attached() == 0 { // a fleet may be started for it
		j.hoped = l.now
	}
	if l.now.Sub(j.hoped) < l.cfg.WaitForWorker {
		l.lookLater(j)
		return
	}
	l.endJob(j, state.PhaseFailed, state.Fault{Class: plan.ClassUnable, Reason: fmt.Sprintf("no worker could run it for %v (the coordinator's --wait-for-worker): %s",
		l.cfg.WaitForWorker, why.Sentence(reasons))})
}

// Hopeless returns why no worker that is here can run what is next of a job, however free it
// may be; nil when one can, and when the job itself is what waits.
func (l *Ledger) Hopeless(id plan.JobID) []why.Reason {
	j := l.jobs[id]
	if j == nil || j.leases > 0 || l.holds(j).Kind != why.Nothing {
		return nil
	}
	t := l.next(j.work)
	if t == nil || l.fleet.Some(func(w *workers.Worker) bool { return w.Session == 0 || l.suits(t, w).Kind == why.Nothing }) {
		return nil
	}
	return l.explainWorkers(t)
}
