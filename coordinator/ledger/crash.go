package ledger

import (
	"fmt"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/factsv1"
	"github.com/millrace/millrace/internal/note"
)

// When a worker crashes, any of its batches may be the cause. So each of these batches is isolated: it runs again
// as the only lease on a worker. Only the crash of an isolated batch counts against its job.

// maxCrashes is the number of crashes at which a job fails. Only crashes of batches that ran alone on their worker
// count.
const maxCrashes = 3

// isolateAfter is how many times in a row a batch may lose its worker before the batch must run alone. This
// catches crashes that are never reported, as when the OS kills the supervisor along with its worker.
const isolateAfter = 2

// isolate handles a batch that was running when its worker crashed, so that the batch next runs alone. The crash
// doesn't count as a failed attempt.
func (l *Ledger) isolate(x *lease, took time.Duration) {
	t, j := x.batch, x.batch.stage.job
	l.totals.countFailure(plan.ClassCrashed)
	j.time.Retried += took
	t.stage.meter.Failed(took / time.Duration(max(x.slots, 1)))
	l.record(&facts.RangeCrashed{Kind: t.kind, Range: t.rangeOf().Proto(), Alone: x.alone})
	t.isolated, t.lost = true, 0
	if t.crashes++; x.alone {
		l.doubtHost(t, x.worker, plan.ClassCrashed)
	}
	if !x.alone || j.Crashes < maxCrashes {
		l.makeReady(t)
		return
	}
	t.lastErr = attemptError{class: plan.ClassCrashed, worker: x.worker.Worker, attempt: t.tries}
	what := "planning"
	if k := t.stage; k.plan != nil {
		what = "stage " + plan.Label(j.Plan, k.index)
	}
	l.failJobAs(t, note.WorkerCrashed.New("stage", what, "times", fmt.Sprint(j.Crashes), "crash", crashOf(x.worker)))
}

// crashOf describes a worker's last crash.
func crashOf(w *workers.Worker) string {
	return fmt.Sprintf("the process of worker %s %s", w.Worker, w.Crash.Reason)
}

// isolating returns the lease of the isolated batch that runs alone on the worker, or nil.
func (l *Ledger) isolating(w *workers.Worker) *lease {
	if w.Leases == 1 && l.loads[w].leases[0].alone {
		return l.loads[w].leases[0]
	}
	return nil
}

// endLongIsolation preempts a lease that runs alone on its worker and may never end, because it belongs to a
// stream or makes no progress. The batch then runs again alongside other batches. The time allowed in isolation
// doubles with each crash, so a batch that takes long to crash is eventually caught.
func (l *Ledger) endLongIsolation(w *workers.Worker) {
	x := l.isolating(w)
	// Never stop a commit, because that would leave the output half replaced.
	if x == nil || x.duplicate || x.batch.stage.commits() {
		return
	}
	const mostDoublings = 16
	doublings := min(x.batch.crashes, mostDoublings)
	long := l.silentFor(x) > l.cfg.Stuck<<doublings
	if x.batch.stage.endless() {
		long = l.now.Sub(x.granted) > l.cfg.Fleet.Lease<<doublings
	}
	if long {
		x.batch.isolated = false
		l.end(x, preempted, "the batch has run alone for long, without a crash")
	}
}

// evictStreams empties a worker that is reserved for an isolated batch, by stopping the streams on it. It acts
// only if nothing but streams runs there. The streams continue from their checkpoints.
func (l *Ledger) evictStreams(w *workers.Worker) {
	h := l.loads[w]
	j := h.reservation.job
	stays := func(x *lease) bool { return !x.batch.stage.endless() || x.alone }
	if j == nil || w.Demand() == workers.NoDemand || slices.ContainsFunc(h.leases, stays) {
		return
	}
	waits := func(t *batch) bool { return t.isolated && l.leasable(t) && l.fit(t, w).Kind == why.Alone }
	t := j.findReady(waits)
	if t == nil {
		return
	}
	l.endAll(w, func(*lease) bool { return true }, func(x *lease) { l.end(x, preempted, "another batch must run alone") })
	l.grant(t, w)
}
