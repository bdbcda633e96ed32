package ledger

import (
	"slices"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

func TestAnIllegalTransitionPanics(t *testing.T) {
	l, k := &Ledger{}, &work{job: &job{Job: &state.Job{ID: 7}}}
	task := l.addTask(k, 0, 1)
	task.enter(taskLeased)
	defer func() {
		if got, want := recover(), "ledger: batch 1 of job 7 is leased, and can't become dropped"; got != want {
			t.Errorf("got the panic %q, want %q", got, want)
		}
	}()
	task.enter(taskDropped)
}

// After each legal transition, the stage's lists and the task's fields agree with the phase.
func TestTransitionsKeepTheListsInStep(t *testing.T) {
	for from, allowed := range transitions {
		for _, to := range allowed {
			l, k := &Ledger{}, &work{job: &job{Job: &state.Job{}}}
			before, task, after := l.addTask(k, 0, 1), l.addTask(k, 1, 2), l.addTask(k, 2, 3)
			after.enter(taskReady)
			before.enter(taskReady)
			if taskPhase(from) != taskUndecided {
				task.enter(taskPhase(from))
			}
			task.lease, task.retryAt = &lease{}, 1
			task.enter(to)

			ready := slices.Index(k.ready, task) == 1
			listed := k.tasks.Get(1, 2) != nil
			if ready != (to == taskReady) || listed != (to != taskDropped) {
				t.Errorf("%v to %v: ready is %t and listed is %t", taskPhase(from), to, ready, listed)
			}
			if k.ready[0] != before || k.ready[len(k.ready)-1] != after {
				t.Errorf("%v to %v: the other ready tasks have changed", taskPhase(from), to)
			}
			if task.lease != nil || task.retryAt != 0 {
				t.Errorf("%v to %v: the old phase's fields remain", taskPhase(from), to)
			}
		}
	}
}

func TestEveryFailureHasAPolicy(t *testing.T) {
	for number, name := range pb.OutcomeClass_name {
		if _, has := failures[plan.Class(number)]; !has && !plan.Succeeded(plan.Class(number)) {
			t.Errorf("%s has no row in failures", name)
		}
	}
}
