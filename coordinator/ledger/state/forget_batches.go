package state

import (
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// EndAndDiscardProgress ends a job permanently, and forgets its finished batches. The job's dead letters stay.
// EndAndDiscardProgress is not a logged fact, so such a job may appear only in the last snapshot of a stopped
// coordinator.
func (job *Job) EndAndDiscardProgress(keepsResult bool) {
	job.IsResumable = false
	if !job.Phase.HasEnded() {
		job.markEnded(PhaseCancelled, job.RunStartedAt(), &facts.JobFailure{Class: model.ClassCancelled, Reason: "interrupted"})
	}
	job.ProgressBeforeRetry = nil
	job.FailedRetryProgress = nil

	// If all dead letters have been retried, drop them, because their error messages may contain the values of
	// variables.
	if job.RetriedDeadLetters.PositionCount == job.DeadLetters.PositionCount {
		job.DeadLetters = Stage{}
		job.FailedRecordDeadLetters = batching.PositionSet{}
		job.RetriedDeadLetters = batching.PositionSet{}
	}

	for i, stage := range job.Stages {
		stage.DeadLetteredRanges = batching.PositionSet{}
		stage.PastIterationRoundTotals.DeadLetterCounters = nil
		if !job.KeepsOutputsForClient(i) || !keepsResult {
			stage.dropOutputs()
		}
	}

	if stage := job.ResultStage(); stage != nil && !keepsResult {
		// Mark the result as already read, so that a reader gets an error instead of an empty result.
		job.ResultReadPosition = stage.DonePrefixEnd
		job.ResultOutputsRead = max(job.ResultOutputsRead, 1)
	}
	job.setPlan(job.Plan) // trims the plan, because the job can't run again
}
