package ledger

import (
	"fmt"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/factsv1"
)

// runnableChecks is how many times within Config.WaitForWorker the ledger checks whether any worker can run a job.
const runnableChecks = 4

// checkRunnableLater schedules the next check of whether any worker can run the job (runnableDue).
func (l *Ledger) checkRunnableLater(j *job) {
	l.scheduleJob(j, l.now.Add(l.cfg.WaitForWorker/runnableChecks), l.runnableDue)
}

// runnableDue fails a job if no worker has been able to run it for the duration Config.WaitForWorker.
func (l *Ledger) runnableDue(j *job) {
	reasons := l.Hopeless(j.ID)
	// In a cluster without workers or pools, the job keeps waiting, because workers may still be started.
	unstarted := l.fleet.Attached() == 0 && len(l.pools) == 0
	if reasons == nil || unstarted || l.fitPool(l.next(l.neediest(j))) != nil {
		j.runnableAt = l.now
	}
	if l.now.Sub(j.runnableAt) < l.cfg.WaitForWorker {
		l.checkRunnableLater(j)
		return
	}
	l.endJob(j, state.PhaseFailed, &facts.Fault{Class: plan.ClassUnable, Reason: fmt.Sprintf("no worker could run it for %v (the coordinator's --wait-for-worker): %s",
		l.cfg.WaitForWorker, why.Sentence(reasons))})
}

// Hopeless returns the reasons why no known worker could run a job's next batch, even with a free slot. It returns
// nil if some worker could run the batch, if a pool is about to start such a worker, or if the job waits for
// another reason.
func (l *Ledger) Hopeless(id plan.JobID) []why.Reason {
	j := l.jobs[id]
	if j == nil || j.leases > 0 || l.blocked(l.neediest(j)).Kind != why.Nothing {
		return nil
	}
	t := l.next(l.neediest(j))
	if t == nil || l.fleet.Some(func(w *workers.Worker) bool { return w.Session == 0 || l.canFinish(t, w).Kind == why.Nothing }) {
		return nil
	}
	if p := l.fitPool(t); p != nil && p.Reason == "" {
		return nil
	}
	return slices.Concat(l.explainWorkers(t), l.explainPools(t))
}
