package ledger

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// In a stage that calls the user's code for each record, a record may be slow and costly to repeat. A batch may
// therefore stop early, when its time is up or a call has failed. The stop divides the batch's range into three parts:
//
//   - The positions before the stop count as done.
//   - The failed record, if there is one, becomes a batch of its own, which is retried or treated as a bad record.
//   - The remaining positions become free again.

// handleEarlyStop handles a successful attempt that ended early. The lease is nil if it has already ended.
func (l *Ledger) handleEarlyStop(lease *lease, worker *workers.Worker, outcome *workpb.Outcome) {
	stage := l.stageForRange(model.RangeFromProto(outcome.Range))
	stop := outcome.EarlyStop
	failedFrom, failedTo := model.Position(stop.Position), model.Position(stop.FailedTo)

	// Accept the positions before the stop, if there are any, and end the lease.
	var failed *batch
	callRetries := outcome.CallRetries
	switch {
	case stop.Position > outcome.Range.From:
		done := model.ShallowCopy(outcome)
		done.Range = reportedRange(outcome).Proto()
		l.handleSuccessfulOutcome(lease, worker, done)
		callRetries = 0 // already counted with the finished positions
	case lease == nil: // there is nothing to accept or to end
	case lease.hasSpeculativeAttempts:
		l.endLease(lease, endReturned, "")
	default:
		l.endLease(lease, endReported, "")
		stage.bottleneckMetrics.RecordOutcomeTimes(outcome)
		stage.job.unloggedSlotTime.Retried += lease.slotTime(outcome.Elapsed.AsDuration())
		if batch := lease.batch; batch.to == failedTo {
			failed = batch
		} else {
			l.cancelRange(stage, batch.from, batch.to, "the batch has stopped")
		}
	}
	l.needsOfferToAllWorkers = true

	// Create a batch for the failed record, unless it already has one or is done. Recording the outcome may also have
	// ended the stage, through a LIMIT or too many bad records.
	stageIsOpen := l.liveJobs[stage.job.ID] == stage.job && stage.job.openStageAt(stage.index) == stage
	if stageIsOpen && stop.Failure != nil && stage.isRangeFree(failedFrom, failedTo) {
		failed = l.addBatch(stage, failedFrom, failedTo)
		failed.leasesGranted = max(failed.leasesGranted, 1)
	}

	if failed != nil {
		l.fleet.RecordFailure(worker)
		stage.job.history.RecordFailedCall(failed.inputRange(), worker.ID, stop)
		attemptErr := attemptError{
			AttemptError: state.AttemptError{
				Class: model.ClassRetryable, Detail: stop.Failure, Worker: worker.ID, Attempt: failed.leasesGranted,
			},
			fence:       model.FenceFromProto(outcome.Fence),
			callRetries: callRetries,
		}
		if failed.canMakePostponedRetry(stop.PostponedRetry) {
			l.recordFailureBlame(failed, worker, attemptErr.AttemptError)
			l.postponeRetry(failed, attemptErr, stop.PostponedRetry)
		} else {
			l.handleFinalCallFailure(failed, worker, attemptErr)
		}
	}
	l.requeueJob(stage.job)
}

// refuseEarlyStop fails an attempt that ended its batch early without permission. Only a faulty worker does that.
func (l *Ledger) refuseEarlyStop(lease *lease, worker *workers.Worker, o *workpb.Outcome) {
	const reason = "the worker has ended a batch early, which its stage doesn't allow"
	fence := model.FenceFromProto(o.Fence)
	l.emitWhenDurable(AcknowledgeOutcome{Worker: worker.ID, Session: worker.Session, Fence: fence, RefusalReason: reason})
	if lease != nil {
		l.handleFailedOutcome(lease, &workpb.Outcome{
			Class:   model.ClassRetryable,
			Failure: &pb.Failure{Message: reason, ExitStatus: -1},
			Elapsed: o.Elapsed,
		})
	}
}

// reportedRange returns the range that an outcome is about: the positions that have results, or the failed
// positions if there are no results. If the batch stopped early, the range omits the unprocessed rest. Another
// batch may have finished that rest by the time a new leader gets the outcome.
func reportedRange(o *workpb.Outcome) model.Range {
	r := model.RangeFromProto(o.Range)
	switch {
	case o.EarlyStop == nil: // the batch has run to its end
	case o.EarlyStop.Position > int64(r.From):
		r.To = model.Position(o.EarlyStop.Position)
	default:
		r.To = model.Position(o.EarlyStop.FailedTo)
	}
	return r
}

// isRangeFree reports whether all positions of a range are free.
func (s *stage) isRangeFree(from, to model.Position) bool {
	i := s.freePositions.FirstEndingAfter(from)
	return i < len(s.freePositions.List) && s.freePositions.List[i].From <= from && to <= s.freePositions.List[i].To
}

// handleFinalCallFailure handles an item whose call or invocation has failed and has no retry left. The item is
// probably bad, but the host may be the cause, so the item may get an extra attempt. The breaker ignores these
// failures.
func (l *Ledger) handleFinalCallFailure(batch *batch, worker *workers.Worker, attemptErr attemptError) {
	batch.recordRetriedCalls()
	l.recordFailureBlame(batch, worker, attemptErr.asRetryable().AttemptError)
	l.trackFullDisk(batch, attemptErr.AttemptError)
	l.counters.countFailedAttempt(attemptErr.Class)

	if l.canRetryOnOtherHost(batch, worker) {
		l.retryOnOtherHost(batch, worker, attemptErr, true /* isItem */)
		return
	}

	attemptErr.Detail = l.annotateFailedInvocation(batch, attemptErr.AttemptError)
	l.logFailedAttempt(batch, attemptErr, &facts.RangeFailed{UsesAttempt: true, ItemRetriesExhausted: true})
	l.applyFailureVerdict(batch, l.summarizeFailedBatch(batch).DecideAfterFinalCallFailure())
}

// recordRetriedCalls records that the user's code has seen an item that has used up its retries, if it had any.
func (b *batch) recordRetriedCalls() {
	if b.stage.userCallTraits().GetRetries() > 0 {
		b.stage.positionsSeenByUserCode.Add(b.from, b.to)
	}
}
