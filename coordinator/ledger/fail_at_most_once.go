package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// With --retries 0, a user's program is never started twice on the same batch. Every new attempt goes through
// makeBatchReady, which gives the batch up instead if it has already started once. Each start is logged before its
// grant is sent, so the guarantee holds even if the leader and the worker are lost together.
//
// After a failover, the new leader inherits these logged attempts. It resolves each one when its worker attaches, and
// treats those that no worker reports as interrupted.

const reasonRerunForbidden = "a batch was interrupted, and --retries 0 forbids a second attempt"

// isAtMostOnce reports whether the stage runs a user's program or function, and has no retries.
// A stream is exempt: it replays its input from the last checkpoint by design.
func (s *stage) isAtMostOnce() bool {
	return s.configuredMaxAttempts() == 1 && s.runsUserCode() && s.role != roleStream
}

// runsUserCode reports whether the stage's batches run a program or a function.
func (s *stage) runsUserCode() bool {
	return s.runsPlanSteps() && model.RunsUserCode(s.plan)
}

// isAtMostOnce reports whether the batch may be started only once.
func (b *batch) isAtMostOnce() bool { return b.kind == model.KindProcess && b.stage.isAtMostOnce() }

// isRerunForbidden reports whether the batch may not be started again, because it has had its only attempt, its record
// has had its last call, or it has lost too many workers.
func (b *batch) isRerunForbidden() bool {
	failure := b.failure()
	usedOnlyAttempt := failure.UsedOnlyAttempt && b.isAtMostOnce()
	return b.kind == model.KindProcess && (usedOnlyAttempt || failure.ExtraAttemptState == state.NoAttemptLeft || failure.IsGivenUp)
}

// interruptAtMostOnceBatch records that a batch's only allowed attempt was stopped by an outside cause, and did not
// fail by itself.
func (l *Ledger) interruptAtMostOnceBatch(batch *batch, worker model.WorkerID, reason string) {
	loss := state.AttemptError{Class: model.ClassExpired, Reason: reason, Worker: worker, Attempt: batch.leasesGranted}
	l.logFailedAttempt(batch, attemptError{AttemptError: loss}, &facts.RangeFailed{UsesAttempt: true, EndsOnlyAttempt: true})
	l.makeBatchReady(batch)
}

// logAtMostOnceStart records in the log that a batch that may run only once has been leased.
func (l *Ledger) logAtMostOnceStart(lease *lease) {
	l.logFact(&facts.RangeStarted{
		Range:       lease.batch.inputRange().Proto(),
		Worker:      string(lease.worker.ID),
		Incarnation: lease.worker.Incarnation,
		Fence:       lease.fence.Proto(),
	})
}

// hasOtherAtMostOnceStart reports whether the log says that another lease has started on a part of the range. The given
// lease has then ended without running the user's code, for example because its worker returned it, which logs no
// failure. It must not be adopted, because returning it again would withdraw the other start, and the batch could run a
// second time.
func (s *stage) hasOtherAtMostOnceStart(fence model.Fence, r model.Range) bool {
	starts := &s.durable.StartedAtMostOnceBatches
	for _, span := range starts.List[starts.FirstEndingAfter(r.From):] {
		if span.From >= r.To {
			break
		}
		if model.FenceFromProto(span.Value.Fence) != fence {
			return true
		}
	}
	return false
}

// inheritAtMostOnceAttempts collects the attempts of a job whose start an earlier leader has logged.
func (l *Ledger) inheritAtMostOnceAttempts(job *job) {
	for _, stage := range job.openStages {
		for _, span := range stage.durable.StartedAtMostOnceBatches.List {
			l.inheritedAtMostOnceAttempts = append(l.inheritedAtMostOnceAttempts, span.Value)
		}
	}
}

// isInheritedAttemptUnreported reports whether this leader has seen neither a lease nor an outcome for an inherited
// attempt.
func (l *Ledger) isInheritedAttemptUnreported(start *facts.RangeStarted) bool {
	r := model.RangeFromProto(start.Range)
	if l.liveJobs[r.Job] == nil {
		return false
	}
	stage := l.stageForRange(r)
	if stage == nil || l.leasesByFence[model.FenceFromProto(start.Fence)] != nil {
		return false
	}
	span := stage.durable.StartedAtMostOnceBatches.FindExact(r.From, r.To)
	return span != nil && span.Value == start
}

// reconcileAtMostOnceAttempts compares the inherited attempts of a worker that has just attached with what it reports.
func (l *Ledger) reconcileAtMostOnceAttempts(worker *workers.Worker, e WorkerAttached) {
	for _, start := range l.inheritedAtMostOnceAttempts {
		if model.WorkerID(start.Worker) != worker.ID || !l.isInheritedAttemptUnreported(start) {
			continue
		}

		fence := model.FenceFromProto(start.Fence)
		isItsOutcome := func(o *workpb.Outcome) bool { return model.FenceFromProto(o.Fence) == fence }
		isItsLease := func(h *workpb.HeldLease) bool { return model.FenceFromProto(h.Fence) == fence }
		switch {
		case slices.ContainsFunc(e.Outcomes, isItsOutcome):
			// The attempt has finished. Adopt its lease, so that a failure is counted.
			l.tryAdoptLease(worker, &workpb.HeldLease{Fence: start.Fence, Kind: model.KindProcess, Range: start.Range, HasStarted: true})
		case slices.ContainsFunc(e.Leases, isItsLease):
			// The worker still holds the lease, so the logged start stands.
		case start.Incarnation == worker.Incarnation:
			// The same process has no record of the lease, so the grant never arrived. A fact without a worker cancels
			// the logged start.
			l.logFact(&facts.RangeStarted{Range: start.Range})
		}
	}
}

// failAttemptsLostInFailover handles the attempts whose start an earlier leader has logged, and that no worker has
// reported since. It treats them as interrupted.
func (l *Ledger) failAttemptsLostInFailover() {
	for _, start := range l.inheritedAtMostOnceAttempts {
		if !l.isInheritedAttemptUnreported(start) {
			continue
		}
		r := model.RangeFromProto(start.Range)
		stage := l.stageForRange(r)
		l.cancelRange(stage, r.From, r.To, reasonRerunForbidden)
		batch := l.addBatch(stage, r.From, r.To)
		l.interruptAtMostOnceBatch(batch, model.WorkerID(start.Worker), "worker "+start.Worker+" was lost with its coordinator")
		l.requeueJob(stage.job)
	}
	l.inheritedAtMostOnceAttempts = nil
}
