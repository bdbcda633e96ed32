package ledger

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// JobLeaseViews returns a job's active leases, oldest first, up to the given limit.
func (l *Ledger) JobLeaseViews(id model.JobID, limit int, at model.Time) []placement.LeaseView {
	return l.buildLeaseViews(l.jobLeases(l.liveJobs[id]), limit, at)
}

// buildLeaseViews sorts leases by age, and returns views of the oldest ones.
func (l *Ledger) buildLeaseViews(leases []*lease, limit int, at model.Time) []placement.LeaseView {
	slices.SortFunc(leases, func(a, b *lease) int {
		return cmp.Or(cmp.Compare(a.grantedAt, b.grantedAt), cmp.Compare(a.fence.LeaseNumber, b.fence.LeaseNumber))
	})

	views := make([]placement.LeaseView, min(len(leases), limit))
	for i := range views {
		lease := leases[i]
		batch := lease.batch
		expected := batch.estimatedDuration(lease.worker)
		// Estimate how much longer the lease will wait for a network link.
		networkWaitLeft := max(expected-batch.estimatedComputeTime(lease.worker)-networkWaitTime(lease.networkWait.total), 0)
		views[i] = placement.LeaseView{
			Fence:              lease.fence,
			Worker:             lease.worker.ID,
			Kind:               batch.kind,
			Range:              batch.inputRange(),
			Batch:              batch.number,
			Attempt:            batch.leasesGranted,
			SlowCallRecordName: lease.slowRecord,
			Age:                max(at, l.now).Sub(lease.grantedAt),
			ExpectedDuration:   expected,
			TimeLeft:           l.estimatedRemainingTime(lease) + networkWaitLeft,
			IsQueued:           lease.isQueued(),
			Progress:           lease.lastProgress,
		}
		if batch.kind == model.KindProcess && batch.stage.readsSource() {
			views[i].FirstAndLastSplit = batch.stage.layout.FirstAndLastSplit(batch.from, batch.to)
		}
	}
	return views
}

// estimateJobRemainingTime estimates a job's remaining time. The argument bySpeed is an estimate from the job's overall
// speed. The result is that estimate, or the remaining time of the job's slowest lease if that is longer.
func (l *Ledger) estimateJobRemainingTime(job *job, bySpeed model.Duration) model.Duration {
	if bySpeed < 0 { // unknown
		return bySpeed
	}

	remaining := bySpeed
	for _, lease := range l.jobLeases(job) {
		if lease.hasSpeculativeAttempts || lease.batch.stage.role == roleStream {
			continue
		}
		if fraction := lease.fractionDone(); fraction > 0 {
			extrapolated := float64(lease.runningTime(l.now)) * (1 - fraction) / max(fraction, 1-maxShownFractionDone)
			remaining = max(remaining, model.Duration(extrapolated))
		} else {
			remaining = max(remaining, l.estimatedRemainingTime(lease))
		}
	}
	return remaining
}

// FailedBatchLease describes a failed batch of a live job, so that the batch can be replayed. The result is a lease
// without a fence, or nil if no batch has failed.
func (l *Ledger) FailedBatchLease(id model.JobID) *workpb.Lease {
	job := l.liveJobs[id]
	if job == nil {
		return nil
	}

	for _, stage := range job.openStages {
		for _, span := range stage.batches.List {
			if batch := span.Value; batch.failure().LastError.Attempt > 0 {
				msg := l.buildLeaseMessage(&lease{batch: batch, slots: 1})
				msg.Kind = batch.originalKind()
				msg.Attempt = batch.failure().LastError.Attempt
				return msg
			}
		}
	}
	return nil
}

// LookupStreamLease looks up a lease by its fence, and returns the lease's job and kind. It succeeds only if the worker
// holds the lease as a stream's driver or executor.
func (l *Ledger) LookupStreamLease(worker model.WorkerID, fence model.Fence) (job model.JobID, kind model.LeaseKind, held bool) {
	lease := l.leasesByFence[fence]
	if lease == nil || lease.worker != l.fleet.Get(worker) || lease.batch.stage.role != roleStream {
		return 0, 0, false
	}
	return lease.batch.stage.job.ID, lease.kind, true
}
