package ledger

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An outcome is a worker's report on how an attempt ended. The worker repeats it until it is acknowledged, so an
// outcome may be late, may arrive twice, or may refer to a lease that has expired or that an earlier leader granted. In
// this file, a nil lease means that the ledger has no active lease for the outcome.
//
// handleOutcome acknowledges each outcome, and then takes one of three paths:
//
//   - An accepted success finishes its range, even without a lease; see lease_success.go.
//   - A refused success, such as the second one for a range, is discarded.
//   - A failure ends its lease, and usually uses up an attempt; see fail_policy.go. Without a lease, it is ignored.

func (l *Ledger) handleOutcomesReported(e OutcomesReported) {
	worker := l.fleet.GetIfSessionIsCurrent(e.Worker, e.Session)
	if worker == nil {
		// Ignore outcomes from an old session. The worker sends them again when it attaches.
		return
	}
	l.fleet.RecordMessage(worker, l.now)
	for _, outcome := range e.Outcomes {
		l.handleOutcome(worker, outcome)
	}
	l.markWorkerForLeaseOffer(worker)
}

// refusalOutputNotInStore refuses an output on a worker's disk, if the job doesn't allow that location.
const refusalOutputNotInStore = "its output must be in the store"

// handleOutcome handles the end of one attempt.
func (l *Ledger) handleOutcome(worker *workers.Worker, outcome *workpb.Outcome) {
	outcome = withoutReturnedRecords(outcome)
	fence := model.FenceFromProto(outcome.Fence)
	reported := reportedRange(outcome)
	ack := AcknowledgeOutcome{Worker: worker.ID, Session: worker.Session, Fence: fence}
	lease := l.leasesByFence[fence]
	if lease != nil && lease.worker != worker {
		lease = nil
	}

	// A stream's executor has no range to finish, so there is nothing to accept or refuse.
	if lease == nil && outcome.Kind == model.KindExecute {
		l.emitWhenDurable(ack)
		return
	}
	if lease != nil && lease.isStreamExecutor() {
		l.emitWhenDurable(ack)
		l.handleExecutorOutcome(lease, outcome)
		return
	}

	// These observations hold however the attempt ended.
	if lease != nil {
		l.reclaimReturnedRecords(lease, outcome.ReturnedFrom)
		l.recordNetworkWait(lease, outcome.NetworkWait, outcome.Elapsed.AsDuration())
		if outcome.UnreachablePartner != nil {
			l.suspendShuffleServer(lease, outcome.UnreachablePartner)
		}
	}

	// Decide whether a success counts.
	succeeded := model.IsSuccess(outcome.Class)
	if succeeded {
		ack.RefusalReason = l.successRefusalReason(lease, outcome, reported)
	}
	refused := ack.RefusalReason != ""
	endedEarly := succeeded && (outcome.EarlyStop != nil || outcome.ReturnedFrom > 0)
	if endedEarly && !refused && !l.stageForRange(reported).batchesCanEndEarly() {
		l.refuseEarlyStop(lease, worker, outcome)
		return
	}
	if refused && l.wasAlreadyAccepted(outcome, reported) {
		// The worker has only repeated its report. A refusal would make it delete an output that the job uses.
		ack.RefusalReason = ""
		l.emitWhenDurable(ack)
		return
	}

	l.emitWhenDurable(ack)
	if lease != nil && !refused {
		lease.outcome = outcome
	}

	switch {
	case refused:
		l.handleRefusedOutcome(lease, outcome, reported, ack.RefusalReason)
	case succeeded && outcome.EarlyStop != nil:
		l.recordIdleProcess(lease, outcome.LoadTime.AsDuration())
		l.handleEarlyStop(lease, worker, outcome)
	case succeeded:
		l.recordIdleProcess(lease, outcome.LoadTime.AsDuration())
		l.handleSuccessfulOutcome(lease, worker, outcome)
	case lease != nil:
		l.handleFailedOutcome(lease, outcome)
	}
}

// successRefusalReason returns why a successful outcome doesn't count, or "" if it does.
func (l *Ledger) successRefusalReason(lease *lease, outcome *workpb.Outcome, reported model.Range) string {
	if reason := l.staleAttemptReason(model.FenceFromProto(outcome.Fence), outcome.Kind, reported); reason != "" {
		return reason
	}
	if lease != nil && !lease.matchesOutcome(outcome) {
		return "its lease was granted for other work"
	}
	if !l.liveJobs[reported.Job].AllowsOutputLocation(reported.Stage, outcome.Output) {
		return refusalOutputNotInStore
	}
	return ""
}

