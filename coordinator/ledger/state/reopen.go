package state

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// SavedProgress is a saved copy of a job's progress. It has two uses. Job.ProgressBeforeRetry holds the state of a done
// job from before a retry of its dead letters. Job.SuspendedRetry holds the progress of such a retry after it has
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

// CanRetryDeadLetters reports whether the job has dead letters that can be retried. Such a job keeps the
// outputs of its scanning stages.
func (job *Job) CanRetryDeadLetters() bool {
	return !job.IsResultConsumedOnRead() && !job.PlanOnly && slices.ContainsFunc(job.Stages, (*Stage).hasDeadLetteredRanges)
}

// IsResultConsumedOnRead reports whether the job's result is deleted as the client reads it. Such a job can't be
// retried.
func (job *Job) IsResultConsumedOnRead() bool {
	return job.Settings.ReadOnce && (job.Settings.RetainBytes == 0 || job.ResultReadPosition > 0)
}

// CanReopen reports whether the job has ended and can be retried.
func (job *Job) CanReopen() bool {
	if job.Phase != PhaseDone || !job.CanRetryDeadLetters() {
		return job.IsResumable
	}
	return !job.IsIncremental() || job.canRetryIncrementally()
}

// IsStreamAwaitingRetry reports whether the job is a failed stream that a retry can continue. Such a job doesn't
// expire.
func (job *Job) IsStreamAwaitingRetry() bool {
	return job.Settings.IsStream && job.Phase == PhaseFailed && job.IsResumable
}

// RetryNumber returns a counter that increases whenever a retry plans the job again.
func (job *Job) RetryNumber() uint32 {
	return uint32(job.DeadLetterRetryCount + job.RetryFromScratchCount)
}

// OutputRepairMode returns how a retry completes the output that the job has already committed: by adding to that
// output, or by replacing it. The answer applies to the running retry, or else to the next one.
func (job *Job) OutputRepairMode() workpb.RepairMode {
	switch {
	case len(job.OutputCommits) == 0:
		return workpb.RepairMode_REPAIR_MODE_UNSPECIFIED
	case job.RetryCombinesBatches() && !job.IsIncremental():
		return workpb.RepairMode_REPAIR_MODE_REPLACE
	}
	return workpb.RepairMode_REPAIR_MODE_ADD
}

// recordCommit updates OutputCommits when the job becomes done.
func (job *Job) recordCommit() {
	commits := job.IsIncremental() || slices.ContainsFunc(job.Plan.Stages, (*workpb.StagePlan).GetCommits)
	if !job.CanRetryDeadLetters() || !commits {
		job.OutputCommits = nil
		return
	}

	commit := &workpb.Commit{RetryNumber: job.RetryNumber()}
	for _, stage := range job.Stages {
		commit.FileCount += stage.Counters.GetFilesOut()
	}
	if job.OutputRepairMode() != workpb.RepairMode_REPAIR_MODE_ADD {
		job.OutputCommits = []*workpb.Commit{commit}
	} else if commit.FileCount > 0 {
		job.OutputCommits = append(slices.Clip(job.OutputCommits), commit)
	}
}

// ScanBatchCount is the number of finished batches of all scanning stages.
func (job *Job) ScanBatchCount() (n int64) {
	for _, stage := range job.ScanStages() {
		n += stage.AllRoundTotals().BatchCount
	}
	return n
}

// HasReusableProgress reports whether an ended job has finished batches that a retry can keep. If not, a retry plans
// the job again. Outputs on the disks of workers can't be kept, because workers delete them when the job ends.
func (job *Job) HasReusableProgress() bool {
	// Any planned stream counts, because it may have written results even before its first checkpoint.
	if job.Settings.IsStream {
		return job.Plan != nil
	}

	noInvocationSucceeded := job.hasFailureCause(note.NoInvocationSucceeded) &&
		job.Stages[1].DoneRanges.PositionCount == job.Stages[1].DeadLetteredRanges.PositionCount
	return job.ScanBatchCount() > 0 && !noInvocationSucceeded && !job.HasLocalOutputs()
}

