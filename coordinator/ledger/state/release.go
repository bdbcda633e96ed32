package state

import (
	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	facts "github.com/millrace/millrace/internal/factsv1"
)

// Release ends a job for good, and forgets its finished batches. Its dead letters stay. It is no fact: only the
// last snapshot of a stopped coordinator may have a released job.
func (j *Job) Release(keepsResult bool) {
	j.Resumable = false
	if !j.Phase.Over() {
		j.end(PhaseCancelled, j.Began(), &facts.Fault{Class: plan.ClassCancelled, Reason: "interrupted"})
	}
	j.Before, j.Suspended = nil, nil
	if j.Gone.Size == j.Letters.Width { // all were retried, and their errors may quote variables
		j.Letters, j.Broken, j.Gone = Stage{}, cut.Set{}, cut.Set{}
	}
	for i, g := range j.Stages {
		g.Aside, g.PastRounds.AsideSum = cut.Set{}, nil
		if !j.AwaitsClient(i) || !keepsResult {
			g.dropOutputs()
		}
	}
	if g := j.Result(); g != nil && !keepsResult {
		j.Read, j.ReadOutputs = g.Front, max(j.ReadOutputs, 1) // a reader gets an error, and not an empty result
	}
	j.setPlan(j.Plan)
}
