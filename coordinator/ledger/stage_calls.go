package ledger

import (
	"cmp"
	"math"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Some stages call the user's code for each record, or for each small group of records. A call may be slow and costly
// to repeat, so such a stage sizes its batches by the time of its calls, stops as soon as a LIMIT is satisfied, and
// counts the records that had to be passed to the user's code more than once. Its batches may also end before they
// reach the end of their range; see stage_early_stop.go.

// userCallTraits returns the plan's description of how the stage calls the user's code, or nil if the stage makes no
// such calls.
func (s *stage) userCallTraits() *workpb.CallTraits {
	if !s.runsPlanSteps() {
		return nil
	}
	return s.plan.Calls
}

// isSizedByCallTime reports whether the stage's batches are sized by the measured duration of its calls
// (stage.callBatchSizer).
func (s *stage) isSizedByCallTime() bool {
	cut := s.plan.GetCut()
	bySpeed := cut.GetRule().IsLate() && !cut.GetWholeFiles()
	return bySpeed && s.userCallTraits() != nil && s.hasRecordBasedPositions()
}

// resultUrgency returns how urgently the stage's results are wanted.
func (s *stage) resultUrgency() batching.ResultUrgency {
	switch {
	case !s.job.DeliversOutputsUnordered(s.job.LastPipelineStage(s.index)):
		return batching.UrgencyNone
	case slices.ContainsFunc(s.plan.Steps, invokesPerItem):
		return batching.UrgencyBatchPerCall
	}
	return batching.UrgencyShortBatches
}

// invokesPerItem reports whether a step starts a program once for each item.
func invokesPerItem(step *workpb.Step) bool { return step.GetCommand().GetEach() }

// runsOnlyInvocations reports whether a batch costs little besides its invocations of a program. That is not so if the
// stage also has a query or a function, whose start each batch would repeat, or if each batch writes a file.
func (s *stage) runsOnlyInvocations() bool {
	steps := s.plan.GetSteps()
	isCostly := func(s *workpb.Step) bool { return s.GetSql() != nil || s.GetPython() != nil || s.GetFunction() != nil }
	writesFiles := s.plan.GetOutput() == workpb.OutputKind_OUTPUT_KIND_FILES
	return slices.ContainsFunc(steps, invokesPerItem) && !slices.ContainsFunc(steps, isCostly) && !writesFiles
}

// batchesCanEndEarly reports whether a worker may report a batch as done up to some record, and leave the rest.
func (s *stage) batchesCanEndEarly() bool {
	return s.userCallTraits().GetMayStop() && s.hasRecordBasedPositions() && !model.HasIndivisibleBatches(s.plan)
}

// callWindowTimeoutDivisor limits a batch's time for starting new calls to a quarter of its timeout.
const callWindowTimeoutDivisor = 4

// timeLimitForNewCalls returns how long a batch may keep starting new calls, or 0 for no limit. The duration is chosen
// so that the batch ends well before its time limit.
func (l *Ledger) timeLimitForNewCalls(batch *batch, worker *workers.Worker) time.Duration {
	stage := batch.stage
	if batch.kind != model.KindProcess || !stage.isSizedByCallTime() || !stage.batchesCanEndEarly() {
		return 0
	}

	cost := stage.costs.costOnWorker(worker)
	window := stage.callBatchSizer.TimeLimitForNewCalls(stage.layout, batch.from, batch.to, &l.cfg.BatchSizing, cost)
	return min(window, cmp.Or(l.attemptTimeout(batch)/callWindowTimeoutDivisor, math.MaxInt64))
}

// elapsedExcludingProcessStart returns the duration of an attempt, minus the time needed to start its process.
func elapsedExcludingProcessStart(o *workpb.Outcome) time.Duration {
	return o.Elapsed.AsDuration() - o.LoadTime.AsDuration()
}

// maxBatchSizeForRowLimit returns the maximum batch size for a stage that ends when it reaches a LIMIT. It estimates
// how many more positions will produce the missing results, and divides them among the slots.
func (s *stage) maxBatchSizeForRowLimit(slots int) model.Position {
	recordsOut := s.durable.Counters.GetRecordsOut()
	// If there are no results yet, assume that as many positions are needed again as are already done.
	needed := float64(s.durable.DoneRanges.PositionCount)
	if recordsOut > 0 {
		needed *= float64(max(s.plan.GetPrefixLimit()-recordsOut, 1)) / float64(recordsOut)
	}

	const batchesPerSlot = 2
	size := needed / float64(batchesPerSlot*slots)
	return model.Position(max(min(size, float64(s.durable.PositionCount)), 1))
}

// lastPositionNeededForLimit returns the last position that may have to be processed to satisfy a LIMIT. Once the
// finished batches have enough results, only the gaps between these batches still have to be processed. The result is
// also never past a bad record that would fail the job.
func (s *stage) lastPositionNeededForLimit() model.Position {
	durable := s.durable
	last := s.durable.PositionCount
	if s.userCallTraits() == nil || !s.hasRowLimit() {
		return last
	}

	if batch := s.firstFatalBadRecordBatch; batch != nil && batch.phase != batchDropped {
		last = batch.from
	}

	// Usually the limit is not reached yet, so skip the search.
	if durable.Counters.GetRecordsOut() < s.plan.GetPrefixLimit() {
		return last
	}
	recordsOut := durable.DonePrefixRecords
	for _, span := range durable.DoneRanges.List[durable.DoneRanges.FirstEndingAfter(durable.DonePrefixEnd):] {
		recordsOut += span.Value.GetRecords()
		if recordsOut >= s.plan.GetPrefixLimit() {
			return min(last, span.From)
		}
	}
	return last
}

// recordFatalBadRecord stops the stage at a failed record that will fail the job, unless a LIMIT is reached before it.
func (b *batch) recordFatalBadRecord() {
	stage := b.stage
	failsJob := !stage.job.allowsBadRecords() && !b.isExemptFromMaxBad()
	if failsJob && b.from < stage.lastPositionNeededForLimit() {
		stage.firstFatalBadRecordBatch = b
	}
}

// hasSuccessfulCall reports whether the stage makes calls, and has finished a record without skipping it.
func (s *stage) hasSuccessfulCall() bool {
	return s.userCallTraits() != nil && s.durable.Counters.GetRecordsIn() > s.durable.Counters.GetRecordsSkipped()
}

// seemsToFailEveryCall reports whether the user's function seems to be broken, as opposed to some records being bad.
// This requires that no call of the stage has succeeded. In addition, failedBatch must be the stage's last batch, or
// many records must have failed.
func (s *stage) seemsToFailEveryCall(failedBatch *batch) bool {
	durable := s.durable
	failed := durable.DeadLetterCounters.GetRecordsIn()
	if durable.Counters.GetRecordsIn() > failed {
		return false
	}

	maySucceed := func(span batching.Span[*batch]) bool {
		return span.Value != failedBatch && span.Value.kind != model.KindDeadLetter
	}
	hasMoreInput := s.freePositions.PositionCount > 0 || durable.InputStillGrowing
	return failed >= minBadRecordSearchLimit || !hasMoreInput && !slices.ContainsFunc(s.batches.List, maySucceed)
}

// recordLostCalls records that the user's code has seen a lease's records, although the lease's results are lost.
func (ls *lease) recordLostCalls() {
	if stage := ls.batch.stage; ls.kind == model.KindProcess && stage.runsUserCode() && stage.role != roleStream {
		stage.positionsSeenByUserCode.Add(ls.batch.from, ls.batch.to)
	}
}

// tallyReprocessedRecords removes an outcome's range from positionsSeenByUserCode. It returns the outcome's counters,
// with RecordsRepeated raised by the records that earlier attempts also received. The number is an upper bound, because
// it is unknown how far those attempts got.
func (s *stage) tallyReprocessedRecords(o *workpb.Outcome) *pb.Counters {
	r := model.RangeFromProto(o.Range)
	before := s.positionsSeenByUserCode.PositionCount
	if o.Counters == nil || !s.positionsSeenByUserCode.Overlaps(r.From, r.To) {
		return o.Counters
	}

	s.positionsSeenByUserCode.Subtract(r.From, r.To)
	counters := model.ShallowCopy(o.Counters)
	repeatedFraction := float64(before-s.positionsSeenByUserCode.PositionCount) / float64(r.To-r.From)
	counters.RecordsRepeated = max(counters.RecordsRepeated, int64(math.Round(repeatedFraction*float64(counters.RecordsIn))))
	return counters
}
