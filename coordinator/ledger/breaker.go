package ledger

import (
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/note"
	"github.com/millrace/millrace/internal/protocol"
)

// breaker pauses a stage whose batches all fail with the same error, as when a service is down. It
// then allows one trial batch at a time, at growing intervals, until one succeeds (a circuit
// breaker: M. Nygard, Release It!).
type breaker struct {
	fingerprint string              // the error that the failures have in common
	reason      string              // the message of the failure that opened the breaker
	failed      cut.Spans[struct{}] // ranges with that error since the last success
	tried       int                 // failed trials
	wait        time.Duration
	until       plan.Time // the time of the next trial; 0 while the breaker is closed
	began       plan.Time // when the last trial started
	ancestor    uint32    // the last trial's original batch; 0 once its failure is counted
	disabled    bool      // the longest wait has passed, and failures are handled as usual
}

// add counts a failed range. A different error starts a new count.
func (b *breaker) add(from, to plan.Position, fingerprint string) {
	if fingerprint != b.fingerprint {
		*b = breaker{fingerprint: fingerprint}
	}
	b.failed.RemoveOverlapping(from, to)
	b.failed.Put(from, to, struct{}{})
}

// noSuccess reports whether no batch of the stage has succeeded since the job's start or its last retry.
func (k *work) noSuccess() bool { return k.durable.Batches == k.durable.EarlierBatches }

// countsForBreaker reports whether a failure of the task can indicate an outage. Dead letters
// that are retried are expected to fail with the same error.
func (t *task) countsForBreaker() bool {
	switch k := t.work; {
	case !t.ofRecords() || k.retriesLetters() || k.breaker.disabled:
		return false
	case k.mayAllBeBad():
		return !t.divisible()
	}
	return !t.usedUp()
}

// retriesLetters reports whether the stage may be running only former dead letters. This is true during the retry
// of a done job. It is also true during the retry of a failed job, until a batch succeeds.
func (k *work) retriesLetters() bool {
	retriedWithoutSuccess := k.durable.EarlierBatches > 0 && k.noSuccess()
	return k.job.Before != nil || retriedWithoutSuccess && k.job.allowsBad()
}

// suggestsBadData reports whether a batch's own data is the likely cause of its failure. The stage must have
// successful batches. In addition, the failure must be permanent, or the batch must be a part of a failed batch,
// or other batches must have succeeded while it failed.
func (t *task) suggestsBadData() bool {
	if t.work.noSuccess() {
		return false
	}
	return failures[t.lastErr.class].certain || t.inherited > 0 || t.work.doneAt() > t.firstFailure
}

// updateBreaker counts a failure. It opens the breaker after many equal errors, and doubles the
// wait after a failed trial. A job without any success fails instead of waiting.
func (l *Ledger) updateBreaker(t *task, failure *pb.Failure) {
	k, b := t.work, &t.work.breaker
	b.ancestor = 0
	if b.until == 0 {
		if t.suggestsBadData() {
			return
		}
		b.add(t.from, t.to, protocol.Fingerprint(failure))
	}
	switch {
	case b.until == 0 && len(b.failed.List) < max(l.cfg.Alike, k.leases):
		return
	case b.until == 0:
		b.wait, b.reason = l.cfg.BackoffMin, t.lastErr.reason
	case l.now < b.until: // the attempt started before the breaker opened
		return
	case b.tried >= trialsWithoutSuccess && k.noSuccess() && !k.doubt.isOpen():
		l.failJobAs(t, note.NoBatchSucceeded.New("detail", ", and all failed with the same error"))
		return
	case b.wait >= l.cfg.BreakerMax && k.free.Size == 0: // the last batches may have bad data
		b.disabled, b.until = true, 0
		return
	default:
		b.tried++
		b.wait = min(2*b.wait, l.cfg.BreakerMax)
	}
	b.until = l.now.Add(b.wait)
	l.scheduleJob(k.job, b.until, l.jobDue)
}

// trialsWithoutSuccess is how many failed trials are tolerated in a stage in which no batch has succeeded.
const trialsWithoutSuccess = 1

// mayAllBeBad reports whether one bad record per batch would explain all failures so far: no batch
// has succeeded, and the job allows bad records.
func (k *work) mayAllBeBad() bool {
	return k.durable.Batches == 0 && k.job.allowsBad()
}

// breakerBlocks reports whether the breaker blocks a stage now. The other batches wait during a
// trial, but only for a limited time, because the trial may hang.
func (l *Ledger) breakerBlocks(k *work) bool {
	b := &k.breaker
	if b.until == 0 {
		return false
	}
	trialRuns := k.leases > len(k.duplicates) && l.now < b.began.Add(l.cfg.Stuck)
	return l.now < b.until || trialRuns
}

// trial returns the batch that best tests whether an outage is over: a new batch, or else the batch with the
// fewest failures. If mayAllBeBad is true, the parts of the last trial come first.
func (l *Ledger) trial(k *work, w *workers.Worker) (found *task) {
	fits := func(t *task) bool { return l.leasable(t) && l.fit(t, w).Kind == why.Nothing }
	for _, t := range k.ready {
		if k.mayAllBeBad() && t.ancestor() == k.breaker.ancestor && fits(t) {
			return t
		}
	}
	if t, _ := l.chooseNew(k, w); t != nil {
		return t
	}
	for _, t := range k.ready {
		if (found == nil || t.spent <= found.spent) && fits(t) {
			found = t
		}
	}
	return found
}
