package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A merge replaces neighbouring outputs with a single output, and is logged as one fact. A stage's inputs are
// merged in rounds, before the stage starts its first batch. Each round merges the outputs of one earlier stage.

// nextMergeRound returns the next round of merges that a stage needs before it starts. The results are the earlier stage
// whose outputs must be merged, and the ranges to merge.
func (l *Ledger) nextMergeRound(stage *stage) (from int, runs [][2]model.Position) {
	if !stage.isPartitioned() {
		return stage.index - 1, l.rangesToCombine(stage)
	}
	if stage.durable.DoneRanges.PositionCount > 0 {
		return 0, nil
	}
	job := stage.job
	input, _ := job.sumStageInputs(stage.index)
	for _, n := range job.stagesReadByKey(stage.plan) {
		durable := job.Stages[n]
		if runs := input.PlanMerges(durable.DoneRanges.List, &durable.DeadLetteredRanges, &l.cfg.BatchSizing); len(runs) > 0 && !job.mustKeepRecordOrder(n) {
			return int(n), runs
		}
	}
	return 0, nil
}

// stagesReadByKey returns the earlier stages whose outputs the stage s reads by key.
func (j *job) stagesReadByKey(stagePlan *workpb.StagePlan) (stages []uint32) {
	for _, read := range stagePlan.Reads {
		for _, n := range read.Stages {
			if model.DividesRecordsByKey(read) && model.HasKeyedOutput(j.StagePlan(int(n))) {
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
// which would otherwise take twice the space. It also applies to a stage that may run again, because dropUnneededOutputs
// would not know the names of the merged inputs. During a retry of dead letters, an exchange's inputs are kept,
// because the retry may be undone.
func (s *stage) dropsMergedInputs() bool {
	isExchange := model.HasKeyedOutput(s.plan) && s.job.ProgressBeforeRetry == nil
	return s.role == roleMerge && (isExchange || s.job.MayRewriteOutputs(s.index))
}

// rangesToCombine returns the ranges of a stage's inputs that should be merged before the stage starts. Inputs are
// merged only if there are many of them, their total size is large, and the stage that wrote them has a combiner.
func (l *Ledger) rangesToCombine(stage *stage) (runs [][2]model.Position) {
	if stage.index < 2 || !model.CollectsPreviousStage(stage.job.Plan, stage.index) {
		return nil
	}
	before := stage.job.Stages[stage.index-1]
	if stage.job.StagePlan(stage.index-1).Combine == nil || len(before.DoneRanges.List) <= l.cfg.MergeFanIn || before.OutputBytes < l.cfg.MinMergeBytes {
		return nil
	}
	// Outputs above this size are not merged, because the merge would only copy them.
	large := before.OutputBytes / int64(l.cfg.MergeFanIn)
	list := before.DoneRanges.List
	joins := func(first, next int) bool { // don't merge across dead-lettered ranges, which a retry may undo
		return list[next].Value.GetBytes() <= large && !before.DeadLetteredRanges.Overlaps(list[first].From, list[next].To)
	}
	for i := 0; i < len(list); {
		n := i
		for n < min(len(list), i+l.cfg.MergeFanIn) && joins(i, n) {
			n++
		}
		if n-i >= 2 {
			runs = append(runs, [2]model.Position{list[i].From, list[n-1].To})
		}
		i = max(n, i+1)
	}
	return runs
}