// IsSendingResult reports whether the job has computed its whole result, but has not finished sending that result to
// the sink.
func (job *Job) IsSendingResult() bool {
	n, unfinished := job.FirstIncompleteStage()
	lacksInvocations := job.hasFailureCause(note.InvocationsMissing) || job.hasFailureCause(note.NoInvocationSucceeded)
	return unfinished != nil && model.SendsResultToSink(job.StagePlan(n)) && !lacksInvocations
}

func (job *Job) hasFailureCause(cause *note.Kind) bool {
	return cause.In(job.Failure.GetReasonNotes()) != nil
}

// applyJobReopened makes an ended job run again. If the job has no finished batch, it starts over with planning.
func (job *Job) applyJobReopened(f *facts.JobReopened) error {
	if !job.CanReopen() {
		return fmt.Errorf("job %d is reopened, and has nothing to try again", job.ID)
	}
	if f.Revision != nil && f.Revision.Settings == nil {
		return fmt.Errorf("job %d is revised without settings", job.ID)
	}

	job.applyRevision(f.Revision)
	job.Settings = model.ShallowCopy(job.Settings) // a snapshot in progress may share the old settings
	job.Settings.RequestId = f.RequestId
	job.Settings.RequestHash = f.RequestHash

	// These depend on job.Failure, which is cleared below.
	wasInterrupted := job.Failure.GetWasInterrupted()
	hasProgress := job.HasReusableProgress()
	wasSendingResult := job.IsSendingResult()

	// A job that already has a result saves it, so that a failed retry can be rolled back.
	hasCommitted := false
	switch retry := job.SuspendedRetry; {
	case retry != nil && !f.DiscardFailedRetry: // resume the failed retry, with the same staging area and RetryNumber
		job.ProgressBeforeRetry = job.copyProgress()
		job.Plan = retry.Plan
		job.Stages = retry.Stages
		job.RetriedDeadLetters = retry.RetriedDeadLetters
		job.FailedRecordReports = retry.FailedRecordReports
	case job.Phase == PhaseDone:
		job.DeadLetterRetryCount++
		job.ProgressBeforeRetry = job.copyProgress()
		hasCommitted = len(job.OutputCommits) > 0
	}
	job.SuspendedRetry = nil

	at := model.Time(f.At)
	job.TimeAwaitingRetry += at.Sub(job.EndedAt)
	job.Phase = PhaseRunning
	job.ReopenedAt = at
	job.EndedAt = 0
	job.Failure = nil
	job.IsResumable = false
	job.RetriesBeforeReopen = job.RetriedAttempts
	job.WorkerCrashCount = 0

	switch {
	case wasSendingResult:
		// Only finish sending. The result must not change now, so the dead letters wait for the next retry.
		job.Phase = PhaseCommitting
	case !hasProgress && job.ProgressBeforeRetry == nil:
		job.resetToPlanning(wasInterrupted)
	default:
		job.resumeStages(hasCommitted)
	}
	return nil
}

// resetToPlanning makes a reopened job start over, without a plan.
func (job *Job) resetToPlanning(wasInterrupted bool) {
	// Mark the old dead letters as retried, because the new run reports its bad records again.
	job.SkippedRecordReports = nil
	job.FailedRecordReports = nil
	job.RetriedDeadLetters = batching.PositionSet{}
	job.RetriedDeadLetters.Add(0, job.DeadLetters.PositionCount)

	// A higher RetryNumber gives the new run a new staging area. An interrupted job reuses its old area, which was
	// not cleaned up.
	if !wasInterrupted {
		job.RetryFromScratchCount++
	}

	job.setPlan(nil)
	job.Phase = PhasePlanning
	job.FragmentCount = 0
	job.Stages = []*Stage{newSingleBatchStage()}
}

// resumeStages makes a reopened job continue from its finished batches, and retry its dead letters if it has any.
func (job *Job) resumeStages(hasCommitted bool) {
	// Skip this for an unfinished retry of an incremental job. That retry only adds rows, so it must not rerun a
	// whole stage.
	if job.CanRetryDeadLetters() && (hasCommitted || !job.IsRetryingIncrementally()) {
		job.prepareDeadLetterRetry(hasCommitted)
	}

	for n, stage := range job.Stages {
		if model.HasRecordPositions(job.StagePlan(n)) {
			stage.BatchCountBeforeRetry = stage.BatchCount
		}
	}
}

