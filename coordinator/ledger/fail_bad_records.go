package ledger

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/dustin/go-humanize/english"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// When a batch of source records fails, it is retried as two halves. This finds one bad record among n records
// after log2(n)+1 failures (F. K. Hwang, JASA 1972). Each half that succeeds is accepted immediately. To find a
// record boundary for the cut, the ledger grants a worker a lease of KindBisect.
//
// A batch that can't be cut any further contains the bad record, which a lease of KindDeadLetter then saves as a dead
// letter. However, an outage also makes batches fail. If that is a possible cause, the batch waits as an outage
// suspect: it is retried as soon as another batch succeeds, and is treated as bad data once no other batch can run.
//
// --max-bad limits how many bad records a job may skip; see maxBadRecords.

// processesRecords reports whether the batch processes records that can be told apart by their positions.
func (b *batch) processesRecords() bool {
	return b.kind == model.KindProcess && b.stage.hasRecordBasedPositions()
}

// needsWholeWorker reports whether the batch must run alone, or with all of a worker's slots.
func (b *batch) needsWholeWorker() bool {
	failure := b.failure()
	return failure.NeedsCrashIsolation || (failure.NeedsAllSlots && b.kind == model.KindProcess)
}

// canBisect reports whether the batch may be bisected at all. If the user's code can see where batches begin and
// end, bisection is allowed only with --max-bad.
func (b *batch) canBisect() bool {
	if !b.processesRecords() || b.failure().IsIndivisible {
		return false
	}
	stagePlan := b.stage.plan
	return !model.HasIndivisibleBatches(stagePlan) && (!stagePlan.Cut.GetSeen() || b.stage.job.allowsBadRecords())
}

// canHalvePartitionRange reports whether the batch is a range of partitions that the ledger may cut in the middle.
func (b *batch) canHalvePartitionRange() bool {
	stage := b.stage
	if !stage.readsShufflePartitions() || b.to-b.from == 1 {
		return false
	}
	return !model.HasIndivisibleBatches(stage.plan) && !stage.plan.Cut.GetSeen()
}

// canCutAtAnyRecord reports whether the source may be cut at any record.
func (s *stage) canCutAtAnyRecord() bool {
	cut := s.plan.Cut
	return cut.GetRule().IsLate() && !cut.GetWholeFiles() && !cut.GetSeen()
}

// retryBatchAsKind changes the batch's kind of lease, and makes it ready.
func (l *Ledger) retryBatchAsKind(batch *batch, kind model.LeaseKind) {
	batch.kind = kind
	l.makeBatchReady(batch)
}

// handleBisectOutcome handles the cut positions that a worker has found for a failed batch. If the outcome has an
// error, that error names the bad record.
func (l *Ledger) handleBisectOutcome(batch *batch, outcome *workpb.Outcome) {
	batch.kind = model.KindProcess
	if len(outcome.SplitPoints) == 0 {
		l.amendFailure(batch, &facts.FailureAmended{IsIndivisible: true, Detail: outcome.Failure})
		l.applyFailureVerdict(batch, l.summarizeFailedBatch(batch).DecideAfterFailedBisect())
	} else {
		l.splitBatch(batch, outcome.SplitPoints, outcome.Failure)
	}
	l.requeueJob(batch.stage.job)
}

