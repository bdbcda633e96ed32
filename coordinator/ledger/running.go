package ledger

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Leases returns a job's active leases, oldest first, up to the given limit.
func (l *Ledger) Leases(id plan.JobID, limit int, at plan.Time) []why.Lease {
	return l.viewLeases(l.leasesOf(l.jobs[id]), limit, at)
}

// viewLeases sorts leases by age, and returns views of the oldest ones.
func (l *Ledger) viewLeases(leases []*lease, limit int, at plan.Time) []why.Lease {
	slices.SortFunc(leases, func(a, b *lease) int {
		return cmp.Or(cmp.Compare(a.granted, b.granted), cmp.Compare(a.fence.Lease, b.fence.Lease))
	})
	list := make([]why.Lease, min(len(leases), limit))
	for i := range list {
		x := leases[i]
		t := x.batch
		usual := t.estimate(x.worker)
		// Estimate how much longer the lease will wait for a network link.
		onLink := max(usual-t.ownEstimate(x.worker)-linkTime(x.link.wait), 0)
		list[i] = why.Lease{
			Fence: x.fence, Worker: x.worker.Worker, Kind: t.kind, Range: t.rangeOf(), Batch: t.number, Attempt: t.tries, SlowRecord: x.slowRecord,
			Age: max(at, l.now).Sub(x.granted), Usual: usual, Left: l.timeLeft(x) + onLink, Waits: x.waits(), Read: x.read,
		}
		if t.kind == plan.KindProcess && t.stage.scans() {
			list[i].Ends = t.stage.layout.Ends(t.from, t.to)
		}
	}
	return list
}

// leasesOf returns a job's active leases, in no order.
func (l *Ledger) leasesOf(j *job) (leases []*lease) {
	if j == nil || j.leases == 0 {
		return nil
	}
	for _, k := range j.openStages {
		leases = append(leases, k.activeLeases()...)
	}
	return leases
}

// activeLeases returns a stage's leases, in no order.
func (k *stage) activeLeases() []*lease {
	leases := slices.Concat(k.duplicates, k.executors.leases)
	for _, x := range k.batches.List {
		if x.Value.phase == batchLeased {
			leases = append(leases, x.Value.lease)
		}
	}
	return leases
}

// remaining estimates a job's remaining time. The argument bySpeed is an estimate from the job's overall speed.
// The result is that estimate, or the remaining time of the job's slowest lease if that is longer.
func (l *Ledger) remaining(j *job, bySpeed plan.Duration) plan.Duration {
	if bySpeed < 0 {
		return bySpeed
	}
	for _, x := range l.leasesOf(j) {
		switch share := x.shareDone(); {
		case x.duplicate || x.batch.stage.role == roleStream:
		case share > 0:
			bySpeed = max(bySpeed, plan.Duration(float64(x.age(l.now))*(1-share)/max(share, 1-mostDone)))
		default:
			bySpeed = max(bySpeed, l.timeLeft(x))
		}
	}
	return bySpeed
}

// Failing describes a failed batch of a live job, so that the batch can be replayed. The result is a lease without
// a fence, or nil if no batch has failed.
func (l *Ledger) Failing(id plan.JobID) *workpb.Lease {
	j := l.jobs[id]
	if j == nil {
		return nil
	}
	for _, k := range j.openStages {
		for _, x := range k.batches.List {
			if t := x.Value; t.lastErr.attempt > 0 {
				d := l.describe(&lease{batch: t, slots: 1})
				d.Kind, d.Attempt = t.purpose(), t.lastErr.attempt
				return d
			}
		}
	}
	return nil
}

// StreamLease looks up a lease by its fence, and returns the lease's job and kind. It succeeds only if the worker
// holds the lease as a stream's keeper or executor.
func (l *Ledger) StreamLease(worker plan.WorkerID, fence plan.Fence) (job plan.JobID, kind plan.Kind, held bool) {
	x := l.leases[fence]
	if x == nil || x.worker != l.fleet.Get(worker) || x.batch.stage.role != roleStream {
		return 0, 0, false
	}
	return x.batch.stage.job.ID, x.kind, true
}
