package ledger

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A stage of a pipeline often runs out of records and gives up its slots. If its next batch went to any free slot,
// every worker would end up loading the stage's model. So a stage with a concurrency limit waits briefly for a
// slot on the workers that already run its processes (delay scheduling: M. Zaharia et al., EuroSys 2010).

// These constants bound how long a batch waits for a worker that has already loaded its function. The usual wait
// is hostWait, or the function's loading time if that is longer. The wait extends up to ownHostWait if the worker
// is busy with the batch's own job.
const hostWait, ownHostWait = 5 * time.Second, time.Minute

// hosts describes the workers that have loaded a stage's function.
type hosts struct {
	most      map[plan.WorkerID]int // the peak number of leases on each worker
	processes int                   // the sum of the peaks over all workers
	loading   time.Duration         // the longest time that a process took to start
	offeredAt plan.Time             // when the wait began
	hostsOnly plan.Time             // until this time, the stage starts no additional process
	hasTimer  bool                  // a timer is set for hostsOnly
}

// keepsHosts reports whether the stage's batches should wait for the workers that have already loaded its function
// (delay scheduling).
func (l *Ledger) keepsHosts(k *stage) bool {
	hasFewProcesses := k.needs.Warm > 0 && k.mostSlots() > 0
	return !l.cfg.OneWorker && k.inPipeline() && hasFewProcesses
}

// awaitHosts is called when a stage gets a batch to lease. It starts the period in which the stage waits for the
// workers that have loaded its function.
func (l *Ledger) awaitHosts(k *stage) {
	k.flow.offeredAt = l.now
	if k.flow.hostsOnly = l.now.Add(max(hostWait, min(k.flow.loading, maxSlice))); !k.flow.hasTimer {
		l.hostsDue(k)
	}
}

// hostsDue offers a stage to all workers, once the stage has waited long enough for the workers that have loaded
// its function.
func (l *Ledger) hostsDue(k *stage) {
	if l.now >= k.flow.hostsOnly && l.now < k.flow.offeredAt.Add(ownHostWait) && l.lendsSlot(k) {
		k.flow.hostsOnly = l.now.Add(hostWait)
	}
	if k.flow.hasTimer = l.now < k.flow.hostsOnly; k.flow.hasTimer {
		l.scheduleJob(k.job, k.flow.hostsOnly, func(j *job) {
			if j.stageAt(k.index) == k {
				l.hostsDue(k)
			}
		})
	} else {
		l.newWork = true
	}
}

// lendsSlot reports whether another stage of the same job is running on a worker where this stage has an idle
// process.
func (l *Ledger) lendsSlot(k *stage) bool {
	return slices.ContainsFunc(k.group.members, func(w *workers.Worker) bool { return l.hasIdleProcess(k, w) && l.runsOn(k.job, w) })
}

// hasIdleProcess reports whether a worker has more processes for the stage than it has leases of the stage.
func (l *Ledger) hasIdleProcess(k *stage, w *workers.Worker) bool {
	most := k.flow.most[w.Worker]
	return most > 0 && l.leasesOn(k, w) < most
}

// wouldLoadAgain reports whether a lease on this worker would start a new process although the stage already has
// as many processes as it can use.
func (l *Ledger) wouldLoadAgain(k *stage, w *workers.Worker) bool {
	if l.now >= k.flow.hostsOnly || l.hasIdleProcess(k, w) {
		return false
	}
	return k.flow.processes >= k.mostSlots()
}

// noteHost updates the stage's process count after a new lease on a worker.
func (l *Ledger) noteHost(k *stage, w *workers.Worker) {
	if l.keepsHosts(k) && l.leasesOn(k, w) > k.flow.most[w.Worker] {
		k.flow.most[w.Worker]++
		k.flow.processes++
	}
}

// leasesOn counts the leases of a stage that have a slot on a worker.
func (l *Ledger) leasesOn(k *stage, w *workers.Worker) (n int) {
	for _, x := range l.loads[w].leases {
		if x.batch.stage == k && !x.guest() {
			n++
		}
	}
	return n
}
