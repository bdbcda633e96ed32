package ledger

import (
	"cmp"
	"math"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/factsv1"
	"github.com/millrace/millrace/internal/note"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// In a stage that calls the user's code for each record, a record may be slow and costly to repeat. So a batch may
// stop early, when its time is up or a call has failed. The positions before the stop then count as done. The
// failed record becomes a batch of its own, and the remaining positions become free again.

// calls returns the plan's description of how the stage calls the user's code, or nil if the stage makes no such
// calls.
func (k *stage) calls() *workpb.Calls {
	if !k.runsSteps() {
		return nil
	}
	return k.plan.Calls
}

// sizedByCalls reports whether the stage's batches are sized by the measured duration of its calls
// (stage.callPace).
func (k *stage) sizedByCalls() bool {
	c := k.plan.GetCut()
	bySpeed := c.GetRule().IsLate() && !c.GetWholeFiles()
	return bySpeed && k.calls() != nil && k.hasRecords()
}

// haste returns how urgently the stage's results are wanted.
func (k *stage) haste() cut.Haste {
	switch {
	case !k.job.Unordered(k.job.PipelineEnd(k.index)):
		return cut.NoHaste
	case slices.ContainsFunc(k.plan.Steps, func(s *workpb.Step) bool { return s.GetCommand().GetEach() }):
		return cut.EachCall
	}
	return cut.Soon
}

// sparesRuns returns the value of cut.CallPace.SparesRuns. It is false if the stage also has a query or a function,
// whose start each batch would repeat.
func (k *stage) sparesRuns() bool {
	steps := k.plan.GetSteps()
	isRun := func(s *workpb.Step) bool { return s.GetCommand().GetEach() }
	isCostly := func(s *workpb.Step) bool { return s.GetSql() != nil || s.GetPython() != nil || s.GetFunction() != nil }
	writesFiles := k.plan.GetOutput() == workpb.OutputKind_OUTPUT_KIND_FILES
	return slices.ContainsFunc(steps, isRun) && !slices.ContainsFunc(steps, isCostly) && !writesFiles
}

// mayStop reports whether the stage's batches may end early.
func (k *stage) mayStop() bool {
	return k.calls().GetMayStop() && k.hasRecords() && !plan.Whole(k.plan)
}

// callFor returns how long a batch may keep starting new calls, or 0 for no limit. The duration is chosen so that
// the batch ends well before its time limit.
func (l *Ledger) callFor(t *batch) time.Duration {
	k := t.stage
	if t.kind != plan.KindProcess || !k.sizedByCalls() || !k.mayStop() {
		return 0
	}
	return min(k.callPace.CallFor(k.layout, t.from, t.to, &l.cfg.Sizes), cmp.Or(l.timeout(t)/4, math.MaxInt64))
}

// learnCalls records the timing of a successful batch in k.callPace, which sizes later batches.
func (k *stage) learnCalls(x *lease, o *workpb.Outcome) {
	seeking := o.Seeking.AsDuration()
	// The wait for the link may overlap the seeking and the loading, so subtract them to avoid counting time
	// twice.
	onLink := max(linkTime(o.LinkWait)-seeking-o.Loading.AsDuration(), 0)
	k.callPace.Learn(cut.Timing{
		Positions: plan.Position(o.Range.To - o.Range.From), Records: o.Counters.GetRecordsIn(),
		Calling: workTime(o) - seeking - onLink, Seeking: seeking,
		HandedBack: o.Stop != nil && o.Stop.Failure == nil || o.ReleasedFrom > 0, CallFor: x.callFor,
		Outdated: x.granted < k.releasedAt,
	})
}

// workTime returns the duration of an attempt, minus the time needed to start its process.
func workTime(o *workpb.Outcome) time.Duration {
	return o.Elapsed.AsDuration() - o.Loading.AsDuration()
}

// callsForLimit returns the maximum batch size for a stage that ends when it reaches a LIMIT. It estimates how
// many more positions will produce the missing results, and divides them among the slots.
func (k *stage) callsForLimit(slots int) plan.Position {
	made := k.durable.Sum.GetRecordsOut()
	// If there are no results yet, assume that as many positions are needed again as are already done.
	needed := float64(k.durable.Done.Size)
	if made > 0 {
		needed *= float64(max(k.plan.GetPrefixLimit()-made, 1)) / float64(made)
	}
	return plan.Position(max(min(needed/float64(2*slots), float64(k.durable.Width)), 1))
}

// enoughAt returns the last position that may have to be processed to satisfy a LIMIT. Once the finished batches
// have enough results, only the gaps between these batches still have to be processed. The result is also never
// past a bad record that would fail the job.
func (k *stage) enoughAt() plan.Position {
	g, last := k.durable, k.durable.Width
	if k.calls() == nil || !k.limited() {
		return last
	}
	if t := k.firstBad; t != nil && t.phase != batchDropped {
		last = t.from
	}
	// Usually the limit is not reached yet, so skip the search.
	if g.Sum.GetRecordsOut() < k.plan.GetPrefixLimit() {
		return last
	}
	made := g.Records
	for _, x := range g.Done.List[g.Done.After(g.Front):] {
		if made += x.Value.GetRecords(); made >= k.plan.GetPrefixLimit() {
			return min(last, x.From)
		}
	}
	return last
}

// reportedRange returns the range that an outcome is about: the positions that have results, or the failed
// positions if there are no results. If the batch stopped early, the range omits the unprocessed rest. Another
// batch may have finished that rest by the time a new leader gets the outcome.
func reportedRange(o *workpb.Outcome) plan.Range {
	r := plan.RangeOf(o.Range)
	switch {
	case o.Stop == nil:
	case o.Stop.At > int64(r.From):
		r.To = plan.Position(o.Stop.At)
	default:
		r.To = plan.Position(o.Stop.FailedTo)
	}
	return r
}

// refuseStop fails an attempt that ended its batch early without permission. Only a faulty worker does that.
func (l *Ledger) refuseStop(x *lease, w *workers.Worker, o *workpb.Outcome) {
	const reason = "the worker has ended a batch early, which its stage doesn't allow"
	l.promise(Acknowledge{w.Worker, w.Session, plan.FenceOf(o.Fence), reason})
	if x != nil {
		l.batchFailed(x, &workpb.Outcome{Class: plan.ClassRetryable, Failure: &pb.Failure{Message: reason, ExitStatus: -1}, Elapsed: o.Elapsed})
	}
}

// batchStopped handles a successful attempt that ended early. The argument x is the attempt's lease, or nil if the
// lease has ended.
func (l *Ledger) batchStopped(x *lease, w *workers.Worker, o *workpb.Outcome) {
	k := l.stageOf(plan.RangeOf(o.Range))
	from, to := plan.Position(o.Stop.At), plan.Position(o.Stop.FailedTo)
	var failed *batch
	callRetries := o.CallRetries
	switch {
	case o.Stop.At > o.Range.From:
		done := plan.Copy(o)
		done.Range = reportedRange(o).Proto()
		l.batchDone(x, w, done)
		callRetries = 0
	case x == nil:
	case x.duplicate:
		l.end(x, returned, "")
	default:
		l.end(x, reported, "")
		k.meter.Reported(o)
		k.job.time.Retried += x.slotTime(o.Elapsed.AsDuration())
		if t := x.batch; t.to == to {
			failed = t
		} else {
			l.cancelRange(k, t.from, t.to, "the batch has stopped")
		}
	}
	l.newWork = true
	// Recording the outcome may have ended the stage, through a LIMIT or too many bad records.
	stageRuns := l.jobs[k.job.ID] == k.job && k.job.stageAt(k.index) == k
	// Create a batch for the failed record only if it is free. Otherwise it already has a batch, or is done.
	if stageRuns && o.Stop.Failure != nil && k.isFree(from, to) {
		failed = l.addBatch(k, from, to)
		failed.tries = max(failed.tries, 1)
	}
	if failed != nil {
		k.job.chronicle.CallFailed(failed.rangeOf(), w.Worker, o.Stop)
		e := attemptError{
			class: plan.ClassRetryable, failure: o.Stop.Failure, reason: reasonOf(o.Stop.Failure),
			fence: plan.FenceOf(o.Fence), worker: w.Worker, attempt: failed.tries, callRetries: callRetries,
		}
		if p := o.Stop.Postponed; failed.hasRetry(p) {
			l.doubtHost(failed, w, e.class)
			l.postpone(failed, e, p)
		} else {
			l.callFailed(failed, w, e)
		}
	}
	l.requeue(k.job)
}

// isFree reports whether all positions of a range are free.
func (k *stage) isFree(from, to plan.Position) bool {
	i := k.free.After(from)
	return i < len(k.free.List) && k.free.List[i].From <= from && to <= k.free.List[i].To
}

// callFailed handles a record whose call has failed, and whose retries have failed too. The record is probably
// bad. But the machine may be the cause, so a function's record gets one more call on another worker. A program's
// run doesn't get this extra call. The breaker ignores these failures, for both functions and programs.
func (l *Ledger) callFailed(t *batch, w *workers.Worker, e attemptError) {
	if t.noteFailedCall(e); !t.failedAsRun(e) && !t.runsOnce() {
		// Blame this worker for now. If a second worker fails too, the blame is withdrawn.
		l.blameWorker(w, t)
	}
	l.doubtHost(t, w, plan.ClassRetryable)
	if !t.ran {
		l.exclude(t, w, e)
		t.ran = !l.hasCandidate(t, false) && !(t.doubt.isOpen() && l.isLastChance(t))
	}
	l.remember(t, e)
	t.lastErr = e
	l.totals.countFailure(e.class)
	l.logFailure(t, &facts.RangeFailed{Fence: e.fence.Proto(), Class: e.class, Detail: e.failure, Spends: true, Call: true, CallRetries: e.callRetries})
	if t.ran || t.stage.job.overBudget() {
		l.giveUpCall(t)
	} else {
		l.makeReady(t)
	}
}

// noteFailedCall adds a failed attempt to the batch's history. In that attempt, all calls for the batch's record
// have failed.
func (t *batch) noteFailedCall(e attemptError) {
	retries := t.stage.calls().GetRetries()
	if !t.lastCall {
		t.spent += retries
	}
	if retries > 0 {
		t.stage.called.Add(t.from, t.to)
	}
	t.ran = t.lastCall || t.failedAsRun(e) || t.runsOnce()
	t.indivisible, t.lastCall, t.firstRetry = true, true, 0
}

// giveUpCall handles a failed record that will not be tried again. It sets the record aside, or fails the job.
func (l *Ledger) giveUpCall(t *batch) {
	k := t.stage
	if !k.job.allowsBad() && !t.excusesRun() && t.from < k.enoughAt() {
		k.firstBad = t
	}
	switch {
	case k.job.overBudget():
		l.failJobAs(t, note.BatchFailed.New("reason", spentReason(t)+overBudget))
	case t.failedAsRun(t.lastErr):
		l.giveUpRun(t)
	case k.job.allowsBad() && k.onlyFails(t):
		l.failJobAs(t, note.NoCallSucceeded.New())
	default:
		l.setAside(t)
	}
}

// onlyFails reports whether the user's function seems to be broken, as opposed to some records being bad. This
// requires that no call of the stage has succeeded. In addition, t must be the stage's last batch, or many records
// must have failed.
func (k *stage) onlyFails(t *batch) bool {
	g := k.durable
	failed := g.AsideSum.GetRecordsIn()
	if g.Sum.GetRecordsIn() > failed {
		return false
	}
	mayWork := func(x cut.Span[*batch]) bool { return x.Value != t && x.Value.kind != plan.KindSetAside }
	hasMore := k.free.Size > 0 || g.Growing
	return failed >= fewBad || !hasMore && !slices.ContainsFunc(k.batches.List, mayWork)
}

// noteCalled records that the user's code has seen a lease's records, although the lease's results are lost.
func (x *lease) noteCalled() {
	if k := x.batch.stage; x.kind == plan.KindProcess && k.runsUsersCode() && k.role != roleStream {
		k.called.Add(x.batch.from, x.batch.to)
	}
}

// withRepeats returns an outcome's counters, after raising RecordsRepeated by the records that were also given to
// earlier attempts. The number is an upper bound, because it is unknown how far those attempts got.
func (k *stage) withRepeats(o *workpb.Outcome) *pb.Counters {
	r, before := plan.RangeOf(o.Range), k.called.Size
	if o.Counters == nil || !k.called.Overlaps(r.From, r.To) {
		return o.Counters
	}
	k.called.Cut(r.From, r.To)
	c := plan.Copy(o.Counters)
	share := float64(before-k.called.Size) / float64(r.To-r.From)
	c.RecordsRepeated = max(c.RecordsRepeated, int64(math.Round(share*float64(c.RecordsIn))))
	return c
}
