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

// note adds a failure, and returns how many there are.
func (b *breaker) note(from, to plan.Position, mark string) int {
	if mark != b.mark {
		*b = breaker{mark: mark}
	}
	i := b.failed.After(from)
	j := i
	for j < len(b.failed.List) && b.failed.List[j].From < to {
		j++
	}
	b.failed.Remove(i, j)
	b.failed.Put(from, to, struct{}{})
	return len(b.failed.List)
}

// trips says whether a failure is one of many alike, so that nothing is to be learnt from
// it about its batch. A job of which nothing has ever succeeded ends soon by that. What was
// set aside and is tried again may well fail alike.
func (l *Ledger) trips(t *task, mark string) bool {
	k := t.work
	b := &k.breaker
	never := k.durable.Batches == k.job.EarlierBatches // in this run of the job
	redoing := k.job.Before != nil || never && k.job.EarlierBatches > 0 && k.job.allowsBad()
	if k.hides() && t.parts() {
		return false
	}
	b.origin = 0
	// The data is to blame, if anything has succeeded, of what failed before others did.
	data := t.inherited > 0 || failures[t.said.class].certain || k.doneAt() > t.since
	if !t.ofSource() || redoing || b.over || b.until == 0 && (data && !never || b.note(t.from, t.to, mark) < max(l.cfg.Alike, k.job.leases)) {
		return false
	}
	switch {
	case b.until == 0:
		b.wait, b.said = l.cfg.BackoffMin, t.said.reason
	case l.now < b.until:
		return true // it had begun before
	case b.tried >= fewTrials && never:
		l.lastFailure(t, "no batch succeeded, and all failed with the same error")
		return true
	case b.wait >= l.cfg.BreakerMax && k.free.Size == 0: // the last ones may be bad
		b.over, b.until = true, 0
		return false
	default:
		b.tried++
		b.wait = min(2*b.wait, l.cfg.BreakerMax)
	}
	b.until = l.now.Add(b.wait)
	l.at(b.until, jobDue{k.job.ID})
	return true
}

// fewTrials is how often a stage is tried of which nothing has ever succeeded.
const fewTrials = 1

// hides says whether a batch that fails tells nothing while it can be cut: nothing has ever
// succeeded, and one bad record in each, which is allowed, would be enough for that.
func (k *work) hides() bool {
	return k.durable.Batches == 0 && k.job.allowsBad()
}

// broken returns the stage of a job that is held back now, nil if there is none. While one
// batch is being tried the others wait, but not for long: it may be one that hangs.
func (l *Ledger) broken(j *job) *work {
	k := j.work
	if k.breaker.until > 0 && (l.now < k.breaker.until || j.leases > len(k.over) && l.now < k.breaker.began.Add(l.cfg.Stuck)) {
		return k
	}
	return nil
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
