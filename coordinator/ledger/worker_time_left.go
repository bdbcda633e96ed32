package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// If a worker's allocation has an end time, the worker gets only batches that are expected to finish before then.
// But the estimate for a batch can be far too high, so that no worker would ever get the batch. Therefore a newly
// started ("fresh") worker, which has the most time left, also tries batches that only might finish.

const (
	// A batch is expected to finish if the worker's time left is at least endMargin times the batch's estimate,
	// plus endSlack.
	endMargin = 1.25
	endSlack  = time.Second
	// freshDivisor defines a fresh worker: a worker is fresh during the first tenth of its lifetime.
	freshDivisor = 10
	// longerDivisor raises the lower bound on a batch's duration by a twentieth, each time that the batch is cut
	// off by the end of its worker.
	longerDivisor = 20
)

// lacksTime returns placement.AllocationEndsTooSoon if the worker's allocation ends too soon for the batch, and placement.OK otherwise.
func (l *Ledger) lacksTime(batch *batch, worker *workers.Worker) placement.Reason {
	if worker.AllocationEndsAt == 0 {
		return placement.Reason{}
	}
	if batch.uncut {
		batch = new(l.cutFor(batch.stage, worker, batch.from, batch.to))
	}
	if l.endsInTime(batch, worker, 1) || l.mayEndInTime(batch, worker) {
		return placement.Reason{}
	}
	return placement.Reason{Kind: placement.AllocationEndsTooSoon, TimeLeft: batch.leastTime(worker)}
}

// endsInTime reports whether n batches like this one, run one after another, are expected to finish before the worker's
// allocation ends.
func (l *Ledger) endsInTime(batch *batch, worker *workers.Worker, n int) bool {
	if worker.AllocationEndsAt == 0 {
		return true
	}
	takes := max(batch.usualTime(worker), batch.leastTime(worker))
	// Assume at least the mean batch time, because a program's running time may not depend on the size of its
	// file.
	if batch.stage.plan.GetCut().GetWholeFiles() {
		takes = max(takes, batch.stage.meanBatchTime())
	}
	return float64(n)*endMargin*float64(takes) < float64(worker.AllocationEndsAt.Sub(l.now)-endSlack)
}

// mayEndInTime reports whether a batch is worth trying on a worker despite a high estimate. The worker must be
// fresh, and the batch must not be known to take too long for it.
func (l *Ledger) mayEndInTime(batch *batch, worker *workers.Worker) bool {
	left := worker.AllocationEndsAt.Sub(l.now)
	fresh := worker.AllocationLifetime > 0 && left >= worker.AllocationLifetime-worker.AllocationLifetime/freshDivisor
	return fresh && batch.leastTime(worker) < left
}

// usualTime returns a batch's expected duration on a worker. Unlike estimate, it is not capped at an hour. It
// returns 0 for a stream, which can stop at any time.
func (b *batch) usualTime(worker *workers.Worker) time.Duration {
	const year = 365 * 24 * 3600
	speed := b.stage.pace.withLink(worker)
	if speed == 0 || b.kind != model.KindProcess || b.stage.role == roleStream {
		return 0
	}
	return time.Duration(min(float64(b.to-b.from)/speed, year) * 1e9)
}

// leastTime returns a lower bound on a batch's duration, based on earlier attempts.
func (b *batch) leastTime(worker *workers.Worker) time.Duration {
	if b.stage.durable.BatchCount == 0 {
		return b.stage.takesAtLeast
	}
	return max(b.takesAtLeast, min(b.usualTime(worker), b.stage.meanBatchTime()))
}

// noteCutOff records an attempt that was lost because its worker left.
func (l *Ledger) noteCutOff(lease *lease, how ending) {
	batch := lease.batch
	stage := lease.batch.stage
	worker := lease.worker
	leaves := worker.IsDraining || worker.AllocationEndsAt > 0 && l.now >= worker.AllocationEndsAt
	interrupted := how == stopped || how == lost || how == expired
	if !leaves || !interrupted || stage.role == roleStream {
		return
	}
	ran := max(lease.age(worker.LastMessageAt), 0)
	// Count the wasted time only for this ending. The other endings are failures, whose time is counted elsewhere.
	if how == stopped {
		stage.job.time.Retried += lease.slotTime(ran)
	}
	stage.job.cutOff = placement.LostAttempts{Count: stage.job.cutOff.Count + 1, LongestRunTime: max(stage.job.cutOff.LongestRunTime, ran)}
	batch.takesAtLeast = max(batch.takesAtLeast, ran)
	if worker.AllocationEndsAt > 0 {
		batch.takesAtLeast += ran / longerDivisor
	}
	stage.takesAtLeast = max(stage.takesAtLeast, batch.takesAtLeast)
}
