package state

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// When the user retries a job that has ended, a JobReopened fact makes it run again under the same ID. The job then
// continues in one of three ways:
//
//   - If it was sending its finished result to a sink, it only finishes sending.
//   - If it has no progress that can be reused, it starts over with planning.
//   - Otherwise it keeps its finished batches, and also retries its dead letters; see reopen_dead_letters.go.

// CanBeRetried reports whether the job has ended and can be retried.
func (job *Job) CanBeRetried() bool {
	if job.Phase != PhaseDone || !job.CanRetryDeadLetters() {
		return job.IsResumable
	}
	return !job.IsIncremental() || job.canRetryIncrementally()
}

// applyJobReopened makes an ended job run again. If the job has no finished batch, it starts over with planning.
func (job *Job) applyJobReopened(f *facts.JobReopened) error {
	if !job.CanBeRetried() {
		return fmt.Errorf("job %d is reopened, and has nothing to try again", job.ID)
	}
	if f.Revision != nil && f.Revision.Settings == nil {
		return fmt.Errorf("job %d is revised without settings", job.ID)
	}

	// Keep the ended run's wait for its start time, which a revision may change.
	job.PauseClock = PauseClock{EndedPausesTotal: job.HeldTimeUntil(job.EndedAt)}

	job.applySpecRevision(f.Revision)
	job.Settings = model.ShallowCopy(job.Settings) // a snapshot in progress may share the old settings
	job.Settings.RequestId = f.RequestId
	job.Settings.RequestHash = f.RequestHash

	// These depend on job.Failure, which is cleared below.
	wasInterrupted := job.Failure.GetWasInterrupted()
	hasProgress := job.HasReusableProgress() && !f.Revision.GetPlansAgain()
	wasSendingResult := job.IsSendingResult()

	// A job that already has a result saves it, so that a failed retry can be rolled back.
	hasCommitted := false
	switch retry := job.FailedRetryProgress; {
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
	job.FailedRetryProgress = nil

	at := model.Time(f.At)
	job.TimeAwaitingRetry += at.Sub(job.EndedAt)
	job.Phase = PhaseRunning
	job.LastRetriedAt = at
	job.EndedAt = 0
	job.Failure = nil
	job.IsResumable = false
	job.IsReaderWaitOver = false
	job.WasLeftUnread = false
	job.RetriedAttemptsAtJobRetry = job.RetriedAttempts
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
	job.UnreadableRecordReports = nil
	job.FailedRecordReports = nil
	job.RetriedDeadLetters = batching.PositionSet{}
	job.RetriedDeadLetters.Add(0, job.DeadLetters.PositionCount)

	// A higher RetryNumber gives the new run a new staging area. An interrupted job reuses its old area, which was
	// not cleaned up.
	if !wasInterrupted {
		job.RetryFromScratchCount++
	}

	job.Warnings = nil // the user may have repaired the workers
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
		if model.PositionsIdentifyRecords(job.StagePlan(n)) {
			stage.BatchCountBeforeRetry = stage.BatchCount
		}
	}
}

// applySpecRevision applies the changes that the user has made to the job for a retry. The number of retries for calls
// and the steps' resources must be copied into the plan. Changed variables and modules need no copy, because workers
// read them from the spec.
func (job *Job) applySpecRevision(r *facts.JobRevision) {
	if r == nil {
		return
	}

	job.Settings = r.Settings
	job.EncodedSpec = r.Spec
	job.EncodedUploads = r.Uploads
	job.AwaitsUploads = r.AwaitsUploads
	job.setPlan(job.revisedPlan(job.Plan, r))
	if job.FailedRetryProgress != nil {
		job.FailedRetryProgress.Plan = job.revisedPlan(job.FailedRetryProgress.Plan, r)
	}
}

func (job *Job) revisedPlan(p *workpb.Plan, r *facts.JobRevision) *workpb.Plan {
	if p == nil {
		return nil
	}

	limits := job.StepLimits()
	revised := func(s *workpb.StagePlan) *workpb.StagePlan {
		if s.Calls != nil {
			s = model.ShallowCopy(s)
			s.Calls = model.ShallowCopy(s.Calls)
			s.Calls.Retries = jobspec.CallRetries(cmp.Or(limits.ForFirstCallingStep(s).Retries, r.Retries), protocol.RunsProgramPerItem(s))
		}
		return jobspec.NeedsByStep(r.StepNeeds).ApplyToStage(s)
	}

	p = model.ShallowCopy(p)
	p.Stages = mapSlice(p.Stages, revised)
	p.Original = mapSlice(p.Original, revised)
	return p
}

// IsStreamAwaitingRetry reports whether the job is a failed stream that a retry can continue. Such a job doesn't
// expire.
func (job *Job) IsStreamAwaitingRetry() bool {
	hasSomethingToLose := job.Plan != nil || job.StreamInput.Len() > 0
	return job.Settings.IsStream && job.Phase == PhaseFailed && job.IsResumable && hasSomethingToLose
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
	case job.RetryRunsMultipleStages() && !job.IsIncremental():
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
	return cause.FindIn(job.Failure.GetReasonNotes()) != nil
}

// markSupersededJobs sets SupersededBy in the jobs that must no longer be retried now that another job has committed,
// because their results would be stale. The field stays set after the committed job is forgotten. isRepair means that
// the commit only completed that job's earlier output.
func (s *State) markSupersededJobs(committed *Job, isRepair bool) {
	if committed.Settings.Identity.GetOutputHash() == 0 && !committed.IsIncremental() {
		return
	}

	for _, job := range s.jobsThatCommitMaySupersede(committed) {
		// Each user has separate bookmarks, so a commit can't supersede another user's job that has a bookmark.
		if job.Settings.User != committed.Settings.User && job.Settings.Identity.GetBookmarkHash() != 0 {
			continue
		}
		mayBeRetried := job.SupersededBy == 0 && (job.mayStillRun() || job.RetainsIncrementalDeadLetters())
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

// FailedByLosingOnlyAttempt reports whether the job has failed because a batch was interrupted, and that batch allowed
// no retries.
func (job *Job) FailedByLosingOnlyAttempt() bool {
	allowsOneAttempt := func(s *workpb.StagePlan) bool {
		return model.RunsUserCode(s) && job.MaxAttempts(job.StepLimits().CombinedForBatch(s)) == 1
	}
	return job.Failure.GetClass() == model.ClassExpired && slices.ContainsFunc(job.Plan.GetStages(), allowsOneAttempt)
}

// DropNewFilesAndComparePlan reports whether a new plan p has the same source and stages as the job's plan. As a side
// effect, it removes any files from p that have appeared since the job was first planned. If p uses a file list, the
// planner has already removed such files.
func (job *Job) DropNewFilesAndComparePlan(p *workpb.Plan) bool {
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
	return protocol.MayReadPlannedPrefix(before, current) || protocol.IsCopyOfPlannedFile(before, current) ||
		proto.Equal(model.WithoutCutPoints(current), model.WithoutCutPoints(before))
}
