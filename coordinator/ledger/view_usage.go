package ledger

import "github.com/millrace/millrace/coordinator/ledger/model"

// SlotUsage counts the attached workers, their slots, and the slots that run a batch.
type SlotUsage struct{ Workers, Slots, BusySlots int }

// SlotUsage returns the current use of the workers. It leaves out a worker that only plans.
func (l *Ledger) SlotUsage() (u SlotUsage) {
	for _, worker := range l.fleet.All() {
		if worker.IsAttached && string(worker.ID) != l.cfg.PlanningWorkerName {
			u.Workers++
			u.Slots += worker.Slots
			u.BusySlots += min(worker.LeasedSlots, worker.Slots)
		}
	}
	return u
}

// HasLeases reports whether any batch of a job is leased to a worker.
func (l *Ledger) HasLeases(id model.JobID) bool {
	job := l.liveJobs[id]
	return job != nil && job.leaseCount > 0
}
