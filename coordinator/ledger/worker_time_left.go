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
	// A batch is expected to finish if the worker's time left is at least durationSafetyFactor times the batch's
	// estimate, plus allocationEndMargin.
	durationSafetyFactor = 1.25
	allocationEndMargin  = time.Second
	// freshLifetimeDivisor defines a fresh worker: a worker is fresh during the first tenth of its lifetime.
	freshLifetimeDivisor = 10
	// minDurationIncreaseDivisor raises the lower bound on a batch's duration by a twentieth, each time that an attempt
	// at the batch is lost to its worker's exit.
	minDurationIncreaseDivisor = 20
)

// checkWorkerTimeLeft returns placement.OK unless the worker's allocation ends too soon for the batch.
func (l *Ledger) checkWorkerTimeLeft(batch *batch, worker *workers.Worker) placement.Reason {
	if worker.ScheduledShutdownAt == 0 {
		return placement.Reason{}
	}
	if batch.isUncutPlaceholder {
		batch = new(l.batchSizedForWorker(batch.stage, worker, batch.from, batch.to))
	}
	if l.isExpectedToFinishInTime(batch, worker, 1) || l.mayFinishOnFreshWorker(batch, worker) {
		return placement.Reason{}
	}
	return placement.Reason{Kind: placement.AllocationEndsTooSoon, TimeLeft: batch.durationLowerBound(worker)}
}

// isExpectedToFinishInTime reports whether n batches like this one, run one after another, are expected to finish
// before the worker's allocation ends.
func (l *Ledger) isExpectedToFinishInTime(batch *batch, worker *workers.Worker, n int) bool {
	if worker.ScheduledShutdownAt == 0 {
		return true
	}

	duration := max(batch.uncappedEstimatedDuration(worker), batch.durationLowerBound(worker))
	// Assume at least the mean batch time, because a program's running time may not depend on the size of its
	// file.
	if batch.stage.plan.GetCut().GetWholeFiles() {
		duration = max(duration, batch.stage.meanBatchDuration())
	}

	available := worker.ScheduledShutdownAt.Sub(l.now) - allocationEndMargin
	return float64(n)*durationSafetyFactor*float64(duration) < float64(available)
}

// mayFinishOnFreshWorker reports whether a batch is worth trying on a worker despite a high estimate. The worker must
// be fresh, and the batch must not be known to take too long for it.
func (l *Ledger) mayFinishOnFreshWorker(batch *batch, worker *workers.Worker) bool {
	left := worker.ScheduledShutdownAt.Sub(l.now)
	fresh := worker.ScheduledLifetime > 0 && left >= worker.ScheduledLifetime-worker.ScheduledLifetime/freshLifetimeDivisor
	return fresh && batch.durationLowerBound(worker) < left
}

// uncappedEstimatedDuration returns a batch's expected duration on a worker. Unlike estimatedDuration, it is not capped
// at an hour. It returns 0 for a stream, which can stop at any time.
func (b *batch) uncappedEstimatedDuration(worker *workers.Worker) time.Duration {
	const maxSeconds = 365 * 24 * 3600 // a year; avoids an overflow
	speed := b.stage.costs.speedIncludingNetwork(worker)
	if speed == 0 || b.kind != model.KindProcess || b.stage.role == roleStream {
		return 0
	}
	return time.Duration(min(float64(b.to-b.from)/speed, maxSeconds) * float64(time.Second))
}

// durationLowerBound returns a lower bound on a batch's duration, based on earlier attempts.
func (b *batch) durationLowerBound(worker *workers.Worker) time.Duration {
	if b.stage.durable.BatchCount == 0 {
		return b.stage.knownMinBatchDuration
	}
	return max(b.knownMinDuration, min(b.uncappedEstimatedDuration(worker), b.stage.meanBatchDuration()))
}

// recordAttemptLostToWorkerExit records an attempt that was lost because its worker left, and raises the lower bound on
// its batch's duration to the time that the attempt had run.
func (l *Ledger) recordAttemptLostToWorkerExit(lease *lease, cause leaseEndCause) {
	batch := lease.batch
	stage := lease.batch.stage
	worker := lease.worker
	isLeaving := worker.IsDraining || worker.ScheduledShutdownAt > 0 && l.now >= worker.ScheduledShutdownAt
	wasInterrupted := cause == endStopped || cause == endLost || cause == endExpired
	if !isLeaving || !wasInterrupted || stage.role == roleStream {
		return
	}

	runTime := max(lease.runningTime(worker.LastMessageAt), 0)
	// Count the wasted time only for this cause. The other causes are failures, whose time is counted elsewhere.
	if cause == endStopped {
		stage.job.unloggedSlotTime.Retried += lease.slotTime(runTime)
	}
	lost := stage.job.attemptsLostToWorkerExit
	stage.job.attemptsLostToWorkerExit = placement.LostAttempts{Count: lost.Count + 1, LongestRunTime: max(lost.LongestRunTime, runTime)}

	batch.knownMinDuration = max(batch.knownMinDuration, runTime)
	if worker.ScheduledShutdownAt > 0 {
		batch.knownMinDuration += runTime / minDurationIncreaseDivisor
	}
	stage.knownMinBatchDuration = max(stage.knownMinBatchDuration, batch.knownMinDuration)
}
