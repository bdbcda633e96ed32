package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A batch has no record of its failures other than the state.RangeFailure of its range, so the ledger can change that
// record only by logging a fact. This file reads the record, and logs those facts.
//
// Two kinds of failure are not logged. A full disk may be the log's own disk; see batch.diskFullErr. And a merge covers
// ranges that are already done, whose outputs still exist if it fails, so its record lives in batch.mergeFailure.

// noFailure is the record of every batch that has not failed.
var noFailure state.RangeFailure

// failure returns the record of the batch's failures, which is never nil. The caller must not change the record, or keep
// it while a fact is logged.
func (b *batch) failure() *state.RangeFailure {
	if b.mergeFailure != nil {
		return b.mergeFailure
	}
	// A record of the same range would belong to another batch: a speculative attempt, or the executor's driver.
	if b.phase == batchDropped || b.kind == model.KindExecute {
		return &noFailure
	}
	if b.from == b.to { // a stand-in, which only asks where a stage's batches could run
		return &noFailure
	}
	if span := b.stage.durable.FailedRanges.FindExact(b.from, b.to); span != nil {
		return &span.Value
	}
	return &noFailure
}

// hasFailed reports whether the batch has failed, crashed or been lost before.
func (b *batch) hasFailed() bool { return b.failure() != &noFailure }

// needsCrashIsolation reports whether the batch may crash workers, and therefore runs alone.
func (b *batch) needsCrashIsolation() bool { return b.failure().NeedsCrashIsolation }

// attemptsUsed returns the attempts that count against the limit for the batch's current kind of work.
func (b *batch) attemptsUsed() uint32 {
	if model.IsBisectOrDeadLetterLease(b.kind) {
		return b.failure().SearchAttemptsUsed
	}
	return b.processingAttemptsUsed()
}

// processingAttemptsUsed returns how often the batch's own work has failed. For an item that has used up its retries,
// that includes the calls that were retried, and the failure that earned the item its extra attempt.
func (b *batch) processingAttemptsUsed() uint32 {
	failure := b.failure()
	attempts := failure.AttemptsUsed
	if failure.ExtraAttemptState == 0 {
		return attempts
	}
	if failure.HostToAvoid != "" {
		attempts++
	}
	return attempts + b.stage.userCallTraits().GetRetries()
}

// logFailedAttempt adds a failed attempt to the batch's record. The caller sets those fields of the fact that say what
// the failure costs the batch.
func (l *Ledger) logFailedAttempt(batch *batch, attemptErr attemptError, fact *facts.RangeFailed) {
	fact.Range = batch.inputRange().Proto()
	fact.Kind = batch.kind
	fact.At = int64(l.now)
	fact.Fence = attemptErr.fence.Proto()
	fact.Class = attemptErr.Class
	fact.Detail = attemptErr.Detail
	fact.Reason = attemptErr.Reason
	fact.Worker = string(attemptErr.Worker)
	fact.Attempt = attemptErr.Attempt
	fact.CallRetries = attemptErr.callRetries

	if batch.stage.role == roleMerge {
		batch.ensureMergeFailure().RecordAttempt(fact, batch.stage.durable)
		return
	}
	l.logFact(fact)
}

// logCrash adds the crash of a lease's worker to the record of the lease's batch. Even for a merge, a fact is logged,
// because the crash may count against the job.
func (l *Ledger) logCrash(lease *lease) {
	batch := lease.batch
	l.logFact(&facts.RangeCrashed{Kind: batch.kind, Range: batch.inputRange().Proto(), WasIsolated: lease.hasWorkerToItself})
	if batch.stage.role == roleMerge {
		batch.ensureMergeFailure().RecordCrash(false /* isStreamDriver */)
	}
}

// amendFailure adds a conclusion to the batch's record.
func (l *Ledger) amendFailure(batch *batch, fact *facts.FailureAmended) {
	if batch.stage.role == roleMerge {
		batch.ensureMergeFailure().Amend(fact)
		return
	}
	fact.Range = batch.inputRange().Proto()
	l.logFact(fact)
}

func (b *batch) ensureMergeFailure() *state.RangeFailure {
	if b.mergeFailure == nil {
		b.mergeFailure = &state.RangeFailure{}
	}
	return b.mergeFailure
}
