package state

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file creates a job's stages from its plan, and replaces them when a stage replans. Stage 0 is planning, and
// stage n runs the plan's nth stage. Each stage is given its number of positions, and a weight, which is its estimated
// share of the job's work and is used to report progress.

// installPlan stores the job's plan, and creates its stages.
func (job *Job) installPlan(p *workpb.Plan) error {
	if p == nil {
		return fmt.Errorf("job %d has no plan", job.ID)
	}
	// The leader checked the plan before logging it, so this fails only if the fact is damaged.
	if err := model.ValidatePlan(p); err != nil {
		return fmt.Errorf("job %d has an invalid plan: %w", job.ID, err)
	}

	// The job is retrying its dead letters, so it keeps the fragments of its earlier plan.
	if job.ProgressBeforeRetry != nil {
		retryPlan := model.ShallowCopy(p)
		retryPlan.Fragments = slices.Clone(job.Plan.Fragments)
		retryPlan.FileList = job.Plan.FileList
		// Take the new paths, because a file may have been renamed. See isSameFile.
		for i, f := range p.Fragments[:min(len(p.Fragments), len(retryPlan.Fragments))] {
			retryPlan.Fragments[i] = model.ShallowCopy(retryPlan.Fragments[i])
			retryPlan.Fragments[i].Path = f.Path
		}
		job.setPlan(retryPlan)
		return nil
	}

	job.setPlan(p)
	job.FragmentCount = model.FragmentCount(p)
	job.addMissingStages()
	return nil
}

// addMissingStages creates the stages of the plan that the job doesn't have yet.
func (job *Job) addMissingStages() {
	var sums []fragmentPrefixSum
	for n := len(job.Stages); n <= len(job.Plan.Stages); n++ {
		s := job.StagePlan(n)
		stage := newSingleBatchStage()
		switch {
		case model.IsScanStage(s):
			if sums == nil {
				sums = fragmentPrefixSums(job.Plan)
			}
			first, end := model.ScannedFragmentRange(s, len(sums)-1)
			stage = newScanStage(sums[first], sums[end])
		case job.IsPipelineConsumer(n):
			stage = &Stage{ProgressWeight: job.Stages[n-1].ProgressWeight}
		case model.ReadsUpstreamRecords(s): // sizeStageFromInputRecords counts its positions later
			stage.ProgressWeight = min(UserCodeWeightFactor*job.estimateShuffleProgressWeight(n), maxProgressWeight)
		case model.ReadsShufflePartitions(s):
			partitions := model.Position(s.Partitions)
			stage = &Stage{PositionCount: partitions, LeaseHighWater: partitions, ProgressWeight: job.estimateShuffleProgressWeight(n)}
		}

		job.Stages = append(job.Stages, stage)
		stage.KeepsOutputsSeparate = s.Feeds
		if limit := s.PrefixLimit; limit != nil && *limit == 0 {
			stage.ProgressWeight = 0
			job.endStageEarly(n)
		}
	}

	job.updateInputStillGrowing()
	if stage := job.ResultStage(); stage != nil {
		stage.KeepsOutputsSeparate = job.Settings.ReadOnce
	}
}

// newSingleBatchStage returns a stage with one position, such as the planning stage.
func newSingleBatchStage() *Stage { return &Stage{PositionCount: 1, LeaseHighWater: 1} }

// These limits keep sums from overflowing, whatever sizes a worker reports.
const (
	maxProgressWeight = 1 << 52
	maxOutputRecords  = 1 << 38
	maxTotalScanBytes = 1 << 62
)

// UserCodeWeightFactor is a guess at the cost of calling the user's code. A stage that does so is assumed to take this
// many times as much work as an exchange of the same records.
const UserCodeWeightFactor = 40

// sizeStageFromInputRecords sets the PositionCount of the current stage to the number of its input records. It does so
// only if the stage's positions are the records of earlier stages, and no batch of the stage is done yet.
func (job *Job) sizeStageFromInputRecords() {
	n, stage := job.FirstIncompleteStage()
	if stage == nil || stage.BatchCount > 0 || !job.readsCompletedStageRecords(n) {
		return
	}

	var records model.Position
	for _, from := range job.StagePlan(n).Reads[0].Stages {
		for _, x := range job.Stages[from].DoneRanges.List {
			records += OverflowSafeOutputRecords(x.Value)
		}
	}
	stage.PositionCount = max(records, 1)
	stage.LeaseHighWater = max(records, 1)
}

