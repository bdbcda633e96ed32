package state

import (
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// ForgetBatches ends a job permanently, and forgets its finished batches. The job's dead letters stay. ForgetBatches is not a
// logged fact, so such a job may appear only in the last snapshot of a stopped coordinator.
func (job *Job) ForgetBatches(keepsResult bool) {
	job.Resumable = false
	if !job.Phase.Over() {
		job.end(PhaseCancelled, job.Began(), &facts.Fault{Class: model.ClassCancelled, Reason: "interrupted"})
	}
	job.Before = nil
	job.Suspended = nil
	// All dead letters have been retried. Drop them, because their error messages may contain the values of
	// variables.
	if job.Gone.Size == job.Letters.Width {
		job.Letters = Stage{}
		job.Broken = batching.Set{}
		job.Gone = batching.Set{}
	}
	for i, stage := range job.Stages {
		stage.DeadLettered = batching.Set{}
		stage.PastRounds.DeadLetterSum = nil
		if !job.AwaitsClient(i) || !keepsResult {
			stage.dropOutputs()
		}
	}
	if stage := job.Result(); stage != nil && !keepsResult {
		// Mark the result as already read, so that a reader gets an error instead of an empty result.
		job.Read = stage.Front
		job.ReadOutputs = max(job.ReadOutputs, 1)
	}
	job.setPlan(job.Plan)
}
