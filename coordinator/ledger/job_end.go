package ledger

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A job's end is logged together with whether a retry can continue from its progress, because that determines which
// outputs must be kept. The leader then releases the job's scheduling state. The durable state remains until the job
// expires; see job_expiry.go.

// endJob ends a job as failed or cancelled.
func (l *Ledger) endJob(job *job, phase state.Phase, failure *facts.JobFailure) {
	ended := l.newJobEndedFact(job, phase, failure)
	ended.SlotTime = l.takeUnloggedSlotTime(job)
	l.logFact(ended)
	l.releaseEndedJob(job)
}

// newJobEndedFact returns the fact that would end a job now.
func (l *Ledger) newJobEndedFact(job *job, phase state.Phase, failure *facts.JobFailure) *facts.JobEnded {
	return &facts.JobEnded{
		At: int64(l.now), Job: uint64(job.ID), Phase: pb.JobState(phase), Failure: failure,
		IsResumable: l.isResumable(job), SuspendsRetry: job.keepsRetryProgress(failure),
		LastBatchNumber: job.lastBatchNumber,
	}
}

// isResumable reports whether a job could be continued if it failed now.
func (l *Ledger) isResumable(job *job) bool {
	switch {
	case job.IsResultConsumedOnRead(), job.PlanOnly:
		return false
	case job.oldestStage().isUnbounded():
		// A stream can be continued only if it has a plan, which holds its start position and its column types.
		return job.Plan != nil
	case job.Settings.ContinuedJob != 0 && job.Plan == nil:
		// The job continues an earlier job and has no plan yet. Retrying it would drop the earlier job's progress.
		return false
	case job.AwaitsUploads && job.ReopenedAt == 0:
		// A retry can't supply the missing uploads. Only a repeated submission can.
		key := l.state.SubmissionKey(job.Settings.User, job.SubmissionKey)
		return key != nil && !key.IsTemporary && !job.Settings.IsStream
	case job.IsSendingResult():
		// Sent messages can't be taken back, so keep the job's progress, even in a retry of dead letters.
		return true
	case job.ProgressBeforeRetry != nil:
		// A failed retry of dead letters reverts to the earlier result.
		return false
	}
	// A job can't resume while it moves files into place, because its listing of the output folder would be stale.
	return job.oldestStage().role != roleMoveFiles
}

// keepsRetryProgress reports whether a running retry of dead letters would keep its progress if it failed now with the
// given failure.
func (j *job) keepsRetryProgress(failure *facts.JobFailure) bool {
	switch {
	case j.ProgressBeforeRetry == nil:
		// This is no retry of dead letters.
		return false
	case j.IsResultConsumedOnRead(), j.IsSendingResult(), j.oldestStage().role == roleMoveFiles:
		// isResumable decides these cases.
		return false
	case failure.WasInterrupted:
		// Keep the progress, because no worker is left to remove the retry's staged files.
		return true
	case failure.Class == model.ClassInputMissing, failure.Class == model.ClassIneligible:
		// Discard the progress, because the retry's staged files may be lost.
		return false
	}
	return j.Stages[0].IsComplete() && slices.ContainsFunc(j.Plan.Stages, model.RunsUserCode)
}

// endInterruptedLocalJob ends a job that was still running when the previous process of a local run stopped. The caller
// then continues the job with a retry, which allows changing the job before any batch runs.
func (l *Ledger) endInterruptedLocalJob(job *job) {
	isStream := job.Settings.IsStream || job.oldestStage().isUnbounded()
	if isStream || job.oldestStage().role == roleMoveFiles || job.AwaitsUploads || job.PlanOnly {
		return // leave the job running, because a retry could not continue it
	}
	usedOnlyAttempt := func(stage *stage) bool {
		return stage.isAtMostOnce() && len(stage.durable.AtMostOnceStarts.List)+len(stage.durable.FailedRanges.List) > 0
	}
	if job.findStage(usedOnlyAttempt) != nil {
		l.endJob(job, state.PhaseFailed, &facts.JobFailure{Class: model.ClassExpired, Reason: reasonRerunForbidden, WasInterrupted: true})
		return
	}
	l.endJob(job, state.PhaseCancelled, &facts.JobFailure{Class: model.ClassCancelled, Reason: "interrupted", WasInterrupted: true})
}

// releaseEndedJob releases the leases and outputs of an ended job, and schedules its expiry.
func (l *Ledger) releaseEndedJob(job *job) {
	for _, stage := range job.openStages {
		l.saveStageFindings(stage)
	}

	l.cancelAllBatches(job, "the job has ended")
	delete(l.liveJobs, job.ID)
	l.archiveJobHistory(job)
	l.counters.countEndedJob(job.PublicState())

	l.requeueJob(job) // removes the job from its queue, now that it isn't live
	for _, stage := range job.openStages {
		l.releaseStage(stage)
	}
	delete(l.jobsWithFailures, job.ID)
	job.user.liveJobCount--
	if job.user.liveJobCount == 0 {
		delete(l.usersByName, job.user.name)
	}

	l.announceJobEnd(job.Job)
	l.spillEndedJobOutputs(job.Job)
	l.scheduleJobExpiry(l.defaultJobExpiry(job.Job))
	l.adjustPrunableCount(job.Job, 1)
	l.pruneEndedJobs()

	l.maybeSweepOrphanedTimers()
	l.propagateEndToLinkedJobs(job)
}

// announceJobEnd announces a job's end, and deletes the outputs that the job no longer needs. Both happen once the end
// is durable.
func (l *Ledger) announceJobEnd(job *state.Job) {
	l.notifyJobChanged(job.ID)
	keepsResult, keepsDeadLetters := job.NeedsResultOrDeadLetters()
	if keepsDeadLetters && !keepsResult {
		for i := range job.Stages {
			l.emitWhenDurable(DropStageOutputs{Job: job.ID, Stage: i})
		}
	}
	l.emitWhenDurable(AnnounceJobEnded{Job: job.ID, Phase: job.Phase, DropOutputs: !keepsResult && !keepsDeadLetters})
}
