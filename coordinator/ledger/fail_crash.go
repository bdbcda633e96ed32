package ledger

import (
	"fmt"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/note"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// When a worker crashes, any of its batches may be the cause. So each of these batches is isolated: it runs again
// as the only lease on a worker. Only the crash of an isolated batch counts against its job.

// maxCrashes is the number of crashes at which a job fails. Only crashes of batches that ran alone on their worker
// count.
const maxCrashes = 3

// isolateAfter is how many times in a row a batch may lose its worker before the batch must run alone. This
// catches crashes that are never reported, as when the OS kills the supervisor along with its worker.
const isolateAfter = 5

// isolate handles a batch that was running when its worker crashed, so that the batch next runs alone. The crash
// doesn't count as a failed attempt.
func (l *Ledger) isolate(lease *lease, took time.Duration) {
	batch := lease.batch
	job := lease.batch.stage.job
	l.totals.countFailure(model.ClassCrashed)
	job.time.Retried += took
	batch.stage.meter.RecordFailedAttempt(took / time.Duration(max(lease.slots, 1)))
	l.record(&facts.RangeCrashed{Kind: batch.kind, Range: batch.rangeOf().Proto(), Alone: lease.alone})
	batch.isolated = true
	batch.lost = 0
	batch.crashes++
	if lease.alone {
		l.blameFailure(batch, lease.worker, attemptError{class: model.ClassCrashed})
	}
	if !lease.alone || job.WorkerCrashCount < maxCrashes {
		l.record(&facts.LeaseLost{Job: uint64(job.ID)})
		l.makeReady(batch)
		return
	}
	batch.lastErr = attemptError{class: model.ClassCrashed, worker: lease.worker.ID, attempt: batch.tries}
	what := "planning"
	if stage := batch.stage; stage.plan != nil {
		what = "stage " + model.StageLabel(job.Plan, stage.index)
	}
	l.failJobAs(batch, note.WorkerCrashed.New("stage", what, "times", fmt.Sprint(job.WorkerCrashCount), "crash", crashOf(lease.worker)))
}

// crashOf describes a worker's last crash.
func crashOf(worker *workers.Worker) string {
	return fmt.Sprintf("the process of worker %s %s", worker.ID, worker.LastCrash.Reason)
}

// isolating returns the lease of the isolated batch that runs alone on the worker, or nil.
func (l *Ledger) isolating(worker *workers.Worker) *lease {
	if worker.LeaseCount == 1 && l.loads[worker].leases[0].alone {
		return l.loads[worker].leases[0]
	}
	return nil
}

// endLongIsolation preempts a lease that runs alone on its worker and may never end, because it belongs to a
// stream or makes no progress. The batch then runs again alongside other batches. The time allowed in isolation
// doubles with each crash, so a batch that takes long to crash is eventually caught.
func (l *Ledger) endLongIsolation(worker *workers.Worker) {
	lease := l.isolating(worker)
	// Never stop a commit, because that would leave the output half replaced.
	if lease == nil || lease.duplicate || lease.batch.stage.commits() {
		return
	}
	const mostDoublings = 16
	doublings := min(lease.batch.crashes, mostDoublings)
	long := l.silentFor(lease) > l.cfg.Stuck<<doublings
	if lease.batch.stage.endless() {
		long = l.now.Sub(lease.granted) > l.cfg.Fleet.LeaseDuration<<doublings
	}
	if long {
		lease.batch.isolated = false
		l.end(lease, preempted, "the batch has run alone for long, without a crash")
	}
}

// evictStreams empties a worker that is reserved for an isolated batch, by stopping the streams on it. It acts
// only if nothing but streams runs there. The streams continue from their checkpoints.
func (l *Ledger) evictStreams(worker *workers.Worker) {
	load := l.loads[worker]
	stays := func(lease *lease) bool { return !lease.batch.stage.endless() || lease.alone }
	if !load.isBeingEmptied() || worker.Availability() == workers.Unavailable || slices.ContainsFunc(load.leases, stays) {
		return
	}
	waits := func(batch *batch) bool {
		return batch.isolated && l.leasable(batch) && l.fit(batch, worker).Kind == placement.NeedsIdleWorker
	}
	batch := load.reservation.batch.stage.job.findReady(waits)
	if batch == nil {
		return
	}
	l.endAll(worker, func(*lease) bool { return true }, func(lease *lease) { l.end(lease, preempted, "another batch must run alone") })
	l.grant(batch, worker)
}