// staleAttemptReason returns why an attempt is out of date, so that it must stop and its result is refused. It returns
// "" if the attempt is still valid.
func (l *Ledger) staleAttemptReason(fence model.Fence, kind model.LeaseKind, r model.Range) string {
	if fence.LogID != l.logID {
		return "it belongs to another coordinator's log"
	}
	if !l.state.HasFactsRequiredByLease(fence) {
		return "it depends on state that was lost in a failover"
	}
	if reason := l.state.ReasonResultIsObsolete(kind, r); reason != "" {
		return reason
	}
	if fence.RequiredFacts < l.state.Job(r.Job).FactCountAtLastReset {
		return "it predates the job's retry or restart"
	}
	if kind == model.KindProcess && fence.RequiredFacts < l.state.Job(r.Job).FactCountAtDriverChange {
		return "the stream has another driver"
	}
	if stage := l.stageForRange(r); stage == nil || !stage.grantsLeaseKind(kind) {
		return "it was not requested"
	}
	return ""
}

// matchesOutcome reports whether an outcome describes the work that was leased. Only a faulty worker reports other
// work.
func (ls *lease) matchesOutcome(outcome *workpb.Outcome) bool {
	if outcome.Kind != ls.kind {
		return false
	}
	// Also accept a shorter range: if a lease is adopted after it has stopped early, it covers only the positions
	// up to the stop.
	stoppedAt := max(outcome.EarlyStop.GetPosition(), outcome.EarlyStop.GetFailedTo())
	upToStop := model.RangeKeptByWorker(outcome.Range, stoppedAt)
	leased := ls.batch.inputRange()
	return leased == model.RangeFromProto(outcome.Range) || leased == model.RangeFromProto(upToStop)
}

// wasAlreadyAccepted reports whether the job already refers to an object that the outcome's attempt has written.
func (l *Ledger) wasAlreadyAccepted(outcome *workpb.Outcome, reported model.Range) bool {
	return l.state.ReferencesOutput(reported, outcome.Output.GetObject()) ||
		l.state.ReferencesDeadLetterObject(reported.Job, outcome.DeadLetters.GetObject())
}

// handleRefusedOutcome discards the work of a success that doesn't count.
func (l *Ledger) handleRefusedOutcome(lease *lease, outcome *workpb.Outcome, reported model.Range, refusal string) {
	if partner := outcome.Output.GetPartner(); partner != nil {
		fence := model.FenceFromProto(outcome.Fence)
		l.emitWhenDurable(DropShuffleCopy{Worker: model.WorkerID(partner.Worker), Range: reported, Fence: fence})
	}
	if job := l.liveJobs[reported.Job]; job != nil {
		job.refusedOutcomes++
		job.unloggedSlotTime.Discarded += outcome.Elapsed.AsDuration()
	}
	if lease == nil {
		return
	}

	// The batch is still needed, so run it again. If it were cancelled, a merge would not be created again.
	if refusal == refusalOutputNotInStore {
		l.endLease(lease, endReturned, "")
		return
	}

	l.endLease(lease, endReported, "")
	l.cancelRange(lease.batch.stage, lease.batch.from, lease.batch.to, refusal)
	l.requeueJob(lease.batch.stage.job)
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
	case handedBack || lease.wasAdoptedAfterEnding: // its failure was counted when the lease first ended
		l.endLease(lease, endReturned, "")
	case outcome.Class == model.ClassIneligible && reportsMissingDriver(lease, outcome):
		l.requireProcessor(lease.batch.stage, outcome.MissingProcessor)
		l.endLease(lease, endReturned, "")
		l.requeueJob(lease.batch.stage.job)
	case outcome.Class == model.ClassExpired && lease.batch.isAtMostOnce():
		// The worker has lost the output of the only attempt that the batch may make.
		l.endLease(lease, endLost, truncatedFailureMessage(outcome.Failure))
	case requestsWiderTypes(outcome) && lease.mayRestartForWiderTypes():
		restart := &facts.JobRestarted{FailureRequiringWiderTypes: &pb.Failure{Widenings: outcome.Failure.Widenings}}
		l.endLeaseAndRestartJob(lease, outcome, restart)
	default:
		l.endLease(lease, endReported, "")
		attemptErr := attemptError{
			AttemptError: state.AttemptError{Class: outcome.Class, Detail: outcome.Failure},
			fence:        lease.fence,
			callRetries:  outcome.CallRetries,
		}
		l.handleFailedAttempt(lease, attemptErr, lease.slotTime(elapsed))
	}
}
