package ledger

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/note"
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

// handleSuccessfulOutcome records a successful attempt. For a lease of KindBisect, it instead splits the batch at the cuts that
// the worker has found.
func (l *Ledger) handleSuccessfulOutcome(lease *lease, worker *workers.Worker, outcome *workpb.Outcome) {
	r := model.RangeFromProto(outcome.Range)
	job := l.liveJobs[r.Job]
	stage := job.openStageAt(r.Stage)
	took := outcome.Elapsed.AsDuration()
	if lease != nil {
		l.endLease(lease, endReported, "")
		took = lease.slotTime(took)
		if lease.passesSlotsToDriver() {
			l.reserveSlotsForDriver(lease)
		}
	}
	// Don't replan in a retry that only adds rows, because the new stages would read all input again.
	replans := outcome.Kind == model.KindProcess && stage.plan.Replans && !job.IsRetryingIncrementally()
	if outcome.Kind != model.KindPlan && !replans {
		outcome.Plan = nil
	}
	if reason := job.fatalOutcomeReason(outcome); reason != "" {
		fault := &facts.JobFailure{Class: model.ClassFatal, Reason: reason, ReasonNotes: note.Add(nil, job.checkBadRecordLimit(outcome)), Detail: outcome.Failure}
		if lease != nil {
			lease.batch.fillFailureDetails(fault)
		}
		l.endJob(job, state.PhaseFailed, fault)
		return
	}
	if outcome.Kind == model.KindPlan {
		l.takeOverBookmark(job)
	}
	switch outcome.Kind {
	case model.KindBisect:
		job.unloggedSlotTime.Bisected += took
		if lease != nil {
			l.handleBisectOutcome(lease.batch, outcome)
		}
		return
	case model.KindDeadLetter:
		job.unloggedSlotTime.Bisected += took
	default:
		onLink := linkWaitTime(outcome.LinkWait)
		if lease != nil {
			onLink = lease.slotTime(onLink)
		}
		job.unloggedSlotTime.Useful = job.unloggedSlotTime.Useful + took - onLink
		job.unloggedSlotTime.LinkWait += onLink
		l.recordSuccessfulAttempt(stage, lease, worker, outcome)
	}
	l.logRangeDoneAndAdvance(stage, worker, outcome)
}

// checkQueryColumns returns an error if an outcome, together with the earlier ones, shows that a query over a function's
// undeclared results has no reliable answer. Otherwise it returns nil.
func (s *stage) checkQueryColumns(o *workpb.Outcome) *pb.Note {
	if slices.ContainsFunc(o.Counters.GetNotes(), note.IsSighting) {
		if mixed := note.MixedTypes(note.Gather(s.durable.Counters.GetNotes(), o.Counters.GetNotes()...)); mixed != nil {
			return mixed
		}
	}
	return s.checkMisspelledColumns(o)
}

// checkMisspelledColumns looks for misspelled column names when an outcome completes its stage. It returns an error if a
// completed query uses a column that never appeared in the input. Otherwise it returns nil.
func (s *stage) checkMisspelledColumns(o *workpb.Outcome) *pb.Note {
	r := model.RangeFromProto(o.Range)
	durable := s.durable
	if completes := durable.DoneRanges.PositionCount+r.To-r.From == durable.PositionCount && !durable.InputStillGrowing; !completes || s.job.ProgressBeforeRetry != nil {
		return nil
	}
	notes := note.Gather(durable.Counters.GetNotes(), o.Counters.GetNotes()...)
	// Include the notes of other complete stages, which may have ended through a LIMIT or at the end of their
	// input.
	for _, other := range s.job.Stages {
		if other != durable && other.IsComplete() {
			notes = slices.Concat(notes, other.Counters.GetNotes())
		}
	}
	return note.Misspelled(notes)
}