// applyRevision applies the changes that the user has made to the job for a retry. The only change that must be copied
// into the plan is the number of retries for calls. Changed variables and modules need no copy, because workers
// read them from the spec.
func (job *Job) applyRevision(r *facts.JobRevision) {
	if r == nil {
		return
	}

	job.Settings = r.Settings
	job.EncodedSpec = r.Spec
	job.EncodedUploads = r.Uploads
	job.AwaitsUploads = r.AwaitsUploads
	job.setPlan(job.planWithCallRetries(job.Plan, r.Retries))
	if job.SuspendedRetry != nil {
		job.SuspendedRetry.Plan = job.planWithCallRetries(job.SuspendedRetry.Plan, r.Retries)
	}
}

func (job *Job) planWithCallRetries(p *workpb.Plan, retries *uint32) *workpb.Plan {
	if p == nil {
		return nil
	}

	limits := job.StepLimits()
	revised := func(s *workpb.StagePlan) *workpb.StagePlan {
		if s.Calls != nil {
			s = model.ShallowCopy(s)
			s.Calls = model.ShallowCopy(s.Calls)
			s.Calls.Retries = jobspec.CallRetries(cmp.Or(limits.OfCalls(s).Retries, retries), protocol.CallsProgram(s))
		}
		return s
	}

	p = model.ShallowCopy(p)
	p.Stages = mapSlice(p.Stages, revised)
	p.Original = mapSlice(p.Original, revised)
	return p
}

// markSupersededJobs sets SupersededBy in the jobs that must no longer be retried now that another job has committed,
// because their results would be stale. The field stays set after the committed job is forgotten. isRepair means that
// the commit only completed that job's earlier output.
func (s *State) markSupersededJobs(committed *Job, isRepair bool) {
	if committed.Settings.Identity.GetOutputHash() == 0 && !committed.IsIncremental() {
		return
	}

	for _, job := range s.Jobs {
		// Each user has separate bookmarks, so a commit can't supersede another user's job that has a bookmark.
		if job.Settings.User != committed.Settings.User && job.Settings.Identity.GetBookmarkHash() != 0 {
			continue
		}
		mayBeRetried := job.SupersededBy == 0 && (job.mayStillRun() || job.IsRetainedForBookmark())
		if !mayBeRetried {
			continue
		}

		isLaterRun := committed.ID > job.ID && !isRepair
		isRedone := job.isReplacedBy(committed) || isLaterRun && committed.reranFailedItemsOf(job)
		hasCommits := len(job.OutputCommits) > 0
		if isRedone || jobspec.Supersedes(committed.Settings.Identity, job.Settings.Identity, isLaterRun, hasCommits) {
			job.SupersededBy = committed.ID
		}
	}
	committed.SupersededBy = 0
}

// LostOnlyAttempt reports whether the job has failed because a batch was interrupted, and that batch allowed no
// retries.
func (job *Job) LostOnlyAttempt() bool {
	allowsOneAttempt := func(s *workpb.StagePlan) bool {
		return model.RunsUserCode(s) && job.MaxAttempts(job.StepLimits().OfBatches(s)) == 1
	}
	return job.Failure.GetClass() == model.ClassExpired && slices.ContainsFunc(job.Plan.GetStages(), allowsOneAttempt)
}

