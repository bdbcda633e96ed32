package ledger

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A stage of a pipeline often runs out of records and gives up its slots. If its next batch went to any free slot,
// every worker would end up loading the stage's model. So a stage with a concurrency limit waits briefly for a
// slot on the workers that already run its processes (delay scheduling: M. Zaharia et al., EuroSys 2010).

// These constants bound how long a batch waits for a worker that has already loaded its function. The usual wait
// is warmWait, or the function's loading time if that is longer. The wait extends up to ownWarmWait if the worker
// is busy with the batch's own job.
const warmWait, ownWarmWait = 5 * time.Second, time.Minute

// warmWorkers describes the workers that have loaded a stage's function.
type warmWorkers struct {
	most          map[model.WorkerID]int // the peak number of leases on each worker
	processes     int                    // the sum of the peaks over all workers
	loading       time.Duration          // the longest time that a process took to start
	offeredAt     model.Time             // when the wait began
	warmOnlyUntil model.Time             // until this time, the stage starts no additional process
	hasTimer      bool                   // a timer is set for warmOnlyUntil
}

// prefersWarmWorkers reports whether the stage's batches should wait for the workers that have already loaded its function
// (delay scheduling).
func (l *Ledger) prefersWarmWorkers(stage *stage) bool {
	hasFewProcesses := stage.needs.Warm > 0 && stage.mostSlots() > 0
	return !l.cfg.OneWorker && stage.inPipeline() && hasFewProcesses
}

// awaitWarmWorkers is called when a stage gets a batch to lease. It starts the period in which the stage waits for the
// workers that have loaded its function.
func (l *Ledger) awaitWarmWorkers(stage *stage) {
	stage.flow.offeredAt = l.now
	stage.flow.warmOnlyUntil = l.now.Add(max(warmWait, min(stage.flow.loading, maxSlice)))
	if !stage.flow.hasTimer {
		l.warmWaitDue(stage)
	}
}

// warmWaitDue offers a stage to all workers, once the stage has waited long enough for the workers that have loaded
// its function.
func (l *Ledger) warmWaitDue(stage *stage) {
	if l.now >= stage.flow.warmOnlyUntil && l.now < stage.flow.offeredAt.Add(ownWarmWait) && l.lendsSlot(stage) {
		stage.flow.warmOnlyUntil = l.now.Add(warmWait)
	}
	stage.flow.hasTimer = l.now < stage.flow.warmOnlyUntil
	if stage.flow.hasTimer {
		l.scheduleJob(stage.job, stage.flow.warmOnlyUntil, func(job *job) {
			if job.stageAt(stage.index) == stage {
				l.warmWaitDue(stage)
			}
		})
	} else {
		l.newWork = true
	}
}

// lendsSlot reports whether another stage of the same job is running on a worker where this stage has an idle
// process.
func (l *Ledger) lendsSlot(stage *stage) bool {
	return slices.ContainsFunc(stage.group.members, func(worker *workers.Worker) bool {
		return l.hasIdleProcess(stage, worker) && l.runsOn(stage.job, worker)
	})
}

// hasIdleProcess reports whether a worker has more processes for the stage than it has leases of the stage.
func (l *Ledger) hasIdleProcess(stage *stage, worker *workers.Worker) bool {
	most := stage.flow.most[worker.ID]
	return most > 0 && l.leasesOn(stage, worker) < most
}

// wouldLoadAgain reports whether a lease on this worker would start a new process although the stage already has
// as many processes as it can use.
func (l *Ledger) wouldLoadAgain(stage *stage, worker *workers.Worker) bool {
	if l.now >= stage.flow.warmOnlyUntil || l.hasIdleProcess(stage, worker) {
		return false
	}
	return stage.flow.processes >= stage.mostSlots()
}

// noteWarmWorker updates the stage's process count after a new lease on a worker.
func (l *Ledger) noteWarmWorker(stage *stage, worker *workers.Worker) {
	if l.prefersWarmWorkers(stage) && l.leasesOn(stage, worker) > stage.flow.most[worker.ID] {
		stage.flow.most[worker.ID]++
		stage.flow.processes++
	}
}

// leasesOn counts the leases of a stage that have a slot on a worker.
func (l *Ledger) leasesOn(stage *stage, worker *workers.Worker) (n int) {
	for _, lease := range l.loads[worker].leases {
		if lease.batch.stage == stage && !lease.isSlotSharer() {
			n++
		}
	}
	return n
}