// logRangeDoneAndAdvance logs the range of a successful attempt, and advances its job.
func (l *Ledger) logRangeDoneAndAdvance(stage *stage, worker *workers.Worker, outcome *workpb.Outcome) {
	job := stage.job
	r := model.RangeFromProto(outcome.Range)
	// Fail the job without recording the range as done, so that a retry fails in the same way.
	if cause := stage.checkQueryColumns(outcome); cause != nil {
		l.endJob(job, state.PhaseFailed, &facts.JobFailure{Class: model.ClassFatal, Reason: cause.Text, ReasonNotes: []*pb.Note{cause}})
		return
	}
	l.cancelRange(stage, r.From, r.To, "the batch is done")
	stage.freePositions.Subtract(r.From, r.To)
	fact := &facts.RangeDone{
		At: int64(l.now), Kind: outcome.Kind, Range: outcome.Range, Output: outcome.Output, Counters: stage.consumeRepeatedRecords(outcome), Elapsed: outcome.Elapsed, Plan: outcome.Plan,
		DeadLetters: outcome.DeadLetters, CallRetries: outcome.CallRetries, IsLast: outcome.IsLast && (stage.role == roleStream || model.RepeatStep(stage.plan) != nil),
	}
	if stage.role == roleStream {
		l.dropOutputs(stage.durable.DoneRanges.List, 0, r.From)
	}
	if stage.dropsMergedInputs() {
		l.dropOutputs(stage.durable.DoneRanges.List, r.From, r.To)
	}
	// Log the slot time about once a second, and also if this may be the job's last fact, which must include all
	// remaining slot time.
	if l.now.Sub(job.slotTimeLoggedAt) >= time.Second || stage.mayCompleteWithRange(r) {
		fact.SlotTime = l.takeUnloggedSlotTime(job)
	}
	if outcome.Class == model.ClassDoneWithSkips {
		fact.BadRecordReport = outcome.Failure
	}
	if fault := stage.checkFailedInvocations(outcome); fault != nil {
		fact.JobEnd = l.newJobEndedFact(job, state.PhaseFailed, fault)
	}
	l.recordDoneInHistory(stage, worker.ID, outcome)
	l.logFact(fact)
	l.claimCopyAndRepair(job, outcome)
	l.dropLosingCopies(job)
	if stage.role == roleStream {
		stage.requiredFacts = l.state.FactCount // the next batch depends on this one's output
		// For the same reason, no lease from an earlier leader can still be valid, so stop waiting for such
		// leases.
		stage.withheldUpTo = 0
		if r.From == 0 {
			l.cancelReplacedStreams(job)
			l.dropContinuedStreams(job)
		}
	}
	l.spillDeadLetters(job)
	l.advanceJob(job, stage, outcome)
}

// mayCompleteWithRange reports whether finishing the given range could complete the stage.
func (s *stage) mayCompleteWithRange(r model.Range) bool {
	return s.durable.DoneRanges.PositionCount+r.To-r.From == s.durable.PositionCount || s.hasRowLimit()
}

// hasRowLimit reports whether the stage ends once it has enough records for a LIMIT.
func (s *stage) hasRowLimit() bool { return s.plan != nil && s.plan.PrefixLimit != nil }

// cancelReplacedStreams is called when a new stream has taken over from an old stream. It cancels the old stream, and all
// earlier jobs in the same chain of replacements.
func (l *Ledger) cancelReplacedStreams(replacement *job) {
	for _, id := range slices.Sorted(maps.Keys(l.liveJobs)) {
		old := l.liveJobs[id]
		if id < replacement.ID && isInReplacementChain(old.Job, replacement.Settings) {
			l.endJob(old, state.PhaseCancelled, &facts.JobFailure{Class: model.ClassCancelled, Reason: "another job has taken its place"})
		}
	}
}

// recordSuccessfulAttempt updates the speed estimates after a successful attempt, and closes the stage's circuit breaker.
func (l *Ledger) recordSuccessfulAttempt(stage *stage, lease *lease, worker *workers.Worker, outcome *workpb.Outcome) {
	if lease != nil {
		stage.speed.recordMeasurement(worker, model.Position(outcome.Range.To-outcome.Range.From), elapsedExcludingOverhead(outcome), linkWaitTime(outcome.LinkWait))
		stage.bottleneckMeter.RecordOutcomeTimes(outcome)
		l.recordShuffleFetch(stage, worker, outcome.LinkWait)
		stage.bottleneckMeter.RecordFinishedBatch(lease.toBottleneckBatch(
			model.Position(outcome.Range.To), outcome.Counters.GetRecordsIn(), max(elapsedExcludingOverhead(outcome)-outcome.RetryTime.AsDuration(), 0),
		))
		stage.totalWorkTime += elapsedExcludingLoading(outcome)
		stage.totalSharedLinkWait += min(sharedLinkWaitTime(outcome.LinkWait), elapsedExcludingLoading(outcome))
		l.recordBatchCost(stage, lease, outcome)
	}
	l.fleet.RecordSuccess(worker)
	l.updateBlameOnSuccess(stage, lease, worker, outcome)
	stage.lastSuccessAt = l.now
	stage.breaker = circuitBreaker{}
	stage.diskFullPause = diskFullPause{}
}

