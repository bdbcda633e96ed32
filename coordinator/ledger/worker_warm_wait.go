package ledger

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A stage of a pipeline often runs out of records and gives up its slots. If its next batch went to any free slot,
// every worker would end up loading the stage's model. So a stage with a concurrency limit waits briefly for a
// slot on the workers that already run its processes (delay scheduling: M. Zaharia et al., EuroSys 2010). Such a worker
// is called warm.

// These constants bound how long a batch waits for a worker that has already loaded its function. The usual wait
// is warmWorkerWait, or the function's loading time if that is longer. The wait extends up to maxWarmWaitBehindOwnJob
// if the worker is busy with the batch's own job.
const warmWorkerWait, maxWarmWaitBehindOwnJob = 5 * time.Second, time.Minute

// warmWorkerState describes the workers that have loaded a stage's function.
type warmWorkerState struct {
	peakLeasesByWorker map[model.WorkerID]int // the peak number of leases on each worker
	processCount       int                    // the sum of the peaks over all workers
	maxLoadingTime     time.Duration          // the longest time that a process took to start
	waitStartedAt      model.Time             // when the wait began
	waitEndsAt         model.Time             // until this time, the stage starts no additional process
	hasWaitTimer       bool                   // a timer is set for waitEndsAt
}

// prefersWarmWorkers reports whether the stage's batches should wait for the workers that have already loaded its
// function (delay scheduling).
func (l *Ledger) prefersWarmWorkers(stage *stage) bool {
	hasFewProcesses := stage.needs.WarmProcessCount > 0 && stage.maxUsableSlots() > 0
	return !l.cfg.SingleWorker && stage.inPipeline() && hasFewProcesses
}

// startWarmWorkerWait is called when a stage gets a batch to lease. It starts the period in which the stage waits for
// the workers that have loaded its function.
func (l *Ledger) startWarmWorkerWait(stage *stage) {
	stage.pipeline.waitStartedAt = l.now
	stage.pipeline.waitEndsAt = l.now.Add(max(warmWorkerWait, min(stage.pipeline.maxLoadingTime, maxProcessTimeSlice)))
	if !stage.pipeline.hasWaitTimer {
		l.extendOrEndWarmWait(stage)
	}
}

// extendOrEndWarmWait sets a timer for the end of a stage's wait for its warm workers. Once that time has come, it
// extends the wait if a warm worker is busy with the same job, and otherwise offers the stage to all workers.
func (l *Ledger) extendOrEndWarmWait(stage *stage) {
	warm := &stage.pipeline.warmWorkerState
	mayExtend := l.now >= warm.waitEndsAt && l.now < warm.waitStartedAt.Add(maxWarmWaitBehindOwnJob)
	if mayExtend && l.hasWarmWorkerBusyWithJob(stage) {
		warm.waitEndsAt = l.now.Add(warmWorkerWait)
	}

	warm.hasWaitTimer = l.now < warm.waitEndsAt
	if !warm.hasWaitTimer {
		l.needsOfferToAllWorkers = true
		return
	}
	l.setJobTimer(stage.job, warm.waitEndsAt, func(job *job) {
		if job.openStageAt(stage.index) == stage {
			l.extendOrEndWarmWait(stage)
		}
	})
}

// hasWarmWorkerBusyWithJob reports whether another stage of the same job is running on a worker where this stage has an
// idle process.
func (l *Ledger) hasWarmWorkerBusyWithJob(stage *stage) bool {
	return slices.ContainsFunc(stage.group.members, func(worker *workers.Worker) bool {
		return l.hasIdleProcess(stage, worker) && l.hasJobLeaseOn(stage.job, worker)
	})
}

// hasIdleProcess reports whether a worker has more processes for the stage than it has leases of the stage.
func (l *Ledger) hasIdleProcess(stage *stage, worker *workers.Worker) bool {
	processes := stage.pipeline.peakLeasesByWorker[worker.ID]
	return processes > 0 && l.countStageLeasesOn(stage, worker) < processes
}

// wouldStartSurplusProcess reports whether a lease on this worker would start a new process although the stage already
// has as many processes as it can use.
func (l *Ledger) wouldStartSurplusProcess(stage *stage, worker *workers.Worker) bool {
	if l.now >= stage.pipeline.waitEndsAt || l.hasIdleProcess(stage, worker) {
		return false
	}
	return stage.pipeline.processCount >= stage.maxUsableSlots()
}

// recordWarmWorker updates the stage's process count after a new lease on a worker.
func (l *Ledger) recordWarmWorker(stage *stage, worker *workers.Worker) {
	if l.prefersWarmWorkers(stage) && l.countStageLeasesOn(stage, worker) > stage.pipeline.peakLeasesByWorker[worker.ID] {
		stage.pipeline.peakLeasesByWorker[worker.ID]++
		stage.pipeline.processCount++
	}
}

// countStageLeasesOn counts the leases of a stage that have a slot on a worker.
func (l *Ledger) countStageLeasesOn(stage *stage, worker *workers.Worker) (n int) {
	for _, lease := range l.loadsByWorker[worker].leases {
		if lease.batch.stage == stage && !lease.sharesSlot() {
			n++
		}
	}
	return n
}
