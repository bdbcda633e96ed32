package ledger

import "github.com/millrace/millrace/coordinator/ledger/model"

// Usage counts the attached workers, their slots, and the slots that run a batch.
type Usage struct{ Workers, Slots, Busy int }

// Usage returns the current use of the workers. It leaves out a worker that only plans.
func (l *Ledger) Usage() (u Usage) {
	for _, worker := range l.fleet.All() {
		if worker.IsAttached && string(worker.ID) != l.cfg.Planner {
			u.Workers++
			u.Slots += worker.Slots
			u.Busy += min(worker.LeasedSlots, worker.Slots)
		}
	}
	return u
}

// HasLeases reports whether any batch of a job is leased to a worker.
func (l *Ledger) HasLeases(id model.JobID) bool {
	job := l.jobs[id]
	return job != nil && job.leases > 0
}