// fatalOutcomeReason returns the reason if an outcome must fail its job although the attempt succeeded. Otherwise it returns
// "".
func (j *job) fatalOutcomeReason(outcome *workpb.Outcome) string {
	r := model.RangeFromProto(outcome.Range)
	if outcome.Kind == model.KindPlan {
		if outcome.Plan == nil {
			return "the planner gave no plan"
		}
		if err := model.ValidatePlan(outcome.Plan); err != nil {
			return "the planner's plan is broken: " + err.Error()
		}
		if j.ProgressBeforeRetry != nil && !j.PruneAndComparePlan(outcome.Plan) {
			return "the input has changed since the records were dead-lettered: put it back as it was, or start a new job"
		}
	}
	if outcome.Kind == model.KindProcess && outcome.Plan != nil {
		if err := j.ValidateTailStages(r.Stage, outcome.Plan); err != nil {
			return fmt.Sprintf("the new plan of stage %s is broken: %v", j.StagePlan(r.Stage).Name, err)
		}
	}
	if outcome.Kind == model.KindBisect && !hasValidCuts(outcome) {
		return fmt.Sprintf("a batch can't be cut at %v", outcome.SplitPoints)
	}
	return j.checkBadRecordLimit(outcome).GetText()
}

// checkBadRecordLimit checks whether an outcome's bad records take the job over its limit. If so, it returns a note that
// explains the failure. Otherwise it returns nil.
func (j *job) checkBadRecordLimit(o *workpb.Outcome) *pb.Note {
	if bad := j.badRecordCount() + j.badRecordsAddedBy(o); bad > 0 &&
		uint64(bad) > j.openStageAt(int(o.Range.Stage)).maxBadRecords(o) && !j.ExemptsFailedInvocations() {
		return tooManyBadRecordsNote(bad, j.BadRecordLimit())
	}
	return nil
}

// hasValidCuts reports whether an outcome has at most two cuts, in ascending order and inside its batch.
func hasValidCuts(o *workpb.Outcome) bool {
	last := o.Range.From
	for _, at := range o.SplitPoints {
		if at <= last || at >= o.Range.To {
			return false
		}
		last = at
	}
	return len(o.SplitPoints) <= 2
}

// advanceJob moves a job forward after a range has finished. Depending on the job's state, it spills outputs, opens
// the next stages, or closes the job.
func (l *Ledger) advanceJob(job *job, stage *stage, outcome *workpb.Outcome) {
	l.notifyJobChanged(job.ID)
	durable := stage.durable
	l.spillGroupIfFull(stage, model.Position(outcome.Range.From))
	l.dropUnneededOutputs(job)
	if consumer := stage.consumerStage(); consumer != nil {
		l.feedConsumerStage(stage, consumer)
	}
	switch {
	case job.Phase.HasEnded():
		l.releaseEndedJob(job)
		return
	// Other merges of this round are still unfinished, so the next stage can't open yet.
	case stage.role == roleMerge && len(stage.batches.List) > 0:
		// A merge granted by an earlier leader may have replaced an inline group that was being spilled. Restart the
		// spilling, because the other merges wait for it.
		if stage.awaitsSpill {
			delete(stage.spillsInProgress, model.Range{Stage: stage.index, From: model.Position(outcome.Range.From)})
			l.spillOversizedInputs(stage)
		}
	case stage.role == roleMerge || durable.IsComplete():
		ended := job.stagesEndingWith(stage)
		for _, endedStage := range ended {
			l.cancelRange(endedStage, 0, endOfInput, "the records before it are enough")
		}
		l.updateOpenStages(job, ended...)
		l.needsFleetPass = true
	case stage.shouldFailEarly():
		detail := fmt.Sprintf(" among the first %d, so the job stopped early%s", earlyStopFailedInvocations, stage.formatMaxBadAdvice("--max-bad 100% runs all"))
		l.endJob(job, state.PhaseFailed, stage.newInvocationsFailure(note.NoInvocationSucceeded.New("detail", detail)))
		return
	default:
		l.sampleWantedSlots(job)
		if outcome.Kind != model.KindDeadLetter {
			// This may end the job, so it must come after the outcome is recorded.
			l.retrySuspectBatches(stage)
		}
		l.unparkNeededBatch(stage)
		l.resolveSuspectBatches(stage)
	}
	for _, other := range job.openStages {
		// The suspect batches of another stage in the pipeline may have been waiting for this outcome.
		if other.inPipeline() && !job.Phase.HasEnded() {
			l.resolveSuspectBatches(other)
		}
	}
	l.requeueJob(job)
}
