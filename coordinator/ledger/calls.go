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
)

// In a stage of calls, a record may be slow, and costly to repeat. The worker retries a failed call
// itself. A batch may stop early, when its time is over or a record has failed in all its calls. The
// positions before the stop are then done, the failed record becomes a task, and the rest is free again.

// calls describes the stage's calls; nil if it makes none.
func (k *work) calls() *pb.Calls {
	if k.kind != plan.KindProcess {
		return nil
	}
	return k.plan.Calls
}

// sizedByCalls reports whether callPace sizes the stage's batches.
func (k *work) sizedByCalls() bool {
	c := k.plan.GetCut()
	return k.calls() != nil && k.hasRecords() && c.GetRule() <= pb.CutRule_CUT_RULE_LATE && !c.GetWholeFiles()
}

// mayStop reports whether the stage's batches may end early.
func (k *work) mayStop() bool {
	return k.calls().GetMayStop() && k.hasRecords() && !plan.Whole(k.plan)
}

// callFor returns the time after which a batch starts no further call; 0 for no limit. The batch should
// end well before its time limit.
func (l *Ledger) callFor(t *task) time.Duration {
	k := t.work
	if t.kind != plan.KindProcess || !k.sizedByCalls() || !k.mayStop() {
		return 0
	}
	return min(k.callPace.CallFor(k.layout, t.from, t.to, &l.cfg.Sizes), cmp.Or(l.timeout(t)/4, math.MaxInt64))
}

// learnCalls passes the timing of a successful batch to callPace.
func (k *work) learnCalls(x *lease, o *pb.Outcome) {
	seeking := max(o.Seeking.AsDuration(), 0)
	k.callPace.Learn(cut.Timing{
		Positions: plan.Position(o.Range.To - o.Range.From), Records: o.Counters.GetRecordsIn(),
		Calling: workTime(o) - seeking, Seeking: seeking,
		HandedBack: o.Stop != nil && o.Stop.Failure == nil, CallFor: x.callFor,
	})
}

// workTime is an attempt's time without the start of its process.
func workTime(o *pb.Outcome) time.Duration {
	return o.Elapsed.AsDuration() - max(o.Loading.AsDuration(), 0)
}

// callsForLimit returns the largest batch of a stage that ends after some results. All slots together
// get about as many positions as the missing results need.
func (k *work) callsForLimit(slots int) plan.Position {
	made := k.durable.Sum.GetRecordsOut()
	needed := float64(k.durable.Done.Size) // without any result, the positions double
	if made > 0 {
		needed *= float64(k.plan.GetPrefixLimit()-made) / float64(made)
	}
	return plan.Position(max(min(needed/float64(2*slots), float64(k.durable.Width)), 1))
}

// enoughAt returns the last position that a LIMIT may need. Once the finished batches have enough
// results, only the gaps between them are still needed.
func (k *work) enoughAt() plan.Position {
	done := k.durable.Done.List
	if k.calls() == nil || !k.limited() || len(done) == 0 {
		return k.durable.Width
	}
	made := int64(0)
	for _, x := range done {
		if made += x.Value.GetRecords(); made >= k.plan.GetPrefixLimit() {
			return x.From
		}
	}
	return k.durable.Width
}

// batchStopped handles a successful attempt that ended early. X is its lease, or nil if that has ended.
func (l *Ledger) batchStopped(x *lease, w *workers.Worker, o *pb.Outcome) {
	k := l.jobs[plan.JobID(o.Range.Job)].work
	current := x != nil && !x.duplicate && !x.readopted // otherwise the failure may be counted already
	from, to := plan.Position(o.Stop.At), plan.Position(o.Stop.FailedTo)
	var t *task
	switch {
	case o.Stop.At > o.Range.From:
		done := plan.Copy(o)
		done.Range = &pb.Range{Job: o.Range.Job, Stage: o.Range.Stage, From: o.Range.From, To: o.Stop.At}
		l.batchDone(x, w, done)
	case x == nil:
	case !current:
		l.end(x, returned, "")
	default:
		l.end(x, reported, "")
		k.job.time.Retried += x.slotTime(o.Elapsed.AsDuration())
		if t = x.task; t.to != to {
			l.cancelRange(k, t.from, t.to, "the batch has stopped")
			t = nil
		}
	}
	l.newWork = true
	stageRuns := l.jobs[k.job.ID] == k.job && k.job.work == k // a LIMIT or too many bad records may have ended it
	if current && stageRuns && o.Stop.Failure != nil {
		if t == nil {
			t = l.addTask(k, from, to)
			t.tries = 1
		}
		l.callFailed(t, w, attemptError{
			class: plan.ClassRetryable, failure: o.Stop.Failure, reason: reasonOf(o.Stop.Failure),
			fence: x.fence, worker: w.Worker, attempt: t.tries,
		})
	}
	l.requeue(k.job)
}

// callFailed decides about a record that has failed in all its calls. It is bad, but first gets one
// call on another worker, because the cause may lie in the machine.
func (l *Ledger) callFailed(t *task, w *workers.Worker, e attemptError) {
	k, calls := t.work, t.work.calls()
	mayTryElsewhere := !t.lastCall && !calls.Final && !t.runsOnce()
	if mayTryElsewhere {
		l.blameWorker(w, t)
		l.exclude(t, w, e)
	}
	if !t.lastCall {
		t.spent += calls.Retries
	}
	t.remember(e, l.now)
	t.lastErr, t.indivisible, t.lastCall = e, true, true
	l.totals.Failed[e.class]++
	l.logFailure(t, &facts.RangeFailed{Fence: e.fence.Proto(), Class: e.class, Detail: e.failure, Spends: true})
	if calls.Retries > 0 {
		k.called.Add(t.from, t.to)
	}
	switch {
	case k.job.overBudget():
		l.failJobBy(t, spentReason(t)+overBudget)
	case mayTryElsewhere && l.hasCandidate(t, false):
		l.makeReady(t)
	case !calls.Final && k.job.allowsBad() && k.onlyFails(t):
		l.failJobBy(t, "no call succeeded")
	default:
		l.setAside(t)
	}
}

// onlyFails reports whether no call of the stage has succeeded, although the failed task is its last or
// many have failed. The function is then at fault, and not the records.
func (k *work) onlyFails(t *task) bool {
	g := k.durable
	failed := g.AsideSum.GetRecordsIn()
	if g.Sum.GetRecordsIn() > failed {
		return false
	}
	mayWork := func(x cut.Span[*task]) bool { return x.Value != t && x.Value.kind != plan.KindSetAside }
	return failed >= fewBad || k.free.Size == 0 && !slices.ContainsFunc(k.tasks.List, mayWork)
}

// noteCalled remembers that the user's code has seen a lease's records, and that its results are lost.
func (x *lease) noteCalled() {
	if k := x.task.work; x.kind == plan.KindProcess && k.runsUsersCode() && !k.isSerial() {
		k.called.Add(x.task.from, x.task.to)
	}
}

// withRepeats returns an outcome's counters, including the records that earlier attempts have had. How
// far those attempts got is unknown, so this is an upper estimate.
func (k *work) withRepeats(o *pb.Outcome) *pb.Counters {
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
