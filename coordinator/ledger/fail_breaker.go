package ledger

import (
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// breaker is a circuit breaker (M. Nygard, Release It!). It pauses a stage whose batches all fail with the same
// error, for example because a service is down. It then allows one trial batch at a time, at growing intervals,
// until a trial succeeds.
type breaker struct {
	fingerprint string                   // the error that the failures have in common
	reason      string                   // the message of the failure that opened the breaker
	failed      batching.Spans[struct{}] // the ranges that have failed with this error since the last success
	tried       int                      // the number of failed trials
	wait        time.Duration
	until       model.Time // the time of the next trial; 0 while the breaker is closed
	began       model.Time // when the last trial started
	// ancestor is the number of the original batch from which the last trial came. It is reset to 0 once the
	// trial's failure is counted.
	ancestor uint32
	// disabled is set once the longest wait has passed. Failures are then handled as if there were no breaker.
	disabled bool
}

// add counts a range that has failed. If its error differs from the earlier errors, the count starts over.
func (b *breaker) add(from, to model.Position, fingerprint string) {
	if fingerprint != b.fingerprint {
		*b = breaker{fingerprint: fingerprint}
	}
	b.failed.RemoveOverlapping(from, to)
	b.failed.Insert(from, to, struct{}{})
}

// noSuccess reports whether no batch of the stage has succeeded since the job's start or its last retry.
func (s *stage) noSuccess() bool { return s.durable.BatchCount == s.durable.BatchCountBeforeRetry }

// countsForBreaker reports whether a failure of the batch can indicate an outage. Failures of retried dead letters
// don't count, because these records are expected to fail again with the same error.
func (b *batch) countsForBreaker() bool {
	switch stage := b.stage; {
	case !b.ofRecords() || stage.retriesLetters() || stage.breaker.disabled:
		return false
	case stage.mayAllBeBad():
		return !b.divisible()
	}
	return !b.usedUp()
}

// retriesLetters reports whether the stage may be running only former dead letters. This is true during the retry
// of a done job. It is also true during the retry of a failed job, until a batch succeeds.
func (s *stage) retriesLetters() bool {
	retriedWithoutSuccess := s.durable.BatchCountBeforeRetry > 0 && s.noSuccess()
	return s.job.ProgressBeforeRetry != nil || retriedWithoutSuccess && s.job.allowsBad()
}

// suggestsBadData reports whether a batch has probably failed because of its own data. This requires that other
// batches of the stage have succeeded. It also requires one of the following: the failure is permanent, the batch
// was split from a failed batch, or other batches succeeded while this batch was failing.
func (b *batch) suggestsBadData() bool {
	if b.stage.noSuccess() {
		return false
	}
	return verdict.PolicyByClass[b.lastErr.class].IsDeterministic || b.inherited > 0 || b.stage.doneAt > b.firstFailure
}

// updateBreaker counts a failure. It opens the breaker after many identical errors, and doubles the wait after a
// failed trial. If no batch has ever succeeded, it fails the job instead of waiting further.
func (l *Ledger) updateBreaker(batch *batch, failure *pb.Failure) {
	stage := batch.stage
	b := &batch.stage.breaker
	b.ancestor = 0
	if b.until == 0 {
		if batch.suggestsBadData() {
			return
		}
		b.add(batch.from, batch.to, protocol.Fingerprint(failure))
	}
	switch {
	case b.until == 0 && len(b.failed.List) < max(l.cfg.Alike, stage.leases):
		return
	case b.until == 0:
		b.wait = l.cfg.BackoffMin
		b.reason = batch.lastErr.reason
	// Ignore this failure, because its attempt started before the breaker opened.
	case l.now < b.until:
		return
	case b.tried >= trialsWithoutSuccess && stage.noSuccess() && !l.awaitsOtherHost(batch):
		l.failJobAs(batch, note.NoBatchSucceeded.New("detail", ", and all failed with the same error"))
		return
	// Only failed batches remain, and they may simply have bad data, so stop waiting for an outage to end.
	case b.wait >= l.cfg.BreakerMax && stage.free.PositionCount == 0:
		b.disabled = true
		b.until = 0
		return
	default:
		b.tried++
		b.wait = min(2*b.wait, l.cfg.BreakerMax)
	}
	b.until = l.now.Add(b.wait)
	l.scheduleJob(stage.job, b.until, l.jobDue)
}

// trialsWithoutSuccess is how many failed trials are tolerated in a stage in which no batch has succeeded.
const trialsWithoutSuccess = 1

// mayAllBeBad reports whether the failures so far could come from a bad record in every batch, instead of from an
// outage. That is assumed if no batch has succeeded and the job allows bad records.
func (s *stage) mayAllBeBad() bool {
	return s.durable.BatchCount == 0 && s.job.allowsBad()
}

// breakerBlocks reports whether the breaker currently forbids new leases for a stage. While a trial batch runs,
// the other batches wait. They wait only for a limited time, because the trial may hang.
func (l *Ledger) breakerBlocks(stage *stage) bool {
	b := &stage.breaker
	if b.until == 0 {
		return false
	}
	trialRuns := stage.leases > len(stage.duplicates) && l.now < b.began.Add(l.cfg.Stuck)
	return l.now < b.until || trialRuns
}

// trial returns the batch that best tests whether an outage is over: a new batch, or else the batch with the
// fewest failures. If every batch may contain a bad record (see mayAllBeBad), it prefers the halves of the last
// trial batch.
func (l *Ledger) trial(stage *stage, worker *workers.Worker) (found *batch) {
	fits := func(batch *batch) bool { return l.leasable(batch) && l.fit(batch, worker).Kind == placement.OK }
	for _, batch := range stage.ready {
		if stage.mayAllBeBad() && batch.ancestor() == stage.breaker.ancestor && fits(batch) {
			return batch
		}
	}
	if batch, _ := l.chooseNew(stage, worker); batch != nil {
		return batch
	}
	for _, batch := range stage.ready {
		if (found == nil || batch.spent <= found.spent) && fits(batch) {
			found = batch
		}
	}
	return found
}
