package ledger

import (
	"slices"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

func TestBatchPhase_IllegalTransitionPanics(t *testing.T) {
	l, stage := &Ledger{}, &stage{job: &job{Job: &state.Job{ID: 7}}}
	batch := l.addBatch(stage, 0, 1)
	batch.setPhase(batchLeased)
	defer func() {
		if got, want := recover(), "ledger: batch 1 of job 7 is leased, and can't become dropped"; got != want {
			t.Errorf("got the panic %q, want %q", got, want)
		}
	}()
	batch.setPhase(batchDropped)
}

// After each legal transition, the stage's lists and the batch's fields agree with the phase.
func TestBatchPhase_TransitionUpdatesStageLists(t *testing.T) {
	for from, allowed := range legalPhaseTransitions {
		for _, to := range allowed {
			l, stage := &Ledger{}, &stage{job: &job{Job: &state.Job{}}}
			before, batch, after := l.addBatch(stage, 0, 1), l.addBatch(stage, 1, 2), l.addBatch(stage, 2, 3)
			after.setPhase(batchReady)
			before.setPhase(batchReady)
			if batchPhase(from) != batchUndecided {
				batch.setPhase(batchPhase(from))
			}
			batch.lease, batch.retryAt = &lease{}, 1
			batch.setPhase(to)

			ready := slices.Index(stage.readyBatches, batch) == 1
			listed := stage.batches.FindExact(1, 2) != nil
			if ready != (to == batchReady) || listed != (to != batchDropped) {
				t.Errorf("%v to %v: ready is %t and listed is %t", batchPhase(from), to, ready, listed)
			}
			if stage.readyBatches[0] != before || stage.readyBatches[len(stage.readyBatches)-1] != after {
				t.Errorf("%v to %v: the other ready batches have changed", batchPhase(from), to)
			}
			if batch.lease != nil || batch.retryAt != 0 {
				t.Errorf("%v to %v: the old phase's fields remain", batchPhase(from), to)
			}
		}
	}
}

func TestFailurePolicy_CoversEveryOutcomeClass(t *testing.T) {
	for number, name := range pb.OutcomeClass_name {
		if _, has := verdict.PolicyByClass[model.OutcomeClass(number)]; !has && !model.IsSuccess(model.OutcomeClass(number)) {
			t.Errorf("%s has no row in verdict.Policies", name)
		}
	}
}
