package ledger

import (
	"strings"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	facts "github.com/millrace/millrace/internal/factsv1"
	"github.com/millrace/millrace/internal/note"
)

// With --retries 0, a user's program is not started twice on the same batch. Every way to
// another attempt leads through makeReady, which passes such a batch to abandon instead.

// runsOnce reports whether the stage runs a user's program or function, and has no retries.
// A stream is exempt: it replays its input from the last checkpoint by design.
func (k *work) runsOnce() bool {
	return k.job.Settings.MaxAttempts == 1 && k.runsUsersCode() && k.role != roleStream
}

// runsUsersCode reports whether the stage's batches run a program or a function.
func (k *work) runsUsersCode() bool {
	return k.runsSteps() && plan.RunsUsersCode(k.plan)
}

// runsOnce reports whether the task may be started only once.
func (t *task) runsOnce() bool { return t.kind == plan.KindProcess && t.work.runsOnce() }

// usedUp reports whether the task has had its only attempt, or its last call.
func (t *task) usedUp() bool { return t.ran && t.kind == plan.KindProcess }

// interrupt records that a batch's only attempt was stopped from outside.
func (l *Ledger) interrupt(x *lease, reason string) {
	t := x.task
	t.ran, t.lastErr = true, attemptError{class: plan.ClassExpired, reason: reason, worker: x.worker.Worker, attempt: t.tries}
	l.logFailure(t, &facts.RangeFailed{Class: plan.ClassExpired, Spends: true})
	l.makeReady(t)
}

// abandon decides about a batch that has had its only attempt. After an interruption the job
// fails only when its other batches are finished, so that those are not interrupted too.
func (l *Ledger) abandon(t *task) {
	j, interrupted := t.work.job, t.lastErr.class == plan.ClassExpired
	switch {
	case t.lastCall:
		l.giveUpCall(t)
	case interrupted && j.leases > 0:
		l.delay(t, time.Second)
	case interrupted:
		l.failJobBy(t, strings.TrimSuffix("a batch was interrupted, and --retries 0 forbids a second attempt: "+t.lastErr.reason, ": "))
	case !j.allowsBad() || !failures[t.lastErr.class].spends:
		l.failJobAs(t, note.BatchFailed.New("reason", spentReason(t)))
	case t.divisible():
		l.changeKind(t, plan.KindHalve)
	default:
		l.giveUp(t)
	}
}
