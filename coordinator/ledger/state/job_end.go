package state

import (
	"fmt"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A job ends when its last stage is complete, or when a JobEnded fact reports that it failed or was cancelled. It stays
// in the state until it is forgotten, but keeps only what a client can still read or a retry can still use.

func (job *Job) applyJobEnded(f *facts.JobEnded) error {
	job.SlotTime.Add(model.SlotTimeFromProto(f.SlotTime))
	job.IsResumable = f.IsResumable
	job.LastBatchNumber = f.LastBatchNumber
	if f.SuspendsRetry {
		job.FailedRetryProgress = job.copyProgress()
	}
	job.markEnded(Phase(f.Phase), model.Time(f.At), f.Failure)
	return nil
}

// markEnded ends a job, and frees the state that only a live job needs.
func (job *Job) markEnded(phase Phase, at model.Time, failure *facts.JobFailure) {
	if failure.GetRetriesExhausted() {
		job.RetriedAttempts-- // the last failure was counted as a retry, but won't be retried
	}
	if failure.GetRetriesExhausted() || failure.GetClass() == model.ClassExpired {
		job.excludeFinalFailureFromRetries(model.RangeFromProto(failure.Range))
	}

	job.setPaused(false, at)
	job.Phase = phase
	job.EndedAt = max(at, job.SubmittedAt)
	job.Failure = failure
	// A cancelled job has nothing to read, unless it returns to the result that it had before a retry.
	job.IsReaderWaitOver = phase == PhaseCancelled && job.ProgressBeforeRetry == nil
	if job.Settings.IsStream {
		job.IsReaderWaitOver = job.StreamResults.Len() == 0
	}

	for _, stage := range job.Stages {
		stage.FailedRanges = batching.Spans[RangeFailure]{}
		stage.StartedAtMostOnceBatches = batching.Spans[*facts.RangeStarted]{}
	}
	if phase == PhaseDone {
		job.recordCommit()
	}
	job.releaseEndedJobData()
}

// releaseEndedJobData drops an ended job's outputs and uploads, unless a retry or a client still needs them.
func (job *Job) releaseEndedJobData() {
	if job.ProgressBeforeRetry != nil && job.Phase != PhaseDone && !job.IsResumable {
		job.rollBackFailedRetry()
	}
	// A resumable job keeps ProgressBeforeRetry, because its current retry may continue later.
	if !job.IsResumable {
		job.ProgressBeforeRetry = nil
	}

	mayRunAgain := job.mayStillRun()
	for i, stage := range job.Stages {
		isResult := job.KeepsOutputsForClient(i) && job.Phase == PhaseDone
		isCheckpoint := i > 0 && job.StagePlan(i).Cut.GetSerial()
		if !isResult && !isCheckpoint && !mayRunAgain {
			stage.dropOutputs()
		}
	}

	if !mayRunAgain {
		job.EncodedUploads = nil
		job.AwaitsUploads = false
	}
	job.setPlan(job.Plan) // trims the plan if the job can't run again
}

// applyProgressDropped discards the progress that a failed or cancelled job has kept for a retry.
func (job *Job) applyProgressDropped() error {
	if !job.IsResumable {
		return fmt.Errorf("job %d is dropped, and has kept nothing", job.ID)
	}
	job.IsResumable = false
	job.releaseEndedJobData()
	return nil
}

// trimPlanForDisplay returns a smaller copy of a plan, for display. It leaves out the large fields that are needed only
// to cut batches and to retry the job.
func trimPlanForDisplay(p *workpb.Plan) *workpb.Plan {
	p = model.ShallowCopy(p)
	p.Fragments = slices.Clone(p.Fragments[:min(len(p.Fragments), maxDisplayedFragments)])
	p.Original = nil
	for i, f := range p.Fragments {
		p.Fragments[i] = model.WithoutCutPoints(f)
	}
	if p.FileList != nil {
		p.FileList = model.ShallowCopy(p.FileList)
		p.FileList.Layout = nil
	}
	return p
}

// maxDisplayedFragments is how many inline fragments an ended job keeps in its plan, for display.
const maxDisplayedFragments = 100
