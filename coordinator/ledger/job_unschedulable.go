package ledger

import (
	"fmt"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// runnableChecks is how many times within Config.WaitForWorker the ledger checks whether any worker can run a job.
const runnableChecks = 4

// checkRunnableLater schedules the next check of whether any worker can run the job (runnableDue).
func (l *Ledger) checkRunnableLater(job *job) {
	l.scheduleJob(job, l.now.Add(l.cfg.WaitForWorker/runnableChecks), l.runnableDue)
}

// runnableDue fails a job if no worker has been able to run it for the duration Config.WaitForWorker.
func (l *Ledger) runnableDue(job *job) {
	reasons := l.WhyUnschedulable(job.ID)
	// In a cluster without workers or pools, the job keeps waiting, because workers may still be started.
	unstarted := l.fleet.AttachedCount() == 0 && len(l.pools) == 0
	if reasons == nil || unstarted || l.fitPool(l.next(l.neediest(job))) != nil {
		job.runnableAt = l.now
	}
	if l.now.Sub(job.runnableAt) < l.cfg.WaitForWorker {
		l.checkRunnableLater(job)
		return
	}
	l.endJob(job, state.PhaseFailed, &facts.Fault{Class: model.ClassIneligible, Reason: fmt.Sprintf("no worker could run it for %v (the coordinator's --wait-for-worker): %s",
		l.cfg.WaitForWorker, placement.FormatReasons(reasons))})
}

// WhyUnschedulable returns the reasons why no known worker could run a job's next batch, even with a free slot. It returns
// nil if some worker could run the batch, if a pool is about to start such a worker, or if the job waits for
// another reason.
func (l *Ledger) WhyUnschedulable(id model.JobID) []placement.Reason {
	job := l.jobs[id]
	if job == nil || job.leases > 0 || l.blocked(l.neediest(job)).Kind != placement.OK {
		return nil
	}
	batch := l.next(l.neediest(job))
	if batch == nil || l.fleet.AnyWorker(func(worker *workers.Worker) bool {
		return worker.Session == 0 || l.canFinish(batch, worker).Kind == placement.OK
	}) {
		return nil
	}
	if p := l.fitPool(batch); p != nil && p.Reason == "" {
		return nil
	}
	return slices.Concat(l.explainWorkers(batch), l.explainPools(batch))
}
