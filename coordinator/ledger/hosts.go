package ledger

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A stage of a pipeline often waits for records. If its next batch went to any free slot, every worker would end
// up loading the stage's model. So a stage with a concurrency limit waits a while for the workers that already run
// its processes (delay scheduling: M. Zaharia et al., EuroSys 2010).

// A batch waits for such a worker for hostWait, or for as long as loading the function takes. It waits up to
// ownHostWait if its own job is what keeps the worker busy.
const hostWait, ownHostWait = 5 * time.Second, time.Minute

// hosts describes the workers that have loaded a stage's function.
type hosts struct {
	most      map[plan.WorkerID]int // the peak number of leases on each worker
	processes int                   // the sum of most
	loading   time.Duration         // the longest time that a process took to start
	offeredAt plan.Time             // when the wait began
	hostsOnly plan.Time             // until then, no further process starts
	hasTimer  bool                  // a timer is set for hostsOnly
}

// keepsHosts reports whether delay scheduling applies to the stage.
func (l *Ledger) keepsHosts(k *work) bool {
	hasFewProcesses := k.needs.Warm > 0 && k.mostSlots() > 0
	return !l.cfg.OneWorker && k.inPipeline() && hasFewProcesses
}

// awaitHosts starts the delay for a stage that now has a batch to lease.
func (l *Ledger) awaitHosts(k *work) {
	k.flow.offeredAt = l.now
	if k.flow.hostsOnly = l.now.Add(max(hostWait, min(k.flow.loading, maxSlice))); !k.flow.hasTimer {
		l.hostsDue(k)
	}
}

// hostsDue offers a stage to all workers once its wait is over.
func (l *Ledger) hostsDue(k *work) {
	if l.now >= k.flow.hostsOnly && l.now < k.flow.offeredAt.Add(ownHostWait) && l.lendsSlot(k) {
		k.flow.hostsOnly = l.now.Add(hostWait)
	}
	if k.flow.hasTimer = l.now < k.flow.hostsOnly; k.flow.hasTimer {
		l.scheduleJob(k.job, k.flow.hostsOnly, func(j *job) {
			if j.workAt(k.stage) == k {
				l.hostsDue(k)
			}
		})
	} else {
		l.newWork = true
	}
}

// lendsSlot reports whether some worker has an idle process of this stage while it runs another stage of the same
// job.
func (l *Ledger) lendsSlot(k *work) bool {
	return slices.ContainsFunc(k.group.members, func(w *workers.Worker) bool { return l.hasIdleProcess(k, w) && l.runsOn(k.job, w) })
}

// hasIdleProcess reports whether a worker has more processes for the stage than it has leases of the stage.
func (l *Ledger) hasIdleProcess(k *work, w *workers.Worker) bool {
	most := k.flow.most[w.Worker]
	return most > 0 && l.leasesOn(k, w) < most
}

// wouldLoadAgain reports whether a lease on a worker would start more processes than the stage can use at once.
func (l *Ledger) wouldLoadAgain(k *work, w *workers.Worker) bool {
	if l.now >= k.flow.hostsOnly || l.hasIdleProcess(k, w) {
		return false
	}
	return k.flow.processes >= k.mostSlots()
}

// noteHost updates the stage's process count after a new lease on a worker.
func (l *Ledger) noteHost(k *work, w *workers.Worker) {
	if l.keepsHosts(k) && l.leasesOn(k, w) > k.flow.most[w.Worker] {
		k.flow.most[w.Worker]++
		k.flow.processes++
	}
}

// leasesOn counts the leases of a stage that have a slot on a worker.
func (l *Ledger) leasesOn(k *work, w *workers.Worker) (n int) {
	for _, x := range l.loads[w].leases {
		if x.task.work == k && !x.guest() {
			n++
		}
	}
	return n
}
