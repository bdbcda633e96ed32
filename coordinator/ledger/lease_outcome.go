package ledger

import (
	"cmp"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func (l *Ledger) handleOutcomesReported(e OutcomesReported) {
	worker := l.fleet.GetInSession(e.Worker, e.Session)
	if worker == nil {
		// Ignore outcomes from an old session. The worker sends them again when it attaches.
		return
	}
	l.fleet.RecordMessage(worker, l.now)
	for _, o := range e.Outcomes {
		l.handleOutcome(worker, o)
	}
	l.wakeWorker(worker)
}

const refusalOutputNotInStore = "its output must be in the store"

// handleOutcome handles the end of an attempt. A success counts if its range is still needed, even if it
// is late or another leader granted the lease.
func (l *Ledger) handleOutcome(worker *workers.Worker, outcome *workpb.Outcome) {
	outcome = withoutReturnedRecords(outcome)
	fence := model.FenceFromProto(outcome.Fence)
	r := reportedRange(outcome)
	elapsed := outcome.Elapsed.AsDuration()
	lease := l.leasesByFence[fence]
	if lease != nil && lease.worker != worker {
		lease = nil
	}
	unknownExecutor := lease == nil && outcome.Kind == model.KindExecute
	if unknownExecutor || lease != nil && lease.isExecutor() {
		l.emitWhenDurable(AcknowledgeOutcome{worker.ID, worker.Session, fence, ""})
		if lease != nil {
			l.handleExecutorOutcome(lease, outcome)
		}
		return
	}
	if lease != nil {
		l.reclaimReturnedRecords(lease, outcome.ReturnedFrom)
		l.recordLinkWait(lease, outcome.LinkWait, elapsed)
		if outcome.UnreachablePartner != nil {
			l.suspendShuffleServer(lease, outcome.UnreachablePartner)
		}
	}
	refusal := ""
	if model.IsSuccess(outcome.Class) {
		refusal = cmp.Or(l.staleAttemptReason(fence, outcome.Kind, r), lease.outcomeMismatchReason(outcome))
		if refusal == "" && !l.liveJobs[r.Job].AllowsOutputLocation(r.Stage, outcome.Output) {
			refusal = refusalOutputNotInStore
		}
		if early := outcome.EarlyStop != nil || outcome.ReturnedFrom > 0; refusal == "" && early && !l.stageForRange(r).batchesCanEndEarly() {
			l.refuseEarlyStop(lease, worker, outcome)
			return
		}
	}
	if refusal != "" && (l.state.ReferencesOutput(r, outcome.Output.GetObject()) || l.state.ReferencesDeadLetterObject(r.Job, outcome.DeadLetters.GetObject())) {
		// This outcome was already accepted, and the worker has only repeated its report, so acknowledge it as a
		// success.
		l.emitWhenDurable(AcknowledgeOutcome{worker.ID, worker.Session, fence, ""})
		return
	}
	l.emitWhenDurable(AcknowledgeOutcome{worker.ID, worker.Session, fence, refusal})
	if lease != nil && refusal == "" {
		lease.outcome = outcome
	}
	switch {
	case refusal != "":
		if partner := outcome.Output.GetPartner(); partner != nil {
			l.emitWhenDurable(DropShuffleCopy{model.WorkerID(partner.Worker), r, fence})
		}
		if job := l.liveJobs[r.Job]; job != nil {
			job.refusedOutcomes++
			job.unloggedSlotTime.Discarded += elapsed
		}
		// The batch is still needed, and a cancelled merge would not be created again.
		if lease != nil && refusal == refusalOutputNotInStore {
			l.endLease(lease, endReturned, "")
		} else if lease != nil {
			l.endLease(lease, endReported, "")
			l.cancelRange(lease.batch.stage, lease.batch.from, lease.batch.to, refusal)
			l.requeueJob(lease.batch.stage.job)
		}
	case model.IsSuccess(outcome.Class) && outcome.EarlyStop != nil:
		l.handleEarlyStop(lease, worker, outcome)
	case model.IsSuccess(outcome.Class):
		l.recordIdleProcess(lease, outcome.LoadTime.AsDuration())
		l.handleSuccessfulOutcome(lease, worker, outcome)
	case lease != nil:
		l.handleFailedOutcome(lease, outcome)
	}
}

// staleAttemptReason returns why an attempt is out of date, so that it must stop and its result is refused. It returns "" if
// the attempt is still valid.
func (l *Ledger) staleAttemptReason(fence model.Fence, kind model.LeaseKind, r model.Range) string {
	if fence.LogID != l.logID {
		return "it belongs to another coordinator's log"
	}
	if !l.state.HasRequiredFacts(fence) {
		return "it depends on state that was lost in a failover"
	}
	if refused := l.state.ObsoleteReason(kind, r); refused != "" {
		return refused
	}
	if fence.RequiredFacts < l.state.Job(r.Job).RequiredFacts {
		return "it predates the job's retry or restart"
	}
	if stage := l.stageForRange(r); stage == nil || !stage.grantsLeaseKind(kind) {
		return "it was not requested"
	}
	return ""
}

// outcomeMismatchReason checks that an outcome describes the same work as its lease. If it doesn't, outcomeMismatchReason returns the
// reason for refusing the outcome. Only a faulty worker sends such an outcome. The result is "" if the outcome
// matches, or if lease is nil.
func (ls *lease) outcomeMismatchReason(o *workpb.Outcome) string {
	if ls == nil {
		return ""
	}
	// Also accept a shorter range: if a lease is adopted after it has stopped early, it covers only the positions
	// up to the stop.
	calledRange := model.RetainedRange(o.Range, max(o.EarlyStop.GetPosition(), o.EarlyStop.GetFailedTo()))
	if leasedRange := ls.batch.inputRange(); o.Kind == ls.kind && (leasedRange == model.RangeFromProto(o.Range) || leasedRange == model.RangeFromProto(calledRange)) {
		return ""
	}
	return "its lease was granted for other work"
}

// handleFailedOutcome handles an unsuccessful outcome of an active lease.
func (l *Ledger) handleFailedOutcome(lease *lease, outcome *workpb.Outcome) {
	elapsed := outcome.Elapsed.AsDuration()
	handedBack := outcome.Class == model.ClassReturned || outcome.Class == model.ClassCancelled
	switch {
	case handedBack && len(outcome.UnreachableShuffleServers) > 0:
		l.handleUnreachableShuffle(lease, outcome)
	case handedBack && elapsed > 0:
		l.endLease(lease, endStopped, "")
	case handedBack || lease.wasReadopted:
		l.endLease(lease, endReturned, "")
	// The worker has lost the output of the only attempt that the batch may make.
	case outcome.Class == model.ClassExpired && lease.batch.isAtMostOnce():
		l.endLease(lease, endLost, truncatedFailureMessage(outcome.Failure))
	case requestsWiderTypes(outcome) && lease.mayRestartForWiderTypes():
		l.endLeaseAndRestartJob(lease, outcome, &facts.JobRestarted{TypeWideningFailure: &pb.Failure{Widenings: outcome.Failure.Widenings}})
	default:
		l.endLease(lease, endReported, "")
		attemptErr := attemptError{
			class: outcome.Class, failure: outcome.Failure, reason: truncatedFailureMessage(outcome.Failure), fence: lease.fence,
			callRetries: outcome.CallRetries,
		}
		l.handleFailedAttempt(lease, attemptErr, lease.slotTime(elapsed))
	}
}
