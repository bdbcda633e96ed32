package ledger

import (
	"cmp"
	"math"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// In a stage that calls the user's code for each record, a record may be slow and costly to repeat. So a batch may
// stop early, when its time is up or a call has failed. The positions before the stop then count as done. The
// failed record becomes a batch of its own, and the remaining positions become free again.

// calls returns the plan's description of how the stage calls the user's code, or nil if the stage makes no such
// calls.
func (s *stage) calls() *workpb.Calls {
	if !s.runsSteps() {
		return nil
	}
	return s.plan.Calls
}

// sizedByCalls reports whether the stage's batches are sized by the measured duration of its calls
// (stage.callPace).
func (s *stage) sizedByCalls() bool {
	c := s.plan.GetCut()
	bySpeed := c.GetRule().IsLate() && !c.GetWholeFiles()
	return bySpeed && s.calls() != nil && s.hasRecords()
}

// urgency returns how urgently the stage's results are wanted.
func (s *stage) urgency() batching.ResultUrgency {
	switch {
	case !s.job.DeliversUnordered(s.job.LastPipelineStage(s.index)):
		return batching.UrgencyNone
	case slices.ContainsFunc(s.plan.Steps, func(s *workpb.Step) bool { return s.GetCommand().GetEach() }):
		return batching.UrgencyBatchPerCall
	}
	return batching.UrgencyShortBatches
}

// sparesInvocations returns the value of batching.CallSizer.SparesInvocations. It is false if the stage also has a query or a function,
// whose start each batch would repeat.
func (s *stage) sparesInvocations() bool {
	steps := s.plan.GetSteps()
	isInvocation := func(s *workpb.Step) bool { return s.GetCommand().GetEach() }
	isCostly := func(s *workpb.Step) bool { return s.GetSql() != nil || s.GetPython() != nil || s.GetFunction() != nil }
	writesFiles := s.plan.GetOutput() == workpb.OutputKind_OUTPUT_KIND_FILES
	return slices.ContainsFunc(steps, isInvocation) && !slices.ContainsFunc(steps, isCostly) && !writesFiles
}

// mayStop reports whether the stage's batches may end early.
func (s *stage) mayStop() bool {
	return s.calls().GetMayStop() && s.hasRecords() && !model.HasIndivisibleBatches(s.plan)
}

// callFor returns how long a batch may keep starting new calls, or 0 for no limit. The duration is chosen so that
// the batch ends well before its time limit.
func (l *Ledger) callFor(batch *batch, worker *workers.Worker) time.Duration {
	stage := batch.stage
	if batch.kind != model.KindProcess || !stage.sizedByCalls() || !stage.mayStop() {
		return 0
	}
	callFor := stage.callPace.CallStartWindow(stage.layout, batch.from, batch.to, &l.cfg.Sizes, stage.costs.on(worker))
	return min(callFor, cmp.Or(l.timeout(batch)/4, math.MaxInt64))
}

// workTime returns the duration of an attempt, minus the time needed to start its process.
func workTime(o *workpb.Outcome) time.Duration {
	return o.Elapsed.AsDuration() - o.Loading.AsDuration()
}

// callsForLimit returns the maximum batch size for a stage that ends when it reaches a LIMIT. It estimates how
// many more positions will produce the missing results, and divides them among the slots.
func (s *stage) callsForLimit(slots int) model.Position {
	made := s.durable.Counters.GetRecordsOut()
	// If there are no results yet, assume that as many positions are needed again as are already done.
	needed := float64(s.durable.DoneRanges.PositionCount)
	if made > 0 {
		needed *= float64(max(s.plan.GetPrefixLimit()-made, 1)) / float64(made)
	}
	return model.Position(max(min(needed/float64(2*slots), float64(s.durable.PositionCount)), 1))
}

// enoughAt returns the last position that may have to be processed to satisfy a LIMIT. Once the finished batches
// have enough results, only the gaps between these batches still have to be processed. The result is also never
// past a bad record that would fail the job.
func (s *stage) enoughAt() model.Position {
	durable := s.durable
	last := s.durable.PositionCount
	if s.calls() == nil || !s.limited() {
		return last
	}
	if batch := s.firstBad; batch != nil && batch.phase != batchDropped {
		last = batch.from
	}
	// Usually the limit is not reached yet, so skip the search.
	if durable.Counters.GetRecordsOut() < s.plan.GetPrefixLimit() {
		return last
	}
	made := durable.DonePrefixRecords
	for _, x := range durable.DoneRanges.List[durable.DoneRanges.FirstEndingAfter(durable.DonePrefixEnd):] {
		made += x.Value.GetRecords()
		if made >= s.plan.GetPrefixLimit() {
			return min(last, x.From)
		}
	}
	return last
}

// reportedRange returns the range that an outcome is about: the positions that have results, or the failed
// positions if there are no results. If the batch stopped early, the range omits the unprocessed rest. Another
// batch may have finished that rest by the time a new leader gets the outcome.
func reportedRange(o *workpb.Outcome) model.Range {
	r := model.RangeFromProto(o.Range)
	switch {
	case o.Stop == nil:
	case o.Stop.At > int64(r.From):
		r.To = model.Position(o.Stop.At)
	default:
		r.To = model.Position(o.Stop.FailedTo)
	}
	return r
}

// refuseStop fails an attempt that ended its batch early without permission. Only a faulty worker does that.
func (l *Ledger) refuseStop(lease *lease, worker *workers.Worker, o *workpb.Outcome) {
	const reason = "the worker has ended a batch early, which its stage doesn't allow"
	l.deferOrder(Acknowledge{worker.ID, worker.Session, model.FenceFromProto(o.Fence), reason})
	if lease != nil {
		l.batchFailed(lease, &workpb.Outcome{
			Class:   model.ClassRetryable,
			Failure: &pb.Failure{Message: reason, ExitStatus: -1},
			Elapsed: o.Elapsed,
		})
	}
}

// batchStopped handles a successful attempt that ended early. The argument lease is the attempt's lease, or nil if the
// lease has ended.
func (l *Ledger) batchStopped(lease *lease, worker *workers.Worker, o *workpb.Outcome) {
	stage := l.stageOf(model.RangeFromProto(o.Range))
	from := model.Position(o.Stop.At)
	to := model.Position(o.Stop.FailedTo)
	var failed *batch
	callRetries := o.CallRetries
	switch {
	case o.Stop.At > o.Range.From:
		done := model.ShallowCopy(o)
		done.Range = reportedRange(o).Proto()
		l.batchDone(lease, worker, done)
		callRetries = 0
	case lease == nil:
	case lease.duplicate:
		l.end(lease, returned, "")
	default:
		l.end(lease, reported, "")
		stage.meter.RecordOutcomeTimes(o)
		stage.job.time.Retried += lease.slotTime(o.Elapsed.AsDuration())
		if batch := lease.batch; batch.to == to {
			failed = batch
		} else {
			l.cancelRange(stage, batch.from, batch.to, "the batch has stopped")
		}
	}
	l.newWork = true
	// Recording the outcome may have ended the stage, through a LIMIT or too many bad records.
	stageRuns := l.jobs[stage.job.ID] == stage.job && stage.job.stageAt(stage.index) == stage
	// Create a batch for the failed record only if it is free. Otherwise it already has a batch, or is done.
	if stageRuns && o.Stop.Failure != nil && stage.isFree(from, to) {
		failed = l.addBatch(stage, from, to)
		failed.tries = max(failed.tries, 1)
	}
	if failed != nil {
		l.fleet.RecordFailure(worker)
		stage.job.history.RecordFailedCall(failed.rangeOf(), worker.ID, o.Stop)
		e := attemptError{
			class: model.ClassRetryable, failure: o.Stop.Failure, reason: reasonOf(o.Stop.Failure),
			fence: model.FenceFromProto(o.Fence), worker: worker.ID, attempt: failed.tries, callRetries: callRetries,
		}
		if p := o.Stop.Postponed; failed.hasRetry(p) {
			l.blameFailure(failed, worker, e)
			l.postpone(failed, e, p)
		} else {
			l.callFailed(failed, worker, e)
		}
	}
	l.requeue(stage.job)
}

// isFree reports whether all positions of a range are free.
func (s *stage) isFree(from, to model.Position) bool {
	i := s.free.FirstEndingAfter(from)
	return i < len(s.free.List) && s.free.List[i].From <= from && to <= s.free.List[i].To
}

// callFailed handles an item whose call or invocation has failed and has no retry left. The item is probably bad, but the host
// may be the cause, so the item may get an extra attempt. The breaker ignores these failures.
func (l *Ledger) callFailed(batch *batch, worker *workers.Worker, e attemptError) {
	batch.noteFailedCall()
	l.blameFailure(batch, worker, e.asRetryable())
	l.remember(batch, e)
	batch.lastErr = e
	l.totals.countFailure(e.class)
	if l.mayTryElsewhere(batch, worker) {
		batch.spent++ // so that the dead letter reports every attempt
		l.tryElsewhere(batch, worker, e)
		return
	}
	batch.ran = true
	l.logFailure(batch, &facts.RangeFailed{
		Fence:       e.fence.Proto(),
		Class:       e.class,
		Detail:      e.failure,
		UsesAttempt: true,
		Call:        true,
		CallRetries: e.callRetries,
	})
	l.carryOut(batch, l.caseOf(batch).DecideAfterLastCall())
}

// noteFailedCall adds a failed attempt to the batch's history. In that attempt, all calls for the batch's record
// have failed.
func (b *batch) noteFailedCall() {
	retries := b.stage.calls().GetRetries()
	if !b.lastCall {
		b.spent += retries
	}
	if retries > 0 {
		b.stage.called.Add(b.from, b.to)
	}
	b.indivisible = true
	b.lastCall = true
	b.firstRetry = 0
}

// noteBadCall stops the stage at a failed record that will fail the job, unless a LIMIT is reached before it.
func (b *batch) noteBadCall() {
	if stage := b.stage; !stage.job.allowsBad() && !b.isExcused() && b.from < stage.enoughAt() {
		stage.firstBad = b
	}
}

// hasSuccessfulCall reports whether the stage makes calls, and has finished a record without skipping it.
func (s *stage) hasSuccessfulCall() bool {
	return s.calls() != nil && s.durable.Counters.GetRecordsIn() > s.durable.Counters.GetRecordsSkipped()
}

// onlyFails reports whether the user's function seems to be broken, as opposed to some records being bad. This
// requires that no call of the stage has succeeded. In addition, failedBatch must be the stage's last batch, or many records
// must have failed.
func (s *stage) onlyFails(failedBatch *batch) bool {
	durable := s.durable
	failed := durable.DeadLetterCounters.GetRecordsIn()
	if durable.Counters.GetRecordsIn() > failed {
		return false
	}
	mayWork := func(x batching.Span[*batch]) bool {
		return x.Value != failedBatch && x.Value.kind != model.KindDeadLetter
	}
	hasMore := s.free.PositionCount > 0 || durable.InputStillGrowing
	return failed >= fewBad || !hasMore && !slices.ContainsFunc(s.batches.List, mayWork)
}

// noteCalled records that the user's code has seen a lease's records, although the lease's results are lost.
func (ls *lease) noteCalled() {
	if stage := ls.batch.stage; ls.kind == model.KindProcess && stage.runsUsersCode() && stage.role != roleStream {
		stage.called.Add(ls.batch.from, ls.batch.to)
	}
}

// withRepeats returns an outcome's counters, after raising RecordsRepeated by the records that were also given to
// earlier attempts. The number is an upper bound, because it is unknown how far those attempts got.
func (s *stage) withRepeats(o *workpb.Outcome) *pb.Counters {
	r := model.RangeFromProto(o.Range)
	before := s.called.PositionCount
	if o.Counters == nil || !s.called.Overlaps(r.From, r.To) {
		return o.Counters
	}
	s.called.Subtract(r.From, r.To)
	c := model.ShallowCopy(o.Counters)
	share := float64(before-s.called.PositionCount) / float64(r.To-r.From)
	c.RecordsRepeated = max(c.RecordsRepeated, int64(math.Round(share*float64(c.RecordsIn))))
	return c
}
