package ledger

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
)

// Leases returns at most limit leases of a job that are out at a time, the oldest first.
func (l *Ledger) Leases(id plan.JobID, limit int, at plan.Time) []why.Lease {
	leases := l.leasesOf(l.jobs[id])
	slices.SortFunc(leases, func(a, b *lease) int {
		return cmp.Or(cmp.Compare(a.granted, b.granted), cmp.Compare(a.fence.Lease, b.fence.Lease))
	})
	list := make([]why.Lease, min(len(leases), limit))
	for i := range list {
		x := leases[i]
		t := x.task
		list[i] = why.Lease{
			Worker: x.worker.Worker, Kind: t.kind, Range: t.rangeOf(), Batch: t.number, Attempt: t.tries,
			Age: max(at, l.now).Sub(x.granted), Usual: t.estimate(x.worker), Left: l.left(x), Waits: l.waits(x), Read: x.read,
		}
		if t.ofSource() {
			list[i].Splits = t.work.job.Layout().Splits(t.from, t.to)
		}
	}
	return list
}

// leasesOf are the leases of a job that are out, in no order.
func (l *Ledger) leasesOf(j *job) (leases []*lease) {
	if j == nil || j.leases == 0 {
		return nil
	}
	k := j.work
	leases = append(leases, k.over...)
	for _, x := range k.tasks.List {
		if x.Value.lease != nil {
			leases = append(leases, x.Value.lease)
		}
	}
	return leases
}

// remaining is how long a job will take: by the speed so far, and at least as long as the
// slowest of what is leased.
func (l *Ledger) remaining(j *job, bySpeed plan.Duration) plan.Duration {
	if bySpeed < 0 {
		return bySpeed
	}
	for _, x := range l.leasesOf(j) {
		if !x.over && !x.task.work.isSerial() {
			bySpeed = max(bySpeed, l.left(x))
		}
	}
	return bySpeed
}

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