// readsCompletedStageRecords reports whether a stage's positions are the records that earlier, complete stages have
// stored. It is false for a consumer in a pipeline, whose input is still being produced.
func (job *Job) readsCompletedStageRecords(index int) bool {
	return model.ReadsUpstreamRecords(job.StagePlan(index)) && !job.IsPipelineConsumer(index)
}

// OverflowSafeOutputRecords returns the number of records in an output. It caps the count that the worker has reported,
// so that sums can't overflow.
func OverflowSafeOutputRecords(o *workpb.Output) model.Position {
	return model.Position(min(max(o.GetRecords(), 0), maxOutputRecords))
}

// fragmentPrefixSum is the total size of all fragments before a given fragment.
type fragmentPrefixSum struct{ positions, bytes int64 }

func fragmentPrefixSums(p *workpb.Plan) []fragmentPrefixSum {
	sums := make([]fragmentPrefixSum, model.FragmentCount(p)+1)
	for i, f := range model.Fragments(p) {
		bytes := min(f.SizeBytes, maxProgressWeight)
		if f.Unit.IsBytes() {
			bytes = max(bytes, f.Extent)
		}
		sums[i+1] = fragmentPrefixSum{positions: sums[i].positions + f.Extent, bytes: min(sums[i].bytes+bytes, maxTotalScanBytes)}
	}
	return sums
}

func newScanStage(from, to fragmentPrefixSum) *Stage {
	positions := to.positions - from.positions
	bytes := to.bytes - from.bytes
	stage := &Stage{
		PositionCount:  model.Position(positions),
		LeaseHighWater: model.Position(positions),
		ProgressWeight: min(cmp.Or(bytes, positions), maxProgressWeight),
	}
	if bytes > smallScanBytes {
		stage.LeaseHighWater = stage.LeaseHighWaterStep()
	}
	return stage
}

// estimateShuffleProgressWeight estimates the weight of a stage that reads a shuffle, which is its share of the job's
// work. The estimate is half the total weight of the stages that produce its partitioned input. The real size of that
// input is unknown until these stages are done.
func (job *Job) estimateShuffleProgressWeight(index int) int64 {
	sum := int64(0)
	for _, r := range model.StageReads(job.Plan, index) {
		for _, n := range r.Stages {
			if model.DividesRecordsAmongBatches(r) {
				sum += job.Stages[n].ProgressWeight
			}
		}
	}
	return min(sum/2+1, maxProgressWeight)
}

// MayReplan reports whether the job has an unfinished stage that may replace the stages after it.
func (job *Job) MayReplan() bool {
	return job.anyIncompleteStage(func(_ int, s *workpb.StagePlan) bool { return s.Replans })
}

// ValidateReplannedStages validates the new stages that a replanning stage has returned. It returns an error if the
// stages in tail can't follow the given stage.
func (job *Job) ValidateReplannedStages(index int, tail *workpb.Plan) error {
	if model.FragmentCount(tail) > 0 || len(tail.Stages) == 0 {
		return fmt.Errorf("it has %d fragments and %d stages: it needs stages, and can't add fragments",
			model.FragmentCount(tail), len(tail.Stages))
	}
	p := model.WithStagesReplacedAfter(job.Plan, index, tail.Stages)
	if err := model.ValidateStages(p); err != nil {
		return err
	}

	for n := index + 1; n <= len(p.Stages); n++ {
		for _, r := range model.StageReads(p, n) {
			for _, from := range r.Stages {
				if int(from) < index && job.Stages[from].OutputsDropped {
					return fmt.Errorf("stage %d (%s) reads stage %d, whose outputs were deleted after their last reader",
						n, p.Stages[n-1].Name, from)
				}
			}
		}
	}
	return nil
}

// installReplannedStages replaces the stages after the given stage with the stages of tail.
func (job *Job) installReplannedStages(index int, tail *workpb.Plan) {
	job.setPlan(model.WithStagesReplacedAfter(job.Plan, index, tail.Stages))
	job.Stages = slices.Clone(job.Stages[:index+1])
	job.addMissingStages()
}
