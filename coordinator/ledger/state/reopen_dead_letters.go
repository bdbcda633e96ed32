package state

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A retry of dead letters reopens a job in order to process the records that had failed. A stage that depends
// only on the source keeps its finished batches, and reruns just its dead-lettered ranges. The stages after it run
// again in full, because their input has changed. Meanwhile, Job.ProgressBeforeRetry holds a done job's earlier result,
// to which the job returns if the retry fails.

// CanRetryDeadLetters reports whether the job has dead letters that can be retried. Such a job keeps the
// outputs of its scanning stages.
func (job *Job) CanRetryDeadLetters() bool {
	return !job.IsResultConsumedOnRead() && !job.PlanOnly && slices.ContainsFunc(job.Stages, (*Stage).hasDeadLetteredRanges)
}

// IsResultConsumedOnRead reports whether the job's result is deleted as the client reads it. Such a job can't be
// retried. A stream that takes appends always can, because nobody else has its input.
func (job *Job) IsResultConsumedOnRead() bool {
	return job.Settings.ReadOnce && !job.Settings.TakesAppends && (job.Settings.RetainBytes == 0 || job.ResultReadPosition > 0)
}

// prepareDeadLetterRetry prepares a retry of dead letters. In each scanning stage, it marks the dead-lettered ranges as
// not done. Stages that depend on other stages are reset, and run again in full. If the job has committed, it is also
// planned again, so that it gets a new staging area.
func (job *Job) prepareDeadLetterRetry(hasCommitted bool) {
	old := slices.Clone(job.Stages)
	combinesBatches := job.RetryRunsMultipleStages()
	retriedLetters := slices.Clone(job.FailedRecordDeadLetters.List)
	retryStart := job.firstRetryStage(old)

	// Begin with empty stages of the original plan.
	job.setPlan(model.PlanBeforeReplanning(job.Plan))
	job.Stages = []*Stage{old[0]}
	job.addMissingStages()

	// Carry over the progress that is still valid.
	firstReplanOrLoop := job.firstReplanOrLoopStage()
	lastContinued := 0 // the latest stage that keeps its finished batches
	for n := 1; n < min(len(old), len(job.Stages)); n++ {
		switch plan := job.StagePlan(n); {
		case job.IsRetryingIncrementally() && job.rerunsOnlyDeadLetteredRanges(n, retryStart):
			job.Stages[n] = old[n].copyForIncrementalRetry()
		case n < retryStart:
			job.Stages[n] = old[n].copyForDeadLetterRetry(keepOutputs)
		case job.IsRetryingIncrementally() && model.ReadsUpstreamRecords(plan) && !job.stageReadsBookmarkAggregates(n):
			// The retry doesn't read this stage's bad records again, so keep their count and their dead letters.
			stage := job.Stages[n]
			stage.Counters = &pb.Counters{RecordsSkipped: old[n].Counters.GetRecordsSkipped()}
			stage.DeadLetterPositions = old[n].DeadLetterPositions
			stage.DeadLetterPositions.List = slices.Clone(stage.DeadLetterPositions.List)
		case n >= firstReplanOrLoop, old[n].OutputsDropped:
			continue // nothing can be reused
		case dependsOnlyOnFragments(plan), n == retryStart, job.IsPipelineConsumer(n) && lastContinued == n-1:
			lastContinued = n
			outputs := keepOutputs
			if hasCommitted && (!combinesBatches || plan.Output == workpb.OutputKind_OUTPUT_KIND_FILES) {
				outputs = omitOutputs
			}
			job.Stages[n] = old[n].copyForDeadLetterRetry(outputs)
		default:
			continue // the stage's input will change
		}
		old[n] = &Stage{} // carried over
	}
	job.updateInputStillGrowing()
	if hasCommitted {
		job.Stages[0] = newSingleBatchStage() // plan again
	}

	// The stages that remain in old run again in full. Their dead letters count as retried, because these stages will
	// report their bad records again.
	for _, stage := range old {
		retriedLetters = append(retriedLetters, stage.DeadLetterPositions.List...)
	}
	job.FailedRecordReports = nil
	job.RetriedDeadLetters.List = slices.Clone(job.RetriedDeadLetters.List) // ProgressBeforeRetry may share the list
	for _, x := range retriedLetters {
		job.RetriedDeadLetters.Add(x.From, x.To)
	}
}

