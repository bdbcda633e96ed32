package ledger

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Leases returns a job's active leases, oldest first, up to the given limit.
func (l *Ledger) Leases(id model.JobID, limit int, at model.Time) []placement.LeaseView {
	return l.viewLeases(l.leasesOf(l.jobs[id]), limit, at)
}

// viewLeases sorts leases by age, and returns views of the oldest ones.
func (l *Ledger) viewLeases(leases []*lease, limit int, at model.Time) []placement.LeaseView {
	slices.SortFunc(leases, func(a, b *lease) int {
		return cmp.Or(cmp.Compare(a.granted, b.granted), cmp.Compare(a.fence.LeaseNumber, b.fence.LeaseNumber))
	})
	list := make([]placement.LeaseView, min(len(leases), limit))
	for i := range list {
		lease := leases[i]
		batch := lease.batch
		usual := batch.estimate(lease.worker)
		// Estimate how much longer the lease will wait for a network link.
		onLink := max(usual-batch.ownEstimate(lease.worker)-linkTime(lease.link.wait), 0)
		list[i] = placement.LeaseView{
			Fence:            lease.fence,
			Worker:           lease.worker.ID,
			Kind:             batch.kind,
			Range:            batch.rangeOf(),
			Batch:            batch.number,
			Attempt:          batch.tries,
			SlowRecord:       lease.slowRecord,
			Age:              max(at, l.now).Sub(lease.granted),
			ExpectedDuration: usual,
			TimeLeft:         l.timeLeft(lease) + onLink,
			IsQueued:         lease.waits(),
			Progress:         lease.read,
		}
		if batch.kind == model.KindProcess && batch.stage.scans() {
			list[i].FirstAndLastSplit = batch.stage.layout.FirstAndLastSplit(batch.from, batch.to)
		}
	}
	return list
}

// remaining estimates a job's remaining time. The argument bySpeed is an estimate from the job's overall speed.
// The result is that estimate, or the remaining time of the job's slowest lease if that is longer.
func (l *Ledger) remaining(job *job, bySpeed model.Duration) model.Duration {
	if bySpeed < 0 {
		return bySpeed
	}
	for _, lease := range l.leasesOf(job) {
		switch share := lease.shareDone(); {
		case lease.duplicate || lease.batch.stage.role == roleStream:
		case share > 0:
			bySpeed = max(bySpeed, model.Duration(float64(lease.age(l.now))*(1-share)/max(share, 1-mostDone)))
		default:
			bySpeed = max(bySpeed, l.timeLeft(lease))
		}
	}
	return bySpeed
}

// Failing describes a failed batch of a live job, so that the batch can be replayed. The result is a lease without
// a fence, or nil if no batch has failed.
func (l *Ledger) Failing(id model.JobID) *workpb.Lease {
	job := l.jobs[id]
	if job == nil {
		return nil
	}
	for _, stage := range job.openStages {
		for _, x := range stage.batches.List {
			if batch := x.Value; batch.lastErr.attempt > 0 {
				d := l.describe(&lease{batch: batch, slots: 1})
				d.Kind = batch.purpose()
				d.Attempt = batch.lastErr.attempt
				return d
			}
		}
	}
	return nil
}

// StreamLease looks up a lease by its fence, and returns the lease's job and kind. It succeeds only if the worker
// holds the lease as a stream's driver or executor.
func (l *Ledger) StreamLease(worker model.WorkerID, fence model.Fence) (job model.JobID, kind model.LeaseKind, held bool) {
	lease := l.leases[fence]
	if lease == nil || lease.worker != l.fleet.Get(worker) || lease.batch.stage.role != roleStream {
		return 0, 0, false
	}
	return lease.batch.stage.job.ID, lease.kind, true
}
