package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// With --retries 0, a user's program is never started twice on the same batch. Every new attempt goes through
// makeReady, which gives the batch up instead if it has already started once. Each start is logged before its
// grant is sent, so the guarantee holds even if the leader and the worker are lost together.

const noSecondAttempt = "a batch was interrupted, and --retries 0 forbids a second attempt"

// runsOnce reports whether the stage runs a user's program or function, and has no retries.
// A stream is exempt: it replays its input from the last checkpoint by design.
func (s *stage) runsOnce() bool {
	return s.maxAttempts() == 1 && s.runsUsersCode() && s.role != roleStream
}

// runsUsersCode reports whether the stage's batches run a program or a function.
func (s *stage) runsUsersCode() bool {
	return s.runsSteps() && model.RunsUserCode(s.plan)
}

// runsOnce reports whether the batch may be started only once.
func (b *batch) runsOnce() bool { return b.kind == model.KindProcess && b.stage.runsOnce() }

// usedUp reports whether the batch may not be started again, because it has had its only attempt, its record has
// had its last call, or it has lost too many workers.
func (b *batch) usedUp() bool { return b.ran && b.kind == model.KindProcess }

// interrupt records that a batch's only allowed attempt was stopped by an outside cause, and did not fail by
// itself.
func (l *Ledger) interrupt(batch *batch, worker model.WorkerID, reason string) {
	batch.ran = true
	batch.lastErr = attemptError{class: model.ClassExpired, reason: reason, worker: worker, attempt: batch.tries}
	l.logFailure(batch, &facts.RangeFailed{Class: model.ClassExpired, UsesAttempt: true})
	l.makeReady(batch)
}

// logStart records in the log that a batch that may run only once has been leased.
func (l *Ledger) logStart(lease *lease) {
	l.record(&facts.RangeStarted{
		Range:       lease.batch.rangeOf().Proto(),
		Worker:      string(lease.worker.ID),
		Incarnation: lease.worker.Incarnation,
		Fence:       lease.fence.Proto(),
	})
}

// inheritStarts collects the attempts of a job whose start an earlier leader has logged.
func (l *Ledger) inheritStarts(job *job) {
	for _, stage := range job.openStages {
		for _, x := range stage.durable.AtMostOnceStarts.List {
			l.starts = append(l.starts, x.Value)
		}
	}
}

// unreported takes an attempt whose start an earlier leader has logged. It reports whether this leader has seen
// neither a lease nor an outcome for that attempt.
func (l *Ledger) unreported(s *facts.RangeStarted) bool {
	r := model.RangeFromProto(s.Range)
	if l.jobs[r.Job] == nil || l.stageOf(r) == nil || l.leases[model.FenceFromProto(s.Fence)] != nil {
		return false
	}
	x := l.stageOf(r).durable.AtMostOnceStarts.FindExact(r.From, r.To)
	return x != nil && x.Value == s
}

// settleStarts is called when a worker attaches. It resolves the worker's attempts whose start an earlier leader
// has logged. If such an attempt has finished, its lease is adopted, so that a failure is counted. If the worker
// is still the same process but doesn't know the lease, the grant never arrived, so the logged start is cancelled.
func (l *Ledger) settleStarts(worker *workers.Worker, e WorkerAttached) {
	for _, s := range l.starts {
		if model.WorkerID(s.Worker) != worker.ID || !l.unreported(s) {
			continue
		}
		switch fence := model.FenceFromProto(s.Fence); {
		case slices.ContainsFunc(e.Outcomes, func(o *workpb.Outcome) bool { return model.FenceFromProto(o.Fence) == fence }):
			l.adopt(worker, &workpb.HeldLease{Fence: s.Fence, Kind: model.KindProcess, Range: s.Range, Started: true})
		case slices.ContainsFunc(e.Leases, func(h *workpb.HeldLease) bool { return model.FenceFromProto(h.Fence) == fence }):
		case s.Incarnation == worker.Incarnation:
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
		r := model.RangeFromProto(s.Range)
		stage := l.stageOf(r)
		l.cancelRange(stage, r.From, r.To, noSecondAttempt)
		l.interrupt(l.addBatch(stage, r.From, r.To), model.WorkerID(s.Worker), "worker "+s.Worker+" was lost with its coordinator")
		l.requeue(stage.job)
	}
	l.starts = nil
}
