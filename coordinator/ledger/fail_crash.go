package ledger

import (
	"fmt"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/note"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// When a worker crashes, any of its batches may be the cause. Each of these batches is therefore isolated: it runs
// again as the only lease on a worker. Only the crash of an isolated batch counts against its job, so a job can't fail
// because it shared a worker with a faulty one.
//
// Isolation needs an empty worker, and streams never end by themselves. This file therefore also evicts streams to
// empty a worker, and limits how long an isolated batch may keep one.

// maxIsolatedCrashes is the number of crashes at which a job fails. Only crashes of batches that ran alone on their
// worker count.
const maxIsolatedCrashes = 3

// isolateCrashedBatch handles a batch that was running when its worker crashed, so that the batch next runs alone. The
// crash doesn't count as a failed attempt.
func (l *Ledger) isolateCrashedBatch(lease *lease, took time.Duration) {
	batch := lease.batch
	job := batch.stage.job
	l.counters.countFailedAttempt(model.ClassCrashed)
	job.unloggedSlotTime.Retried += took
	batch.stage.bottleneckMetrics.RecordFailedAttempt(took / time.Duration(max(lease.slots, 1)))
	l.logCrash(lease)

	crash := state.AttemptError{Class: model.ClassCrashed, Worker: lease.worker.ID, Attempt: batch.leasesGranted}
	if lease.hasWorkerToItself {
		l.recordFailureBlame(batch, lease.worker, crash)
	}

	if !lease.hasWorkerToItself || job.WorkerCrashCount < maxIsolatedCrashes {
		l.logFact(&facts.LeaseLost{Job: uint64(job.ID)})
		l.makeBatchReady(batch)
		return
	}

	what := "planning"
	if stage := batch.stage; stage.plan != nil {
		what = "stage " + model.StageLabel(job.Plan, stage.index)
	}
	times := fmt.Sprint(job.WorkerCrashCount)
	l.failJobForKillingWorkers(batch, crash, note.WorkerCrashed.New("stage", what, "times", times, "crash", formatCrash(lease.worker)))
}

// formatCrash describes a worker's last crash.
func formatCrash(worker *workers.Worker) string {
	return fmt.Sprintf("the process of worker %s %s", worker.ID, worker.LastCrash.Reason)
}

// isolatedLeaseOn returns the lease of the isolated batch that runs alone on the worker, or nil.
func (l *Ledger) isolatedLeaseOn(worker *workers.Worker) *lease {
	if worker.LeaseCount == 1 && l.loadsByWorker[worker].leases[0].hasWorkerToItself {
		return l.loadsByWorker[worker].leases[0]
	}
	return nil
}

// preemptLongIsolatedLease preempts a lease that runs alone on its worker and may never end, because it belongs to a
// stream or makes no progress. The batch then runs again alongside other batches. The time allowed in isolation
// doubles with each crash, so a batch that takes long to crash is eventually caught.
func (l *Ledger) preemptLongIsolatedLease(worker *workers.Worker) {
	lease := l.isolatedLeaseOn(worker)
	// Never stop a commit, because that would leave the output half replaced.
	if lease == nil || lease.hasSpeculativeAttempts || lease.batch.stage.commitsOutput() {
		return
	}

	const maxDoublings = 16
	doublings := min(lease.batch.failure().CrashCount, maxDoublings)
	isTooLong := l.timeWithoutProgress(lease) > l.cfg.NoProgressTimeout<<doublings
	if lease.batch.stage.isUnbounded() {
		isTooLong = l.now.Sub(lease.grantedAt) > l.cfg.Fleet.LeaseDuration<<doublings
	}
	if isTooLong {
		l.amendFailure(lease.batch, &facts.FailureAmended{EndsIsolation: true})
		l.endLease(lease, endPreempted, "the batch has run alone for long, without a crash")
	}
}

// evictStreamsForIsolation empties a worker that is claimed for an isolated batch, by stopping the streams on it. It
// acts only if nothing but streams runs there. The streams continue from their checkpoints.
func (l *Ledger) evictStreamsForIsolation(worker *workers.Worker) {
	load := l.loadsByWorker[worker]
	mustStay := func(lease *lease) bool { return !lease.batch.stage.isUnbounded() || lease.hasWorkerToItself }
	c := load.wholeWorkerClaim()
	if c == nil || worker.Availability() == workers.Unavailable || slices.ContainsFunc(load.leases, mustStay) {
		return
	}

	awaitsEmptyWorker := func(batch *batch) bool {
		return batch.needsCrashIsolation() && l.inLeasableRange(batch) && l.checkPlacement(batch, worker).Kind == placement.NeedsIdleWorker
	}
	batch := c.job().findReadyBatch(awaitsEmptyWorker)
	if batch == nil {
		return
	}
	everyLease := func(*lease) bool { return true }
	l.endMatchingLeases(worker, everyLease, func(lease *lease) { l.endLease(lease, endPreempted, "another batch must run alone") })
	l.grantBatch(batch, worker)
}
