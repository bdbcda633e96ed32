package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stage that read a great many small outputs would spend its time opening them, so its inputs may be merged before it
// starts its first batch. A merge replaces neighbouring outputs with a single output, and is logged as one fact. Merges
// run in rounds, each of which covers the outputs of one earlier stage.

// nextInputMergeRound returns the next round of merges that a stage needs before it starts. The results are the earlier
// stage whose outputs must be merged, and the ranges to merge.
func (l *Ledger) nextInputMergeRound(stage *stage) (upstreamStage int, ranges [][2]model.Position) {
	if !stage.readsShufflePartitions() {
		return stage.index - 1, l.inputRangesToCombine(stage)
	}
	if stage.durable.DoneRanges.PositionCount > 0 {
		return 0, nil
	}

	job := stage.job
	input, _ := job.sumStageInputs(stage.index)
	for _, index := range job.stagesReadByKey(stage.plan) {
		durable := job.Stages[index]
		ranges := input.PlanOutputMerges(durable.DoneRanges.List, &durable.DeadLetteredRanges, &l.cfg.BatchSizing)
		if len(ranges) > 0 && !job.mustKeepRecordOrder(index) {
			return int(index), ranges
		}
	}
	return 0, nil
}

// stagesReadByKey returns the earlier stages whose outputs a stage reads by key.
func (j *job) stagesReadByKey(stagePlan *workpb.StagePlan) (stages []uint32) {
	for _, read := range stagePlan.Reads {
		for _, n := range read.Stages {
			if model.DividesRecordsByKey(read) && model.HasKeySortedOutput(j.StagePlan(int(n))) {
				stages = append(stages, n)
			}
		}
	}
	slices.Sort(stages)
	return slices.Compact(stages)
}

// mustKeepRecordOrder reports whether a later stage numbers the output records of the given stage, and uses the
// numbers as its positions. If so, the order of those records must not change.
func (j *job) mustKeepRecordOrder(stage uint32) bool {
	return slices.ContainsFunc(j.Plan.Stages, func(s *workpb.StagePlan) bool {
		return model.ReadsUpstreamRecords(s) && slices.Contains(s.Reads[0].Stages, stage)
	})
}

// dropsMergedInputs reports whether each merge deletes its inputs as soon as it is done. This applies to an exchange,
// which would otherwise take twice the space. It also applies to a stage that may run again, because
// dropUnneededOutputs would not know the names of the merged inputs. During a retry of dead letters, an exchange's
// inputs are kept, because the retry may be undone.
func (s *stage) dropsMergedInputs() bool {
	isExchange := model.HasKeySortedOutput(s.plan) && s.job.ProgressBeforeRetry == nil
	return s.role == roleMerge && (isExchange || s.job.MayRewriteOutputs(s.index))
}

// inputRangesToCombine returns the ranges of a stage's inputs that should be merged before the stage starts. Inputs are
// merged only if there are many of them, their total size is large, and the stage that wrote them has a combiner.
func (l *Ledger) inputRangesToCombine(stage *stage) (ranges [][2]model.Position) {
	if stage.index < 2 || !model.ReadsPreviousStageInOneBatch(stage.job.Plan, stage.index) {
		return nil
	}
	upstream := stage.job.Stages[stage.index-1]
	hasCombiner := stage.job.StagePlan(stage.index-1).Combine != nil
	if !hasCombiner || len(upstream.DoneRanges.List) <= l.cfg.MergeFanIn || upstream.OutputBytes < l.cfg.MinMergeBytes {
		return nil
	}

	// Outputs above this size are not merged, because the merge would only copy them.
	maxBytes := upstream.OutputBytes / int64(l.cfg.MergeFanIn)
	outputs := upstream.DoneRanges.List
	canJoin := func(first, next int) bool { // don't merge across dead-lettered ranges, which a retry may undo
		return outputs[next].Value.GetBytes() <= maxBytes && !upstream.DeadLetteredRanges.Overlaps(outputs[first].From, outputs[next].To)
	}

	for start := 0; start < len(outputs); {
		end := start
		for end < min(len(outputs), start+l.cfg.MergeFanIn) && canJoin(start, end) {
			end++
		}
		if end-start >= 2 {
			ranges = append(ranges, [2]model.Position{outputs[start].From, outputs[end-1].To})
		}
		start = max(end, start+1)
	}
	return ranges
}
