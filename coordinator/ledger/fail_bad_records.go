package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/note"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// When a batch of source records fails, it is retried as two halves. This finds one bad record among n records
// after log2(n)+1 failures (F. K. Hwang, JASA 1972). Each half that succeeds is accepted immediately. To find a
// record boundary for the cut, the ledger grants a worker a lease of KindBisect.
//
// A batch that can't be cut any further contains the bad record, which a lease of KindDeadLetter then saves as a dead
// letter. However, an outage also makes batches fail. If that is a possible cause, the batch waits as a suspect: it is
// retried as soon as another batch succeeds, and is treated as bad data once no other batch can run.
//
// fail_bad_record_limits.go decides how many bad records a job may have.

// processesRecords reports whether the batch processes records that can be told apart by their positions.
func (b *batch) processesRecords() bool {
	return b.kind == model.KindProcess && b.stage.hasRecordLayout()
}

// needsWholeWorker reports whether the batch must run alone, or with all of a worker's slots.
func (b *batch) needsWholeWorker() bool {
	return b.needsIsolation || (b.slotPolicy == slotPolicyAllSlots && b.kind == model.KindProcess)
}

// canBisect reports whether the batch may be bisected at all. If the user's code can see where batches begin and
// end, bisection is allowed only with --max-bad.
func (b *batch) canBisect() bool {
	if !b.processesRecords() || b.isIndivisible {
		return false
	}
	stagePlan := b.stage.plan
	return !model.HasIndivisibleBatches(stagePlan) && (!stagePlan.Cut.GetSeen() || b.stage.job.allowsBadRecords())
}

// canHalvePartitions reports whether the batch is a range of partitions that the ledger may cut in the middle.
func (b *batch) canHalvePartitions() bool {
	stage := b.stage
	if !stage.isPartitioned() || b.to-b.from == 1 {
		return false
	}
	return !model.HasIndivisibleBatches(stage.plan) && !stage.plan.Cut.GetSeen()
}

// canCutAtAnyRecord reports whether the source may be cut at any record.
func (s *stage) canCutAtAnyRecord() bool {
	cut := s.plan.Cut
	return cut.GetRule().IsLate() && !cut.GetWholeFiles() && !cut.GetSeen()
}

// retryBatchAsKind changes the batch's kind of lease, resets its attempts, and makes it ready.
func (l *Ledger) retryBatchAsKind(batch *batch, kind model.LeaseKind) {
	if batch.kind == model.KindProcess {
		batch.attemptsBeforeBisect = batch.attemptsUsed
	}
	batch.kind = kind
	batch.attemptsUsed = 0
	l.makeBatchReady(batch)
}

// handleBisectOutcome handles the cut positions that a worker has found for a failed batch.
func (l *Ledger) handleBisectOutcome(batch *batch, outcome *workpb.Outcome) {
	stage := batch.stage
	batch.kind = model.KindProcess
	batch.attemptsUsed = batch.attemptsBeforeBisect
	if outcome.Failure != nil {
		// Prefer the new error, because it names the bad record.
		batch.lastErr.failure = outcome.Failure
		batch.lastErr.reason = truncatedFailureMessage(outcome.Failure)
	}

	batch.isIndivisible = len(outcome.SplitPoints) == 0
	if batch.isIndivisible {
		l.applyVerdict(batch, l.buildFailedBatch(batch).DecideAfterFailedBisect())
	} else {
		l.splitBatch(batch, outcome.SplitPoints)
	}
	l.requeueJob(stage.job)
}

// splitBatch replaces a batch by its parts, which inherit its failures.
func (l *Ledger) splitBatch(whole *batch, cuts []int64) {
	stage := whole.stage
	l.logFact(&facts.RangeSplit{Range: whole.inputRange().Proto(), SplitPoints: cuts})
	// Leases for the parts depend on the split, so they must become void if a failover loses this fact.
	stage.requiredFacts = l.state.FactCount
	whole.setPhase(batchDropped)

	// The parts are retried after a backoff only if the failure may go away with time.
	class := whole.lastErr.class
	needsBackoff := !verdict.PolicyByClass[class].IsDeterministic && class != model.ClassKilledMemory
	var parts []*batch
	from := whole.from
	for _, to := range append(slices.Clone(cuts), int64(whole.to)) {
		part := l.addBatch(stage, from, model.Position(to))
		part.attemptsUsed = whole.attemptsUsed
		part.inheritedAttempts = whole.attemptsUsed
		part.firstFailedAt = whole.firstFailedAt
		part.lastErr = whole.lastErr
		part.splitFromBatchNumber = whole.rootBatchNumber()
		part.slotPolicy = whole.slotPolicy
		part.needsIsolation = whole.needsIsolation
		part.consecutiveLosses = whole.consecutiveLosses
		part.blamedFailure = whole.blamedFailure

		// A part may fit on a worker where the whole batch did not.
		part.ineligibilities = slices.DeleteFunc(slices.Clone(whole.ineligibilities), func(entry ineligibility) bool {
			return entry.class == model.ClassDiskFull
		})

		from = part.to
		if needsBackoff && part.attemptsUsed < stage.attemptsPerBatch() {
			l.backOffBatch(part)
		} else {
			l.makeBatchReady(part)
		}
		parts = append(parts, part)
	}

	for _, part := range parts {
		l.failOrPauseIfIneligible(part)
	}
}

// parkBatch makes a batch wait for the outcomes of the stage's other batches. The batch enters the given phase, which
// must be batchParked or batchSuspect.
func (l *Ledger) parkBatch(batch *batch, phase batchPhase) {
	batch.setPhase(phase)
	l.resolveSuspectBatches(batch.stage)
}

// retrySuspectBatches gives each suspect another attempt. It is called after a batch has succeeded, which shows that
// any outage is over.
func (l *Ledger) retrySuspectBatches(stage *stage) {
	if !stage.mayHaveSuspectBatches {
		return
	}
	stage.mayHaveSuspectBatches = false
	for _, span := range stage.batches.List {
		if batch := span.Value; batch.phase == batchSuspect {
			l.makeBatchReady(batch)
		}
	}
	l.recheckStageEligibility(stage)
}

// resolveSuspectBatches treats the suspects as bad data once no other batch can run. If no batch of the stage has ever
// succeeded, it fails the job instead.
func (l *Ledger) resolveSuspectBatches(current *stage) {
	mayRuleOutOutage := func(other *stage) bool {
		return (other == current || current.inPipeline()) && l.mayStillSucceed(other)
	}
	if !current.mayHaveSuspectBatches || slices.ContainsFunc(current.job.openStages, mayRuleOutOutage) {
		return
	}

	for _, span := range slices.Clone(current.batches.List) {
		batch := span.Value
		if batch.phase != batchSuspect {
			continue
		}

		batch.setPhase(batchUndecided)
		if current.durable.BatchCount == 0 {
			l.failJobWithNote(batch, note.NoBatchSucceeded.New())
			return
		}
		l.applyVerdict(batch, l.buildFailedBatch(batch).DecideForBadData())
		if current.job.Phase.HasEnded() {
			return
		}
	}
}

// mayStillSucceed reports whether the stage may still have a success before its suspects are resolved, because another
// batch is running or can run.
func (l *Ledger) mayStillSucceed(stage *stage) bool {
	willRun := func(span batching.Span[*batch]) bool {
		batch := span.Value
		if batch.awaitsOtherBatches() {
			return false
		}
		return batch.phase == batchLeased || l.inLeasableRange(batch)
	}
	_, _, hasFreeRange := l.firstFreeRange(stage)
	return hasFreeRange || slices.ContainsFunc(stage.batches.List, willRun)
}