// firstRetryStage returns the first stage that a retry of dead letters runs. This is normally stage 1. But if the first
// stage with dead-lettered records reads the records of earlier stages (model.ReadsUpstreamRecords), the retry starts
// at that stage. This avoids repeating the stage's successful calls.
func (job *Job) firstRetryStage(stages []*Stage) int {
	for n, end := 1, min(len(stages), job.firstDynamicStage()); n < end; n++ {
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

// LastStageRepeatingCalls finds out whether a retry of dead letters repeats calls that have already succeeded. It
// returns the last stage whose calls are repeated, or 0 if there is none. The answer applies to the running retry, or
// else to the next one. The result onlyGrows is true if that stage gets the same records as before, plus the records
// that the retry recovers.
func (job *Job) LastStageRepeatingCalls() (index int, onlyGrows bool) {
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

// prepareDeadLetterRetry prepares a retry of dead letters. In each scanning stage, it marks the dead-lettered ranges as
// not done. Stages that depend on other stages are reset, and run again in full. If the job has committed, it is also
// planned again, so that it gets a new staging area.
func (job *Job) prepareDeadLetterRetry(hasCommitted bool) {
	old := slices.Clone(job.Stages)
	combinesBatches := job.RetryCombinesBatches()
	retriedLetters := slices.Clone(job.FailedRecordDeadLetters.List)
	retryStart := job.firstRetryStage(old)

	// Begin with empty stages of the original plan.
	job.setPlan(model.OriginalPlan(job.Plan))
	job.Stages = []*Stage{old[0]}
	job.addMissingStages()

	// Carry over the progress that is still valid.
	firstDynamic := job.firstDynamicStage()
	lastContinued := 0 // the latest stage that keeps its finished batches
	for n := 1; n < min(len(old), len(job.Stages)); n++ {
		switch plan := job.StagePlan(n); {
		case job.IsRetryingIncrementally() && job.rerunsOnlyDeadLettered(n, retryStart):
			job.Stages[n] = old[n].copyForIncrementalRetry()
		case n < retryStart:
			job.Stages[n] = old[n].withDeadLettersUndone(keepOutputs)
		case job.IsRetryingIncrementally() && model.ReadsUpstreamRecords(plan) && !job.stageReadsBookmarkTotals(n):
			// The retry doesn't read this stage's bad records again, so keep their count and their dead letters.
			stage := job.Stages[n]
			stage.Counters = &pb.Counters{RecordsSkipped: old[n].Counters.GetRecordsSkipped()}
			stage.DeadLetterPositions = old[n].DeadLetterPositions
			stage.DeadLetterPositions.List = slices.Clone(stage.DeadLetterPositions.List)
		case n >= firstDynamic, old[n].OutputsDropped:
			continue // nothing can be reused
		case dependsOnlyOnFragments(plan), n == retryStart, job.IsPipelineConsumer(n) && lastContinued == n-1:
			lastContinued = n
			outputs := keepOutputs
			if hasCommitted && (!combinesBatches || plan.Output == workpb.OutputKind_OUTPUT_KIND_FILES) {
				outputs = omitOutputs
			}
			job.Stages[n] = old[n].withDeadLettersUndone(outputs)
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

// outputPolicy says what a retry does with the outputs of the ranges that have already succeeded.
type outputPolicy int

const (
	keepOutputs outputPolicy = iota // the retry combines them with its new outputs
	omitOutputs                     // they are committed already, so the retry only adds to them
)

// withDeadLettersUndone returns a copy of the stage in which the dead-lettered ranges are not done.
func (stage *Stage) withDeadLettersUndone(outputs outputPolicy) *Stage {
	retry := *stage
	retry.DoneRanges = batching.Spans[*workpb.Output]{}
	retry.DeadLetteredRanges = batching.PositionSet{}
	retry.DeadLetterCounters = nil
	retry.ExemptBadRecords = 0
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

// HasBadRecords reports whether any stage has dead-lettered records.
func (job *Job) HasBadRecords() bool { return job.BadRecordCount() > 0 }

// BadRecordCount returns the number of records that the job has dead-lettered.
func (job *Job) BadRecordCount() (n int64) {
	for _, stage := range job.Stages {
		if stage != nil {
			n += stage.AllRoundTotals().Counters.GetRecordsSkipped()
		}
	}
	return n
}

// HasSkippedInput reports whether the job has skipped input that needs a decision from the user, such as files that
// have changed since the bookmark's last run.
func (job *Job) HasSkippedInput() bool { return job.Plan.GetLeavesInput() && !job.PlanOnly }

// IsResultIncomplete reports whether the job's result lacks more than the bad records that the user has allowed. A job
// without an explicit limit may still dead-letter failed invocations, and a stream any bad record.
func (job *Job) IsResultIncomplete() bool {
	return job.HasSkippedInput() || job.HasBadRecords() && !job.isWithinBadRecordLimit()
}

// isWithinBadRecordLimit reports whether the user has set a limit that allows all bad records of the job. Normally the
// ledger fails a job that exceeds its limit. However, it doesn't count items that also failed in the previous run, and
// a retry can lower the limit.
func (job *Job) isWithinBadRecordLimit() bool {
	items := float64(job.FragmentCount)
	switch {
	case job.Settings.Limits.GetMaxBad() == nil:
		return false
	case job.BadRecordLimit().Share > 0 && job.Plan.GetBookmark().GetFailedBefore() == 0:
		return true
	case protocol.HasValues(job.Plan.GetBookmark()):
		items = float64(job.Stages[1].PositionCount)
	}
	return uint64(job.BadRecordCount()) <= job.BadRecordLimit().Of(items)
}

// PublicState returns the job's state as clients see it. It can differ from the phase: a job in PhaseDone has a
// result, but may be shown as partial, failed or cancelled.
func (job *Job) PublicState() pb.JobState {
	switch {
	case job.WasRetryRolledBack() && job.Failure.Class == model.ClassCancelled:
		return pb.JobState_JOB_STATE_CANCELLED
	case job.WasRetryRolledBack():
		return pb.JobState_JOB_STATE_FAILED
	case job.Phase == PhaseDone && (job.HasBadRecords() || job.HasSkippedInput()):
		return pb.JobState_JOB_STATE_PARTIAL
	}
	return pb.JobState(job.Phase)
}

// RunStartedAt is when a job was submitted, or last reopened.
func (job *Job) RunStartedAt() model.Time { return max(job.SubmittedAt, job.ReopenedAt) }

// PruneAndComparePlan reports whether a new plan p has the same source and stages as the job's plan. As a side effect,
// it removes any files from p that have appeared since the job was first planned. If p uses a file list, the planner
// has already removed such files.
func (job *Job) PruneAndComparePlan(p *workpb.Plan) bool {
	if list := job.Plan.FileList; list != nil {
		return bytes.Equal(p.FileList.GetSha256(), list.Sha256) && model.HaveSameStageGraph(job.Plan, p)
	}

	unmatched := job.Plan.Fragments
	p.Fragments = slices.DeleteFunc(p.Fragments, func(f *workpb.Fragment) bool {
		if len(unmatched) == 0 || !job.isSameFile(f, unmatched[0]) {
			return true
		}
		unmatched = unmatched[1:]
		return false
	})
	return len(unmatched) == 0 && model.HaveSameStageGraph(job.Plan, p)
}

// isSameFile reports whether a fragment in a new plan is the same file as a fragment in the earlier plan. For an
// incremental job it ignores the path: the planner identifies files by their content, so a file may have been
// renamed. For a stage that runs a program it compares only the path: the user may have corrected a file after a
// failed invocation, and the worker checks that case.
func (job *Job) isSameFile(current, before *workpb.Fragment) bool {
	if job.IsIncremental() {
		current = model.ShallowCopy(current)
		current.Path = before.Path
	} else if job.StagePlan(1).Invocations != nil {
		return current.Path == before.Path
	}
	return proto.Equal(model.WithoutCutPoints(current), model.WithoutCutPoints(before))
}

// WereDeadLettersDropped reports whether the job had dead letters, and all of them were dropped.
func (job *Job) WereDeadLettersDropped() bool {
	return job.DeadLetters.PositionCount > 0 && len(job.DeadLetters.DoneRanges.List) == 0
}

// dropDeadLetters forgets all dead letters. Their positions are not reused, because some of the letters may still be
// on their way to the store.
func (job *Job) dropDeadLetters() error {
	n := job.DeadLetters.PositionCount
	job.DeadLetters = Stage{PositionCount: n, DonePrefixEnd: n}
	job.FailedRecordDeadLetters = batching.PositionSet{}
	job.RetriedDeadLetters = batching.PositionSet{}
	job.SuspendedRetry = nil

	if job.Phase.HasEnded() && !job.IsResumable && job.Plan != nil {
		for i, stage := range job.Stages {
			stage.DeadLetteredRanges = batching.PositionSet{}
			stage.PastRoundTotals.DeadLetterCounters = nil
			if !job.KeepsOutputsForClient(i) || job.Phase != PhaseDone {
				stage.dropOutputs()
			}
		}
		job.setPlan(job.Plan) // trims the plan, because the job can't run again
	}
	return nil
}