// retryOutputPolicy says what a retry does with the outputs of the ranges that have already succeeded.
type retryOutputPolicy int

const (
	keepOutputs retryOutputPolicy = iota // the retry combines them with its new outputs
	omitOutputs                          // they are committed already, so the retry only adds to them
)

// copyForDeadLetterRetry returns a copy of the stage in which the dead-lettered ranges are not done.
func (stage *Stage) copyForDeadLetterRetry(outputs retryOutputPolicy) *Stage {
	retry := *stage
	retry.DoneRanges = batching.Spans[*workpb.Output]{}
	retry.DeadLetteredRanges = batching.PositionSet{}
	retry.DeadLetterCounters = nil
	retry.BadRecordsExemptFromLimit = 0
	retry.DeadLetterPositions.List = slices.Clone(stage.DeadLetterPositions.List)
	retry.InputQueue.List = slices.Clone(stage.InputQueue.List)
	retry.DonePrefixEnd = 0
	retry.DonePrefixRecords = 0
	retry.OutputBytes = 0

	retry.Counters = model.SubtractCounters(stage.Counters, stage.DeadLetterCounters)
	if retry.Counters != nil {
		// Remove the hints about the failed program invocations, because these invocations are now retried.
		retry.Counters.Notes = slices.DeleteFunc(retry.Counters.Notes, note.StatusOne.Is)
		retry.Counters.Notes = slices.DeleteFunc(retry.Counters.Notes, note.RetryWithLimit.Is)
	}
	// Reset the output counts, so that the retry reports only the files that it writes itself.
	if outputs == omitOutputs && retry.Counters.GetFilesOut() > 0 {
		retry.Counters.FilesOut = 0
		retry.Counters.BytesOut = 0
	}

	for _, x := range stage.DoneRanges.List {
		switch {
		case stage.DeadLetteredRanges.Overlaps(x.From, x.To): // left for the retry to run
		case outputs == omitOutputs:
			retry.insertDoneRange(x.From, x.To, nil)
		default:
			retry.insertDoneRange(x.From, x.To, x.Value)
		}
	}
	return &retry
}

// firstRetryStage returns the first stage that a retry of dead letters runs. This is normally stage 1. But if the first
// stage with dead-lettered records reads the records of earlier stages (model.ReadsUpstreamRecords), the retry starts
// at that stage. This avoids repeating the stage's successful calls.
func (job *Job) firstRetryStage(stages []*Stage) int {
	for n, end := 1, min(len(stages), job.firstReplanOrLoopStage()); n < end; n++ {
		if stages[n].DeadLetteredRanges.PositionCount == 0 {
			continue
		}
		if model.ReadsUpstreamRecords(job.StagePlan(n)) {
			return n
		}
		break
	}
	return 1
}

// RetryRerunsStage reports whether the running retry of a done job recomputes a whole stage, because that stage's input
// has changed.
func (job *Job) RetryRerunsStage(index int) bool {
	if job.ProgressBeforeRetry == nil || job.IsRetryingIncrementally() {
		return false
	}
	return rerunsWholeStage(job.Plan, index, job.firstRetryStage(job.ProgressBeforeRetry.Stages))
}

// rerunsWholeStage reports whether a retry of dead letters that begins at the stage retryStart reruns all of a stage.
func rerunsWholeStage(p *workpb.Plan, index, retryStart int) bool {
	// A pipeline is rerun or continued as a whole, so its first stage decides. Stage n is p.Stages[n-1].
	for index > retryStart && p.Stages[index-2].Feeds {
		index--
	}
	return index > retryStart && !dependsOnlyOnFragments(p.Stages[index-1])
}

