package state

import (
	"cmp"
	"fmt"
	"iter"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file creates a job's stages from its plan, and replaces them when a stage replans. Stage 0 is planning, and
// stage n runs the plan's nth stage. Each stage is given its number of positions, and a weight, which is its estimated
// share of the job's work and is used to report progress.

// If a scan has more than smallScanBytes bytes, the leader makes its positions available for leases in several steps,
// and logs a LeaseHighWaterSet fact for each step. A new leader then knows that no lease exists beyond the last logged
// step. It can lease these positions at once, without waiting for the previous leader's workers to reconnect.
const (
	smallScanBytes      = 1 << 30
	leaseHighWaterSteps = 16
)

// These limits keep sums from overflowing, whatever sizes a worker reports.
const (
	maxProgressWeight = 1 << 52
	maxOutputRecords  = 1 << 38
	maxTotalScanBytes = 1 << 62
)

// newSingleBatchStage returns a stage with one position, such as the planning stage.
func newSingleBatchStage() *Stage { return &Stage{PositionCount: 1, LeaseHighWater: 1} }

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
			stage.ProgressWeight = min(userCodeWeightFactor*job.estimateExchangeWeight(n), maxProgressWeight)
		case model.IsPartitioned(s):
			partitions := model.Position(s.Partitions)
			stage = &Stage{PositionCount: partitions, LeaseHighWater: partitions, ProgressWeight: job.estimateExchangeWeight(n)}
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

// userCodeWeightFactor is a guess at the cost of calling the user's code. A stage that does so is assumed to take this
// many times as much work as an exchange of the same records.
const userCodeWeightFactor = 40

// sizeStageFromInputRecords sets the PositionCount of the current stage to the number of its input records. It does so
// only if the stage's positions are the records of earlier stages, and no batch of the stage is done yet.
func (job *Job) sizeStageFromInputRecords() {
	n, stage := job.FirstIncompleteStage()
	if stage == nil || stage.BatchCount > 0 || !job.readsStoredRecords(n) {
		return
	}

	var records model.Position
	for _, from := range job.StagePlan(n).Reads[0].Stages {
		for _, x := range job.Stages[from].DoneRanges.List {
			records += CappedOutputRecords(x.Value)
		}
	}
	stage.PositionCount = max(records, 1)
	stage.LeaseHighWater = max(records, 1)
}

// readsStoredRecords reports whether a stage's positions are the records that earlier, complete stages have stored. It
// is false for a consumer in a pipeline, whose input is still being produced.
func (job *Job) readsStoredRecords(index int) bool {
	return model.ReadsUpstreamRecords(job.StagePlan(index)) && !job.IsPipelineConsumer(index)
}

// CappedOutputRecords returns the number of records in an output. It caps the count that the worker has reported, so
// that sums can't overflow.
func CappedOutputRecords(o *workpb.Output) model.Position {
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

// estimateExchangeWeight estimates the weight of a partitioned stage, which is its share of the job's work. The
// estimate is half the total weight of the stages that produce its partitioned input. The real size of that input is
// unknown until these stages are done.
func (job *Job) estimateExchangeWeight(index int) int64 {
	sum := int64(0)
	for _, r := range model.StageReads(job.Plan, index) {
		for _, n := range r.Stages {
			if model.DividesRecords(r) {
				sum += job.Stages[n].ProgressWeight
			}
		}
	}
	return min(sum/2+1, maxProgressWeight)
}

// ScanStages yields the stages that read fragments, with their numbers.
func (job *Job) ScanStages() iter.Seq2[int, *Stage] {
	return func(yield func(int, *Stage) bool) {
		for n, stage := range job.Stages {
			if model.IsScanStage(job.StagePlan(n)) && !yield(n, stage) {
				return
			}
		}
	}
}

// RetryCombinesBatches reports whether a row of the job's result can depend on several batches in a retry of dead
// letters. This is the case if the retry runs more than one stage before its commit. A pipeline counts as one stage.
func (job *Job) RetryCombinesBatches() bool {
	stages := job.Stages
	if job.ProgressBeforeRetry != nil {
		stages = job.ProgressBeforeRetry.Stages
	}
	for n := job.firstRetryStage(stages) + 1; n <= len(job.Plan.Stages); n++ {
		if !job.StagePlan(n).Commits && !job.IsPipelineConsumer(n) {
			return true
		}
	}
	return false
}

// Progress returns how much of a planned job is done. It counts positions of the first stage. If later stages have
// a ProgressWeight too, it counts units of that weight instead.
func (job *Job) Progress() (done, total model.Position) {
	for i, stage := range job.Stages[1:] {
		total += model.Position(stage.ProgressWeight)
		if stage.IsComplete() {
			done += model.Position(stage.ProgressWeight)
		} else {
			expectedPositions := max(job.ExpectedPositionCount(i+1), 1)
			done += model.Position(float64(stage.ProgressWeight) * float64(stage.DoneRanges.PositionCount) / expectedPositions)
		}
	}

	if first := job.Stages[1]; total == model.Position(first.ProgressWeight) {
		return first.DoneRanges.PositionCount, first.PositionCount
	}
	return done, total
}

// MayReplan reports whether the job has an unfinished stage that may replace the stages after it.
func (job *Job) MayReplan() bool {
	return job.anyIncompleteStage(func(_ int, s *workpb.StagePlan) bool { return s.Replans })
}

// anyIncompleteStage reports whether match returns true for any incomplete stage.
func (job *Job) anyIncompleteStage(match func(index int, s *workpb.StagePlan) bool) bool {
	for n := len(job.Stages) - 1; n > 0; n-- {
		if !job.Stages[n].IsComplete() && match(n, job.StagePlan(n)) {
			return true
		}
	}
	return false
}

// ValidateTailStages validates the new stages that a replanning stage has returned. It returns an error if the stages
// in tail can't follow the given stage.
func (job *Job) ValidateTailStages(index int, tail *workpb.Plan) error {
	if model.FragmentCount(tail) > 0 || len(tail.Stages) == 0 {
		return fmt.Errorf("it has %d fragments and %d stages: it needs stages, and can't add fragments",
			model.FragmentCount(tail), len(tail.Stages))
	}
	p := model.WithTailStages(job.Plan, index, tail.Stages)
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

// replaceTailStages replaces the stages after the given stage with the stages of tail.
func (job *Job) replaceTailStages(index int, tail *workpb.Plan) {
	job.setPlan(model.WithTailStages(job.Plan, index, tail.Stages))
	job.Stages = slices.Clone(job.Stages[:index+1])
	job.addMissingStages()
}

// DroppedOutputs holds the outputs of one stage that the job no longer needs.
type DroppedOutputs struct {
	Stage   int
	Outputs []OutputSpan
}

// LastDroppedOutputs returns the outputs that were dropped by the job's latest RangeDone fact, grouped by stage.
func (job *Job) LastDroppedOutputs() []DroppedOutputs { return job.lastDroppedOutputs }

// recordDroppedOutputs adds the outputs of a stage to LastDroppedOutputs.
func (job *Job) recordDroppedOutputs(index int, stage *Stage) {
	job.lastDroppedOutputs = append(job.lastDroppedOutputs, DroppedOutputs{Stage: index, Outputs: stage.DoneRanges.List})
}

// dropUnneededOutputs drops the outputs that no remaining stage will read. It looks only at the stages before the index
// current. It keeps the outputs of the last stage, and the outputs that a retry of dead letters may reuse.
func (job *Job) dropUnneededOutputs(current int) {
	// Find the outputs that a remaining stage, a retry or another round will read.
	willBeRead := make([]bool, len(job.Stages))
	firstRerunStage := current
	if from := job.firstRetryStage(job.Stages); from > 1 && job.CanRetryDeadLetters() {
		firstRerunStage = min(from, current)
		willBeRead[from] = true
	}
	for n := firstRerunStage; n < len(job.Stages); n++ {
		for _, r := range model.StageReads(job.Plan, n) {
			for _, from := range r.Stages {
				// A retry of dead letters recomputes all stages from firstRerunStage on, so it needs only the outputs
				// of the stages before that one.
				if n >= current || int(from) < firstRerunStage {
					willBeRead[from] = true
				}
			}
		}
	}
	job.markReadsOfNextRounds(willBeRead)

	mayRetry := job.CanRetryDeadLetters() || job.mayDeadLetter()
	for n := 1; n < min(current, len(job.Stages)-1); n++ {
		stage := job.Stages[n]
		keptForRetry := mayRetry && job.retryMayReuseBatches(n) && !stage.HasLocalOutputs
		needed := willBeRead[n] || keptForRetry
		if !stage.OutputsDropped && !needed && !job.KeepsOutputsForClient(n) {
			job.recordDroppedOutputs(n, stage)
			stage.dropOutputs()
			stage.OutputsDropped = true
		}
	}
}

// mayDeadLetter reports whether an unfinished stage may still dead-letter records, which the user could then retry.
func (job *Job) mayDeadLetter() bool {
	scansLater := func(_ int, s *workpb.StagePlan) bool { return model.HasRecordPositions(s) || s.Replans }
	allowsBad := !job.BadRecordLimit().None() || job.ExemptsFailedInvocations() || job.Plan.GetBookmark().GetFailedBefore() > 0
	return allowsBad && !job.IsResultConsumedOnRead() && job.anyIncompleteStage(scansLater)
}

// ExemptsFailedInvocations reports whether the job may dead-letter any number of failed program invocations, although
// it allows no other bad records. This is the case if a stage runs a program (see workpb.Invocations), and the user has
// set no limit on bad records.
func (job *Job) ExemptsFailedInvocations() bool {
	hasInvocations := func(s *workpb.StagePlan) bool { return s.Invocations != nil }
	hasNoLimit := job.BadRecordLimit().None() && job.Settings.Limits.GetMaxBad() == nil
	return hasNoLimit && slices.ContainsFunc(job.Plan.GetStages(), hasInvocations)
}

// retryMayReuseBatches reports whether a retry of dead letters may keep a stage's finished batches.
func (job *Job) retryMayReuseBatches(index int) bool {
	return dependsOnlyOnFragments(job.StagePlan(index)) || job.IsInPipeline(index)
}

// dependsOnlyOnFragments reports whether a stage's outputs depend only on its fragments.
func dependsOnlyOnFragments(s *workpb.StagePlan) bool {
	return model.IsScanStage(s) && len(s.Reads) == 0
}
