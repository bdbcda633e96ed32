package state

import (
	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	facts "github.com/millrace/millrace/internal/factsv1"
)

// Release ends a job for good, and forgets its finished batches. The job's dead letters stay. Release is not a
// logged fact, so a released job may appear only in the last snapshot of a stopped coordinator.
func (j *Job) Release(keepsResult bool) {
	j.Resumable = false
	if !j.Phase.Over() {
		j.end(PhaseCancelled, j.Began(), &facts.Fault{Class: plan.ClassCancelled, Reason: "interrupted"})
	}
	j.Before, j.Suspended = nil, nil
	// All dead letters have been retried. Drop them, because their error messages may contain the values of
	// variables.
	if j.Gone.Size == j.Letters.Width {
		j.Letters, j.Broken, j.Gone = Stage{}, cut.Set{}, cut.Set{}
	}
	for i, g := range j.Stages {
		g.Aside, g.PastRounds.AsideSum = cut.Set{}, nil
		if !j.AwaitsClient(i) || !keepsResult {
			g.dropOutputs()
		}
	}
	if g := j.Result(); g != nil && !keepsResult {
		// Mark the result as already read, so that a reader gets an error instead of an empty result.
		j.Read, j.ReadOutputs = g.Front, max(j.ReadOutputs, 1)
	}
	j.setPlan(j.Plan)
}
