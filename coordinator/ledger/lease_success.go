package ledger

import (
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

// This file handles a success that handleOutcome has accepted:
//
//  1. handleSuccessfulOutcome ends the lease, and updates the job's slot time and cost estimate.
//  2. logRangeDoneAndAdvanceJob cancels all other attempts at the range, and logs the RangeDone fact.
//  3. advanceJob acts on the new state, for example by opening the next stages or releasing the ended job.
//
// The lease may be nil; see lease_outcome.go.

// handleSuccessfulOutcome records a successful attempt. A bisection finishes no range; it splits its batch instead.
func (l *Ledger) handleSuccessfulOutcome(lease *lease, worker *workers.Worker, outcome *workpb.Outcome) {
	done := model.RangeFromProto(outcome.Range)
	job := l.liveJobs[done.Job]
	stage := job.openStageAt(done.Stage)

	slotTime := outcome.Elapsed.AsDuration()
	loadingSlotTime := outcome.LoadTime.AsDuration()
	networkSlotTime := min(networkWaitTime(outcome.NetworkWait), slotTime-loadingSlotTime) // the wait may overlap the loading
	if lease != nil {
		l.endLease(lease, endReported, "")
		slotTime = lease.slotTime(slotTime)
		loadingSlotTime = lease.slotTime(loadingSlotTime)
		networkSlotTime = lease.slotTime(networkSlotTime)
		if lease.passesSlotsToStreamDriver() {
			l.claimFreedSlots(lease)
		}
	}

	// Don't replan in a retry that only adds rows, because the new stages would read all input again.
	replans := outcome.Kind == model.KindProcess && stage.plan.Replans && !job.IsRetryingIncrementally()
	if outcome.Kind != model.KindPlan && !replans {
		outcome.Plan = nil
	}

	if reason := job.fatalOutcomeReason(outcome); reason != "" {
		failure := &facts.JobFailure{
			Class:       model.ClassFatal,
			Reason:      reason,
			ReasonNotes: note.AppendUnique(nil, job.checkBadRecordLimit(outcome)),
			Detail:      outcome.Failure,
		}
		if lease != nil {
			lease.batch.fillFailureDetails(failure, lease.batch.failure().LastError.Attempt)
		}
		l.endJob(job, state.PhaseFailed, failure)
		return
	}

	if outcome.Kind == model.KindPlan {
		if !l.acceptPlanOrCompareFurther(stage, worker, outcome.Plan) {
			job.unloggedSlotTime.Discarded += slotTime
			return
		}
		l.takeOverBookmark(job)
		l.rememberPlan(job, outcome.Plan)
	}
	if lease != nil {
		l.warnOfPassedOverWorkers(job, lease.batch.ineligibilities, worker)
	}
	l.warnOfPassedOverWorkers(job, stage.ineligibilities, worker)
	l.warnOfPassedOverWorkers(job, stage.executors.ineligibilities, worker)

	switch outcome.Kind {
	case model.KindBisect:
		job.unloggedSlotTime.Bisected += slotTime
		if lease != nil {
			l.handleBisectOutcome(lease.batch, outcome)
		}
		return
	case model.KindDeadLetter:
		job.unloggedSlotTime.Bisected += slotTime
	default:
		job.unloggedSlotTime.Useful += slotTime - loadingSlotTime - networkSlotTime
		job.unloggedSlotTime.Loading += loadingSlotTime
		job.unloggedSlotTime.NetworkWait += networkSlotTime
		l.recordSuccessfulAttempt(stage, lease, worker, outcome)
	}

	l.logRangeDoneAndAdvanceJob(stage, worker, outcome)
}

// recordSuccessfulAttempt updates the cost estimate after a successful attempt, and ends the stage's pause.
func (l *Ledger) recordSuccessfulAttempt(stage *stage, lease *lease, worker *workers.Worker, outcome *workpb.Outcome) {
	if lease != nil {
		to := model.Position(outcome.Range.To)
		stage.bottleneckMetrics.RecordOutcomeTimes(outcome)
		l.recordShuffleFetch(stage, worker, outcome.NetworkWait)
		timeWithoutRetries := max(elapsedExcludingOverhead(outcome)-outcome.RetryTime.AsDuration(), 0)
		stage.bottleneckMetrics.RecordFinishedBatch(lease.toBottleneckSample(to, outcome.Counters.GetRecordsIn(), timeWithoutRetries))

		workTime := elapsedExcludingProcessStart(outcome)
		stage.totalWorkTime += workTime
		stage.totalSharedNetworkWait += min(sharedNetworkWaitTime(outcome.NetworkWait), workTime)
		l.recordBatchCost(stage, lease, outcome)
		l.recordShapeBatchTime(lease.batch, outcome)
	}

	l.fleet.RecordSuccess(worker)
	l.updateHostBlameOnSuccess(stage, lease, worker, outcome)
	stage.breaker = circuitBreaker{}
	stage.pause = stagePause{}
}

// logRangeDoneAndAdvanceJob logs the range of a successful attempt, and advances its job.
func (l *Ledger) logRangeDoneAndAdvanceJob(stage *stage, worker *workers.Worker, outcome *workpb.Outcome) {
	job := stage.job
	done := model.RangeFromProto(outcome.Range)

	// Fail the job without recording the range as done, so that a retry fails in the same way.
	if cause := stage.checkQueryColumns(outcome); cause != nil {
		failure := &facts.JobFailure{Class: model.ClassFatal, Reason: cause.Text, ReasonNotes: []*pb.Note{cause}}
		l.endJob(job, state.PhaseFailed, failure)
		return
	}

	l.cancelRange(stage, done.From, done.To, "the batch is done")
	stage.freePositions.Subtract(done.From, done.To)

	// Drop the outputs that this one replaces: a stream's earlier checkpoints and the input that the new one covers, or
	// the inputs of a merge.
	if stage.role == roleStream {
		l.dropOutputs(stage.durable.DoneRanges.List, 0, done.From)
		l.dropOutputs(job.StreamInput.Entries.List, 0, model.Position(outcome.CheckpointedInputBytes))
	}
	if stage.dropsMergedInputs() {
		l.dropOutputs(stage.durable.DoneRanges.List, done.From, done.To)
	}

	fact := &facts.RangeDone{
		At:          int64(l.now),
		Kind:        outcome.Kind,
		Range:       outcome.Range,
		Output:      outcome.Output,
		Counters:    stage.tallyReprocessedRecords(outcome),
		Elapsed:     outcome.Elapsed,
		Plan:        outcome.Plan,
		DeadLetters: outcome.DeadLetters,
		CallRetries: outcome.CallRetries,
		IsLast:      outcome.IsLast && (stage.role == roleStream || model.RepeatStep(stage.plan) != nil),

		CheckpointedInputBytes: outcome.CheckpointedInputBytes,
		LateDeadLetters:        lateDeadLetters(outcome),
	}
	// Log the slot time about once a second, and also if this may be the job's last fact, which must include all
	// remaining slot time.
	if l.now.Sub(job.slotTimeLoggedAt) >= time.Second || stage.mayCompleteWithRange(done) {
		fact.SlotTime = l.takeUnloggedSlotTime(job)
	}
	if outcome.Class == model.ClassDoneWithSkips {
		fact.BadRecordReport = outcome.Failure
	}
	if failure := stage.checkFailedInvocations(outcome); failure != nil {
		fact.JobEnd = l.newJobEndedFact(job, state.PhaseFailed, failure)
	}
	l.recordDoneInHistory(stage, worker.ID, outcome)
	l.logFact(fact)

	l.keepAndRepairShuffleCopy(job, outcome)
	l.dropStaleShuffleCopies(job)

	// A stream's next batch resumes from this checkpoint. No lease from an earlier leader can therefore still be
	// valid, so stop holding back positions for such leases.
	if stage.role == roleStream {
		stage.factsRequiredByLeases = l.state.FactCount
		stage.heldBackAfterFailoverUpTo = 0
		if done.From == 0 { // the first checkpoint
			l.cancelReplacedStreams(job)
			l.expirePredecessorStreams(job)
		}
	}

	l.spillDeadLetters(job)
	l.advanceJob(job, stage, outcome)
	l.sampleSpeed(stage)
}

// mayCompleteWithRange reports whether finishing the given range could complete the stage.
func (s *stage) mayCompleteWithRange(r model.Range) bool {
	return s.durable.DoneRanges.PositionCount+r.To-r.From == s.durable.PositionCount || s.hasRowLimit()
}

// hasRowLimit reports whether the stage ends once it has enough records for a LIMIT.
func (s *stage) hasRowLimit() bool { return s.plan != nil && s.plan.PrefixLimit != nil }

// cancelReplacedStreams is called when a new stream has taken over from an old stream. It cancels the old stream, and
// all earlier jobs in the same chain of replacements.
func (l *Ledger) cancelReplacedStreams(replacement *job) {
	for _, id := range slices.Sorted(maps.Keys(l.liveJobs)) {
		old := l.liveJobs[id]
		if id < replacement.ID && isReplacedByStream(old.Job, replacement.Settings) {
			failure := &facts.JobFailure{Class: model.ClassCancelled, Reason: "another job has taken its place"}
			l.endJob(old, state.PhaseCancelled, failure)
		}
	}
}

// advanceJob moves a job forward after a range has finished. Depending on the job's state, it spills outputs, opens
// the next stages, or closes the job.
func (l *Ledger) advanceJob(job *job, stage *stage, outcome *workpb.Outcome) {
	l.notifyJobChanged(job.ID)
	l.spillInlineOutputsIfFull(stage, model.Position(outcome.Range.From))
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
		if stage.awaitsInputSpill {
			delete(stage.outputSpillsInProgress, model.Range{Stage: stage.index, From: model.Position(outcome.Range.From)})
			l.spillOversizedInputs(stage)
		}

	case stage.role == roleMerge || stage.durable.IsComplete():
		ended := job.stagesCompletedAlongWith(stage)
		for _, endedStage := range ended {
			l.cancelRange(endedStage, 0, endOfInput, "the records before it are enough")
		}
		l.releaseEndedAndStartNextStages(job, ended...)
		l.needsOfferToAllWorkers = true

	case stage.haveFirstInvocationsAllFailed():
		advice := stage.formatMaxBadAdvice("--max-bad 100% runs all")
		detail := fmt.Sprintf(" among the first %d, so the job stopped early%s", failFastInvocationCount, advice)
		l.endJob(job, state.PhaseFailed, stage.newInvocationsFailure(note.NoInvocationSucceeded.New("detail", detail)))
		return

	default:
		l.sampleWantedSlots(job)
		if outcome.Kind != model.KindDeadLetter {
			// This may end the job, so it must come after the outcome is recorded.
			l.retryOutageSuspectBatches(stage)
		}
		l.retryBatchNeededForRowLimit(stage)
		l.resolveOutageSuspectBatches(stage)
	}

	for _, other := range job.openStages {
		// The suspect batches of another stage in the pipeline may have been waiting for this outcome.
		if other.inPipeline() && !job.Phase.HasEnded() {
			l.resolveOutageSuspectBatches(other)
		}
	}
	l.requeueJob(job)
}
