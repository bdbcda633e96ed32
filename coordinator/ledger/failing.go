package ledger

import "github.com/millrace/millrace/coordinator/ledger/plan"

// Failing returns a lease of a batch that has failed of a job that goes on, as a worker
// would get it, but for its fence: to be run where nothing of it counts. It is nil when
// there is none.
func (l *Ledger) Failing(id plan.JobID) *plan.Lease {
	j := l.jobs[id]
	if j == nil {
		return nil
	}
	for _, x := range j.work.tasks.List {
		if t := x.Value; t.said.attempt > 0 {
			d := l.describe(&lease{task: t, slots: 1})
			d.Kind, d.Attempt = t.purpose(), t.said.attempt
			return d
		}
	}
	return nil
}