// splitBatch replaces a batch by its parts, which inherit its failures. If detail is not nil, it describes the last
// failure better than the recorded error.
func (l *Ledger) splitBatch(whole *batch, cuts []int64, detail *pb.Failure) {
	stage := whole.stage
	class := whole.failure().LastError.Class
	l.logFact(&facts.RangeSplit{Range: whole.inputRange().Proto(), SplitPoints: cuts, Detail: detail})
	// Leases for the parts depend on the split, so they must become void if a failover loses this fact.
	stage.factsRequiredByLeases = l.state.FactCount
	whole.setPhase(batchDropped)

	// The parts are retried after a backoff only if the failure may go away with time.
	needsBackoff := !verdict.PolicyByClass[class].IsDeterministic && class != model.ClassKilledMemory
	var parts []*batch
	from := whole.from
	for _, to := range append(slices.Clone(cuts), int64(whole.to)) {
		part := l.addBatch(stage, from, model.Position(to))
		part.splitFromBatchNumber = whole.rootBatchNumber()
		part.wasPreempted = whole.wasPreempted
		part.failuresBlamedOnHosts = whole.failuresBlamedOnHosts

		// A part may fit on a worker where the whole batch did not.
		part.ineligibilities = slices.DeleteFunc(slices.Clone(whole.ineligibilities), func(entry ineligibility) bool {
			return entry.class == model.ClassDiskFull
		})

		from = part.to
		if needsBackoff && part.attemptsUsed() < stage.attemptsPerBatch() {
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
// must be batchParked or batchOutageSuspect.
func (l *Ledger) parkBatch(batch *batch, phase batchPhase) {
	batch.setPhase(phase)
	l.resolveOutageSuspectBatches(batch.stage)
}

// retryOutageSuspectBatches gives each outage suspect another attempt. It is called after a batch has succeeded, which
// shows that any outage is over.
func (l *Ledger) retryOutageSuspectBatches(stage *stage) {
	if !stage.mayHaveOutageSuspectBatches {
		return
	}
	stage.mayHaveOutageSuspectBatches = false
	for _, span := range stage.batches.List {
		if batch := span.Value; batch.phase == batchOutageSuspect {
			l.makeBatchReady(batch)
		}
	}
	l.recheckStageEligibility(stage)
}

// resolveOutageSuspectBatches treats the outage suspects as bad data once no other batch can run, including any that a
// previous leader may have leased. If no batch of the stage has ever succeeded, it fails the job instead.
func (l *Ledger) resolveOutageSuspectBatches(current *stage) {
	if !current.mayHaveOutageSuspectBatches || l.mayStillRuleOutOutage(current) {
		return
	}

	for _, span := range slices.Clone(current.batches.List) {
		batch := span.Value
		if batch.phase != batchOutageSuspect {
			continue
		}

		batch.setPhase(batchUndecided)
		if current.durable.BatchCount == 0 {
			l.failJobWithNote(batch, note.NoBatchSucceeded.New())
			return
		}
		l.applyFailureVerdict(batch, l.summarizeFailedBatch(batch).DecideForBadData())
		if current.job.Phase.HasEnded() {
			return
		}
	}
}

// mayStillRuleOutOutage reports whether a success may still come that would decide about a stage's outage suspects.
func (l *Ledger) mayStillRuleOutOutage(current *stage) bool {
	return slices.ContainsFunc(current.job.openStages, func(other *stage) bool {
		mayHaveUnreportedLeases := other.heldBackAfterFailoverUpTo > 0
		return (other == current || current.inPipeline()) && (mayHaveUnreportedLeases || l.hasRunningOrRunnableBatch(other))
	})
}

// scheduleResolutionOfStrandedSuspects handles outage suspects that wait for batches which can no longer run. For
// example, the last running batch may have failed while too much of the result is unread. It then waits for the reader,
// who in turn waits for the suspect. The resolution is left to a later step, because it may end the job.
func (l *Ledger) scheduleResolutionOfStrandedSuspects(stage *stage) {
	if !stage.mayHaveOutageSuspectBatches || stage.isSchedulable || l.mayStillRuleOutOutage(stage) {
		return
	}
	isSuspect := func(span batching.Span[*batch]) bool { return span.Value.phase == batchOutageSuspect }
	if !slices.ContainsFunc(stage.batches.List, isSuspect) {
		return
	}

	index := stage.index
	l.setJobTimer(stage.job, l.now.Add(time.Nanosecond), func(job *job) {
		if stage := job.openStageAt(index); stage != nil {
			l.resolveOutageSuspectBatches(stage)
			l.requeueJob(job)
		}
	})
}

// hasRunningOrRunnableBatch reports whether the stage may still have a success before its outage suspects are resolved,
// because another batch is running or can run.
func (l *Ledger) hasRunningOrRunnableBatch(stage *stage) bool {
	willRun := func(span batching.Span[*batch]) bool {
		batch := span.Value
		if batch.awaitsOtherBatchOutcomes() {
			return false
		}
		return batch.phase == batchLeased || l.inLeasableRange(batch)
	}
	_, _, hasFreeRange := l.firstFreeRange(stage)
	return hasFreeRange || slices.ContainsFunc(stage.batches.List, willRun)
}

// unlimitedBadRecords stands for no limit on bad records. It is used until a percentage limit can be applied.
const unlimitedBadRecords = math.MaxInt64

// minBadRecordSearchLimit is the number of bad records that a job with a percentage limit may always have before all
// its input is read.
const minBadRecordSearchLimit = 1000

// allowsBadRecords reports whether the job may skip bad records and keep them as dead letters.
func (j *job) allowsBadRecords() bool { return !j.BadRecordLimit().AllowsNone() }

// maxBadRecords returns how many bad records the job may have. If outcome is not nil, its records are counted too.
// A percentage limit refers to the total number of records. That total is known only when all input has been read,
// because a compressed file can hold any number of records. Until then there is no limit.
func (s *stage) maxBadRecords(outcome *workpb.Outcome) uint64 {
	job := s.job
	limit := job.BadRecordLimit()
	if limit.MaxFraction == 0 || job.Plan == nil {
		return limit.MaxRecords
	}
	if s.durable.InputStillGrowing {
		return unlimitedBadRecords
	}
	// For this kind of stage, the percentage refers to the stage's own records, not to the job's input.
	if s.readsUpstreamRecords() {
		return s.badRecordsInOtherStages() + s.pipelineBadRecordAllowance(nil)
	}

	// Stages that read upstream records have their own allowance, so what they have skipped comes on top.
	var skippedDownstream int64
	for n, durable := range job.Stages {
		if model.ReadsUpstreamRecords(job.StagePlan(n)) {
			skippedDownstream += durable.CumulativeTotals().Counters.GetRecordsSkipped()
		}
	}

	var totalRecords int64
	for n, durable := range job.ScanStages() {
		done := durable.DoneRanges.PositionCount
		recordsIn := durable.CumulativeTotals().Counters.GetRecordsIn()
		recordsOut := durable.Counters.GetRecordsOut()
		includesOutcome := finishesRange(outcome) && n == int(outcome.GetRange().GetStage())
		if includesOutcome {
			done += model.Position(outcome.Range.To - outcome.Range.From)
			recordsIn += outcome.Counters.GetRecordsIn()
			recordsOut += outcome.Counters.GetRecordsOut()
		}

		scan := job.StagePlan(n)
		isStream := scan.Cut.GetSerial()
		switch {
		case isStream && includesOutcome:
			// A stream's input never ends, so apply the percentage to the records read so far.
			return max(limit.AllowedCount(float64(recordsIn)), minBadRecordSearchLimit)
		case isStream || done < durable.PositionCount:
			return unlimitedBadRecords
		case scan.PrefixLimit != nil && recordsOut >= scan.GetPrefixLimit():
			// The job has reached its row limit and never reads the rest of its input, so the total stays unknown.
			return unlimitedBadRecords
		case scan.Invocations.GetOfItems() && scan.Cut.GetWholeFiles():
			// A failed invocation on a file counts as one bad record, so a successful one must count as one record too.
			recordsIn = int64(job.FragmentCount)
		}
		totalRecords += recordsIn
	}
	return limit.AllowedCount(float64(totalRecords)) + uint64(skippedDownstream)
}

// finishesRange reports whether a successful outcome has processed or dead-lettered its range. It is false for nil.
func finishesRange(outcome *workpb.Outcome) bool {
	return outcome.GetKind() == model.KindProcess || outcome.GetKind() == model.KindDeadLetter
}

// badRecordSearchLimit returns the number of bad records at which a job with a percentage limit stops searching for
// more bad records. This limit is twice what the percentage allows for the estimated size of the input. Each search
// costs several attempts, so without the limit, a stage that fails on most records would take days to reach the end of
// its input.
func (s *stage) badRecordSearchLimit() uint64 {
	job := s.job
	limit := job.BadRecordLimit()
	if limit.MaxFraction == 0 || job.Plan == nil {
		return unlimitedBadRecords
	}
	if s.readsUpstreamRecords() {
		return s.badRecordsInOtherStages() + max(limit.AllowedCount(2*job.ExpectedPositionCount(s.index)), minBadRecordSearchLimit)
	}

	// Extrapolate the total number of records from the fraction of the input that has been read.
	var recordsRead, weightRead, totalWeight float64
	for n, durable := range job.ScanStages() {
		if job.StagePlan(n).Cut.GetSerial() {
			return unlimitedBadRecords
		}
		weight := float64(max(durable.ProgressWeight, 1))
		recordsRead += float64(durable.CumulativeTotals().Counters.GetRecordsIn())
		totalWeight += weight
		weightRead += weight * float64(durable.DoneRanges.PositionCount) / float64(max(durable.PositionCount, 1))
	}
	if weightRead == 0 {
		return unlimitedBadRecords
	}
	return max(limit.AllowedCount(2*recordsRead*totalWeight/weightRead), minBadRecordSearchLimit)
}

// badRecordCount is the number of dead-lettered records that count against the job's limit.
func (j *job) badRecordCount() int64 {
	n := j.BadRecordCount()
	for _, durable := range j.Stages {
		n -= durable.BadRecordsExemptFromLimit
	}
	return n
}

// lateDeadLetters returns how many of an outcome's dead letters are a stream's late records. They never stop the stream,
// because their number depends on when records arrive.
func lateDeadLetters(o *workpb.Outcome) int64 {
	return max(min(o.LateDeadLetters, o.Counters.GetRecordsSkipped()), 0)
}

// badRecordsInOtherStages is the number of records that the job's other stages have dead-lettered.
func (s *stage) badRecordsInOtherStages() uint64 {
	return uint64(s.job.BadRecordCount() - s.durable.Counters.GetRecordsSkipped())
}

func tooManyBadRecordsNote(bad int64, allowed jobspec.BadRecordLimit) *pb.Note {
	limit := fmt.Sprint(allowed.MaxRecords)
	if allowed.MaxFraction > 0 {
		limit = fmt.Sprintf("%.10g%%", 100*allowed.MaxFraction)
	}
	cause := note.TooManyBad.New("records", english.Plural(int(bad), "record is", "records are"), "allowed", limit)
	if allowed.AllowsNone() { // the user has set no limit
		cause.Text = "bad record"
	}
	return cause
}
