package state

import (
	"fmt"

	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A RangeDone fact records the accepted attempt at a range. Applying it has four steps:
//
//  1. The attempt's counters and dead letters are added to the stage and the job.
//  2. The range and its output join Stage.DoneRanges. A range that is already done is an error, so no record is counted
//     twice.
//  3. The stages change if the attempt has produced a plan, ended a round of an iteration, or reached a LIMIT.
//  4. If the stage is now complete, the job moves on to its next stage, or ends.
//
// A merge skips these steps, because it only replaces the outputs of ranges that were already done.

// applyRangeDone applies a RangeDone fact. The argument requiredFacts is the number of facts up to and including this
// one.
func (job *Job) applyRangeDone(f *facts.RangeDone, requiredFacts uint64) error {
	r := model.RangeFromProto(f.Range)
	stage, err := job.stageForRange(r)
	if err != nil {
		return err
	}

	job.lastDroppedOutputs = nil
	job.lastConsumedOutputs = nil
	if f.Kind == model.KindMerge {
		return stage.replaceWithMergedOutput(r, f.Output)
	}
	if stage.DoneRanges.Overlaps(r.From, r.To) {
		return fmt.Errorf("positions %d to %d of stage %d of job %d are done twice", r.From, r.To, r.Stage, job.ID)
	}

	job.recordDoneRangeTotals(stage, r, f)
	if r.Stage > 0 && job.StagePlan(r.Stage).Cut.GetSerial() {
		stage.dropOutputsUpTo(r.From) // the new checkpoint replaces the earlier ones
		job.StreamInput.dropBefore(model.Position(f.CheckpointedInputBytes))
		job.WorkerCrashCount = 0
	}

	oldPrefixEnd := stage.DonePrefixEnd
	stage.insertDoneRange(r.From, r.To, f.Output)
	if job.IsInPipeline(r.Stage) {
		job.advancePipelineQueues(r, oldPrefixEnd)
	}

	if r.Stage == 0 {
		if err := job.installPlan(f.Plan); err != nil {
			return err
		}
	} else {
		job.applyStageControlFlow(r.Stage, f, requiredFacts)
	}

	if !stage.IsComplete() {
		return nil
	}
	if f.JobEnd != nil {
		return job.applyJobEnded(f.JobEnd)
	}
	job.advancePastCompletedStage(model.Time(f.At))
	return nil
}

// applyStageControlFlow handles a finished range that changes which work remains: it may start another round of an
// iteration, replace the later stages, or end its own stage early. Most ranges do none of these.
func (job *Job) applyStageControlFlow(index int, f *facts.RangeDone, requiredFacts uint64) {
	plan := job.StagePlan(index)
	step := model.RepeatStep(plan)
	reachedLimit := plan.PrefixLimit != nil && job.Stages[index].DonePrefixRecords >= *plan.PrefixLimit

	switch {
	case step != nil:
		if !f.IsLast && job.CurrentIterationRound(step) < step.MaxRounds {
			job.startNextIterationRound(step, requiredFacts)
		}
	case f.Plan != nil && plan.Replans:
		job.installReplannedStages(index, f.Plan)
	case f.IsLast || reachedLimit:
		job.endStageEarly(index)
	}
}

// recordDoneRangeTotals adds a finished range's counters, times and bad records to its stage and job, and forgets its
// failures.
func (job *Job) recordDoneRangeTotals(stage *Stage, r model.Range, f *facts.RangeDone) {
	job.UserVisibleRetries += int64(f.CallRetries)
	if f.Kind == model.KindDeadLetter {
		job.excludeFinalFailureFromRetries(r)
	}
	stage.FailedRanges.RemoveOverlapping(r.From, r.To)
	stage.StartedAtMostOnceBatches.RemoveOverlapping(r.From, r.To)
	job.SlotTime.Add(model.SlotTimeFromProto(f.SlotTime))

	firstDeadLetter := job.DeadLetters.appendOutput(f.DeadLetters)
	stage.DeadLetterPositions.Add(firstDeadLetter, job.DeadLetters.PositionCount)
	switch f.Kind {
	case model.KindProcess:
		stage.LargestBatchPositions = max(stage.LargestBatchPositions, r.To-r.From)
	case model.KindDeadLetter:
		job.FailedRecordDeadLetters.Add(firstDeadLetter, job.DeadLetters.PositionCount)
		stage.DeadLetteredRanges.Add(r.From, r.To)
		stage.DeadLetterCounters = model.AddCounters(stage.DeadLetterCounters, f.Counters)
		if job.IsExemptFromBadRecordLimit(r, f.Counters) {
			stage.BadRecordsExemptFromLimit += f.Counters.GetRecordsSkipped()
		}
	}

	stage.BadRecordsExemptFromLimit += f.LateDeadLetters
	stage.Counters = model.AddCounters(stage.Counters, f.Counters)
	job.PauseClock.advancePauseStartTo(model.Time(f.At))
	job.LastActiveAt = model.Time(f.At)
	stage.BatchCount++
	if f.Kind != model.KindDeadLetter {
		stage.SuccessCount++
	}
	stage.TotalBatchTime += f.Elapsed.AsDuration()

	reports := &job.UnreadableRecordReports
	if f.Kind == model.KindDeadLetter {
		reports = &job.FailedRecordReports
	}
	if f.BadRecordReport != nil && len(*reports) < maxBadRecordReports {
		*reports = append(*reports, f.BadRecordReport)
	}
}

// maxBadRecordReports limits the length of Job.UnreadableRecordReports and of Job.FailedRecordReports.
const maxBadRecordReports = 20

// advancePastCompletedStage is called when a stage has ended. It drops unneeded outputs, and updates the job's phase.
func (job *Job) advancePastCompletedStage(at model.Time) {
	job.sizeStageFromInputRecords()
	current, stage := job.FirstIncompleteStage()
	job.dropUnneededOutputs(current)

	switch {
	case stage == nil || current > 0 && job.PlanOnly:
		job.markEnded(PhaseDone, at, nil)
	case current > 0 && job.Plan.Stages[current-1].Commits:
		job.Phase = PhaseCommitting
	case current > 0:
		job.Phase = PhaseRunning
	}
}