// LastStageWhoseCallsRetryRepeats finds out whether a retry of dead letters repeats calls that have already succeeded.
// It returns the last stage whose calls are repeated, or 0 if there is none. The answer applies to the running retry,
// or else to the next one. The result onlyGrows is true if that stage gets the same records as before, plus the records
// that the retry recovers.
func (job *Job) LastStageWhoseCallsRetryRepeats() (index int, onlyGrows bool) {
	p := job.Plan
	stages := job.Stages
	if job.ProgressBeforeRetry != nil {
		p = job.ProgressBeforeRetry.Plan
		stages = job.ProgressBeforeRetry.Stages
	}
	if job.IsIncremental() || !slices.ContainsFunc(stages, (*Stage).hasDeadLetteredRanges) {
		return 0, false
	}

	retryStart := job.firstRetryStage(stages)
	for n := len(stages) - 1; n > retryStart; n-- {
		hasSuccesses := stages[n].DoneRanges.PositionCount > stages[n].DeadLetteredRanges.PositionCount
		if model.ReadsUpstreamRecords(p.Stages[n-1]) && rerunsWholeStage(p, n, retryStart) && hasSuccesses {
			return n, n == retryStart+1 && p.Stages[retryStart-1].PrefixLimit == nil
		}
	}
	return 0, false
}

// RetryRunsMultipleStages reports whether a row of the job's result can depend on several batches in a retry of dead
// letters. This is the case if the retry runs more than one stage before its commit. A pipeline counts as one stage.
func (job *Job) RetryRunsMultipleStages() bool {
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

// retryMayReuseBatches reports whether a retry of dead letters may keep a stage's finished batches.
func (job *Job) retryMayReuseBatches(index int) bool {
	return dependsOnlyOnFragments(job.StagePlan(index)) || job.IsInPipeline(index)
}

// dependsOnlyOnFragments reports whether a stage's outputs depend only on its fragments.
func dependsOnlyOnFragments(s *workpb.StagePlan) bool {
	return model.IsScanStage(s) && len(s.Reads) == 0
}

// SavedProgress is a saved copy of a job's progress. It has two uses. Job.ProgressBeforeRetry holds the state of a done
// job from before a retry of its dead letters. Job.FailedRetryProgress holds the progress of such a retry after it has
// failed.
type SavedProgress struct {
	Plan                *workpb.Plan
	Stages              []*Stage
	RetriedDeadLetters  batching.PositionSet
	DeadLetterCount     model.Position // the number of dead letters
	FailedRecordReports []*pb.Failure
	EndedAt             model.Time
	TimeAwaitingRetry   model.Duration
	PauseClock          PauseClock
}

// copyProgress returns a copy of the job fields that a retry of dead letters will overwrite.
func (job *Job) copyProgress() *SavedProgress {
	return &SavedProgress{
		Plan:                job.Plan,
		Stages:              slices.Clone(job.Stages),
		RetriedDeadLetters:  job.RetriedDeadLetters,
		DeadLetterCount:     job.DeadLetters.PositionCount,
		FailedRecordReports: job.FailedRecordReports,
		EndedAt:             job.EndedAt,
		TimeAwaitingRetry:   job.TimeAwaitingRetry,
		PauseClock:          job.PauseClock,
	}
}

func (p *SavedProgress) stagesOrNil() []*Stage {
	if p == nil {
		return nil
	}
	return p.Stages
}

// rollBackFailedRetry undoes a failed retry of dead letters, and returns the job to its earlier result. The job keeps
// only the error and the end time of the retry.
func (job *Job) rollBackFailedRetry() {
	saved := job.ProgressBeforeRetry
	job.Phase = PhaseDone
	job.Plan = saved.Plan
	job.RetriedDeadLetters = saved.RetriedDeadLetters
	job.FailedRecordReports = saved.FailedRecordReports
	job.TimeAwaitingRetry = saved.TimeAwaitingRetry + job.EndedAt.Sub(saved.EndedAt)
	job.PauseClock = saved.PauseClock
	job.Stages = saved.Stages

	// Discard the dead letters that the failed retry has added.
	job.RetriedDeadLetters.List = slices.Clone(job.RetriedDeadLetters.List)
	job.RetriedDeadLetters.Add(saved.DeadLetterCount, job.DeadLetters.PositionCount)
}

// WasRetryRolledBack reports whether the job's latest retry has failed or was cancelled, so that the job has
// returned to its earlier result.
func (job *Job) WasRetryRolledBack() bool { return job.Phase == PhaseDone && job.Failure != nil }
