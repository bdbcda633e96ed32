package ledger

import (
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/factsv1"
	"github.com/millrace/millrace/internal/note"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// With --retries 0, a user's program is never started twice on the same batch. Every new attempt goes through
// makeReady, which calls abandon instead if the batch has already started once. Each start is logged before its
// grant is sent, so the guarantee holds even if the leader and the worker are lost together.

const noSecondAttempt = "a batch was interrupted, and --retries 0 forbids a second attempt"

// runsOnce reports whether the stage runs a user's program or function, and has no retries.
// A stream is exempt: it replays its input from the last checkpoint by design.
func (k *stage) runsOnce() bool {
	return k.maxAttempts() == 1 && k.runsUsersCode() && k.role != roleStream
}

// runsUsersCode reports whether the stage's batches run a program or a function.
func (k *stage) runsUsersCode() bool {
	return k.runsSteps() && plan.RunsUsersCode(k.plan)
}

// runsOnce reports whether the batch may be started only once.
func (t *batch) runsOnce() bool { return t.kind == plan.KindProcess && t.stage.runsOnce() }

// usedUp reports whether the batch may not be started again, because it has had its only attempt or its record has
// had its last call.
func (t *batch) usedUp() bool { return t.ran && t.kind == plan.KindProcess }

// interrupt records that a batch's only allowed attempt was stopped by an outside cause, and did not fail by
// itself.
func (l *Ledger) interrupt(t *batch, worker plan.WorkerID, reason string) {
	t.ran, t.lastErr = true, attemptError{class: plan.ClassExpired, reason: reason, worker: worker, attempt: t.tries}
	l.logFailure(t, &facts.RangeFailed{Class: plan.ClassExpired, Spends: true})
	l.makeReady(t)
}

// abandon handles a batch that has used its only allowed attempt. If that attempt was interrupted, the job fails
// only after its other batches have finished. Failing at once would interrupt those batches too.
func (l *Ledger) abandon(t *batch) {
	j, interrupted := t.stage.job, t.lastErr.class == plan.ClassExpired
	switch {
	case t.lastCall:
		l.giveUpCall(t)
	case interrupted && j.leases > 0:
		l.delay(t, time.Second)
	case interrupted:
		l.failJobBy(t, strings.TrimSuffix(noSecondAttempt+": "+t.lastErr.reason, ": "))
	case !j.allowsBad() || !failures[t.lastErr.class].spends:
		l.failJobAs(t, note.BatchFailed.New("reason", spentReason(t)))
	case t.divisible():
		l.changeKind(t, plan.KindHalve)
	default:
		l.giveUp(t)
	}
}

// logStart records in the log that a batch that may run only once has been leased.
func (l *Ledger) logStart(x *lease) {
	l.record(&facts.RangeStarted{Range: x.batch.rangeOf().Proto(), Worker: string(x.worker.Worker), Incarnation: x.worker.Incarnation, Fence: x.fence.Proto()})
}

// inheritStarts collects the attempts of a job whose start an earlier leader has logged.
func (l *Ledger) inheritStarts(j *job) {
	for _, k := range j.openStages {
		for _, x := range k.durable.Started.List {
			l.starts = append(l.starts, x.Value)
		}
	}
}

// unreported takes an attempt whose start an earlier leader has logged. It reports whether this leader has seen
// neither a lease nor an outcome for that attempt.
func (l *Ledger) unreported(s *facts.RangeStarted) bool {
	r := plan.RangeOf(s.Range)
	if l.jobs[r.Job] == nil || l.stageOf(r) == nil || l.leases[plan.FenceOf(s.Fence)] != nil {
		return false
	}
	x := l.stageOf(r).durable.Started.Get(r.From, r.To)
	return x != nil && x.Value == s
}

// settleStarts is called when a worker attaches. It resolves the worker's attempts whose start an earlier leader
// has logged. If such an attempt has finished, its lease is adopted, so that a failure is counted. If the worker
// is still the same process but doesn't know the lease, the grant never arrived, so the logged start is cancelled.
func (l *Ledger) settleStarts(w *workers.Worker, e WorkerAttached) {
	for _, s := range l.starts {
		if plan.WorkerID(s.Worker) != w.Worker || !l.unreported(s) {
			continue
		}
		switch fence := plan.FenceOf(s.Fence); {
		case slices.ContainsFunc(e.Outcomes, func(o *workpb.Outcome) bool { return plan.FenceOf(o.Fence) == fence }):
			l.adopt(w, &workpb.HeldLease{Fence: s.Fence, Kind: plan.KindProcess, Range: s.Range, Started: true})
		case slices.ContainsFunc(e.Leases, func(h *workpb.HeldLease) bool { return plan.FenceOf(h.Fence) == fence }):
		case s.Incarnation == w.Incarnation:
			l.record(&facts.RangeStarted{Range: s.Range})
		}
	}
}

// interruptUnreported handles the attempts whose start an earlier leader has logged, and that no worker has
// reported since. It treats them as interrupted.
func (l *Ledger) interruptUnreported() {
	for _, s := range l.starts {
		if !l.unreported(s) {
			continue
		}
		r := plan.RangeOf(s.Range)
		k := l.stageOf(r)
		l.cancelRange(k, r.From, r.To, noSecondAttempt)
		l.interrupt(l.addBatch(k, r.From, r.To), plan.WorkerID(s.Worker), "worker "+s.Worker+" was lost with its coordinator")
		l.requeue(k.job)
	}
	l.starts = nil
}
