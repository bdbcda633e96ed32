package ledger

import (
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

// With --retries 0, a user's program is not started twice on the same batch. Every way to
// another attempt leads through makeReady, which passes such a batch to abandon instead.

// runsOnce says whether the stage runs a user's program or function, and has no retries.
// A stream is exempt: it replays its input from the last checkpoint by design.
func (k *work) runsOnce() bool {
	usersCode := func(name string) bool {
		return strings.HasPrefix(name, program) || strings.HasPrefix(name, "function:")
	}
	return k.job.Settings.MaxAttempts == 1 && k.kind == plan.KindProcess && !k.isSerial() && slices.ContainsFunc(k.plan.Requires, usersCode)
}

// runsOnce says whether the task may be started only once.
func (t *task) runsOnce() bool { return t.kind == plan.KindProcess && t.work.runsOnce() }

// usedUp says whether the task has had its only attempt.
func (t *task) usedUp() bool { return t.ran && t.kind == plan.KindProcess }

// interrupt records that the only attempt of a batch was stopped through no fault of its own.
func (l *Ledger) interrupt(x *lease, reason string) {
	t := x.task
	t.ran, t.said = true, complaint{class: plan.ClassExpired, reason: reason, worker: x.worker.Worker, attempt: t.tries}
	l.note(t, &state.RangeFailed{Range: t.rangeOf(), Class: plan.ClassExpired, Spends: true})
	l.makeReady(t)
}

// abandon decides about a batch that has had its only attempt. After an interruption the job
// fails only when its other batches are finished, so that those are not interrupted too.
func (l *Ledger) abandon(t *task) {
	j, interrupted := t.work.job, t.said.class == plan.ClassExpired
	switch {
	case interrupted && j.leases > 0:
		l.waitFor(t, time.Second)
	case interrupted:
		l.lastFailure(t, strings.TrimSuffix("a batch was interrupted, and --retries 0 forbids a second attempt: "+t.said.reason, ": "))
	case !j.allowsBad() || !failures[t.said.class].spends:
		l.lastFailure(t, spentReason(t))
	case t.parts():
		l.become(t, plan.KindHalve)
	default:
		l.convict(t)
	}
}
