package ledger

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A stage of a pipeline often runs out of records and gives up its slots. If its next batch went to any free slot,
// every worker would end up loading the stage's model. So a stage with a concurrency limit waits briefly for a
// slot on the workers that already run its processes (delay scheduling: M. Zaharia et al., EuroSys 2010). Such a worker
// is called warm.

// A batch waits for a warm worker for as long as its function takes to load, but at least minWarmWorkerWait. While other
// stages of its job are running, they probably occupy that worker and the wait costs little, so it may last
// warmWaitBehindOwnJob. No timer ends the wait, because every heartbeat offers its worker to the waiting jobs.
const minWarmWorkerWait, warmWaitBehindOwnJob = 5 * time.Second, time.Minute

// prefersWarmWorkers reports whether the stage's batches should wait for the workers that have already loaded its
// function.
func (l *Ledger) prefersWarmWorkers(stage *stage) bool {
	return stage.inPipeline() && stage.needs.WarmProcessCount > 0 && stage.maxUsableSlots() > 0 && !l.cfg.SingleWorker
}

// isWarmWorker reports whether a stage that prefers warm workers has an idle process on a worker.
func (l *Ledger) isWarmWorker(stage *stage, worker *workers.Worker) bool {
	isOfStage := func(p idleProcess) bool { return p.stage == stage }
	return l.prefersWarmWorkers(stage) && slices.ContainsFunc(l.loadsByWorker[worker].idleProcesses, isOfStage)
}

// wouldStartSurplusProcess reports whether a lease on this worker would start a new process although the stage already
// has as many processes as it can use.
func (l *Ledger) wouldStartSurplusProcess(stage *stage, worker *workers.Worker) bool {
	if !l.prefersWarmWorkers(stage) || l.isWarmWorker(stage, worker) {
		return false
	}
	maxWait := max(minWarmWorkerWait, min(stage.maxLoadingTime, maxProcessTimeSlice))
	if stage.job.leaseCount > stage.leaseCount {
		maxWait = max(maxWait, warmWaitBehindOwnJob)
	}
	hasEnoughProcesses := stage.idleProcessCount+stage.slotHoldingLeaseCount() >= stage.maxUsableSlots()
	return hasEnoughProcesses && l.now.Sub(stage.schedulableSince) < maxWait
}
