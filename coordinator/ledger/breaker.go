package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// breaker holds a stage back of which everything fails alike: a service is down, say.
// Then one batch is tried at a time, ever more seldom, until one succeeds (a circuit
// breaker: M. Nygard, Release It!).
type breaker struct {
	mark   string              // what all say alike
	said   string              // by the last one
	failed cut.Spans[struct{}] // that have failed so, with nothing done since; none lies in another
	tried  int                 // how often one was tried since
	wait   time.Duration
	until  plan.Time // when the next one is; 0 while nothing is held back
	began  plan.Time // when the last one was leased
	origin uint32    // of which batch that was a part; 0 when it has told all that it can
	over   bool      // it has waited for long, and lets all pass
}

// add counts a failed range. A different error starts a new count.
func (b *breaker) add(from, to plan.Position, mark string) {
	if mark != b.mark {
		*b = breaker{mark: mark}
	}
	b.failed.RemoveOverlapping(from, to)
	b.failed.Put(from, to, struct{}{})
}

// noSuccess reports whether no batch has succeeded since the job's start or its last retry.
func (k *work) noSuccess() bool { return k.durable.Batches == k.job.EarlierBatches }

// countsForBreaker reports whether a failure of the task can indicate an outage. Dead letters
// that are retried are expected to fail with the same error.
func (t *task) countsForBreaker() bool {
	k, j := t.work, t.work.job
	retriesLetters := j.Before != nil || k.noSuccess() && j.EarlierBatches > 0 && j.allowsBad()
	switch {
	case !t.ofSource() || retriesLetters || k.breaker.over:
		return false
	case k.hides():
		return !t.parts()
	}
	return !t.usedUp()
}

// updateBreaker counts a failure. It opens the breaker after many equal errors, and doubles the
// wait after a failed trial. A job without any success fails instead of waiting.
func (l *Ledger) updateBreaker(t *task, mark string) {
	k, b := t.work, &t.work.breaker
	b.origin = 0
	if b.until == 0 {
		// The batch's data is the likely cause if other batches succeed meanwhile.
		if !k.noSuccess() && (t.inherited > 0 || failures[t.said.class].certain || k.doneAt() > t.since) {
			return
		}
		b.add(t.from, t.to, mark)
	}
	switch {
	case b.until == 0 && len(b.failed.List) < max(l.cfg.Alike, k.job.leases):
		return
	case b.until == 0:
		b.wait, b.said = l.cfg.BackoffMin, t.said.reason
	case l.now < b.until: // the attempt started before the breaker opened
		return
	case b.tried >= fewTrials && k.noSuccess():
		l.lastFailure(t, "no batch succeeded, and all failed with the same error")
		return
	case b.wait >= l.cfg.BreakerMax && k.free.Size == 0: // the last batches may have bad data
		b.over, b.until = true, 0
		return
	default:
		b.tried++
		b.wait = min(2*b.wait, l.cfg.BreakerMax)
	}
	b.until = l.now.Add(b.wait)
	l.at(b.until, jobDue{k.job.ID})
}

// fewTrials is how often a stage is tried of which nothing has ever succeeded.
const fewTrials = 1

// hides says whether a batch that fails tells nothing while it can be cut: nothing has ever
// succeeded, and one bad record in each, which is allowed, would be enough for that.
func (k *work) hides() bool {
	return k.durable.Batches == 0 && k.job.allowsBad()
}

// broken reports whether the breaker holds a stage back now. The other batches wait during a
// trial, but only for a limited time, because the trial may hang.
func (l *Ledger) broken(k *work) bool {
	b := &k.breaker
	return b.until > 0 && (l.now < b.until || k.job.leases > len(k.over) && l.now < b.began.Add(l.cfg.Stuck))
}

// trial returns the batch of a stage that is held back which says most of whether it can
// go on: one that nobody has tried, or that has failed least. Of one that hides what is bad
// the parts come next.
func (l *Ledger) trial(k *work, w *workers.Worker) (found *task) {
	for _, t := range k.ready {
		if k.hides() && t.origin() == k.breaker.origin && l.leasable(t) && l.fit(t, w).Kind == why.Nothing {
			return t
		}
	}
	if t, _ := l.chooseNew(k, w); t != nil {
		return t
	}
	for _, t := range k.ready {
		if l.leasable(t) && (found == nil || t.spent <= found.spent) && l.fit(t, w).Kind == why.Nothing {
			found = t
		}
	}
	return found
}
