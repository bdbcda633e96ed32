package ledger

import (
	"fmt"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/why"
)

// A batch of the source that fails is cut in two, and its halves are how it is tried
// again: so one record that breaks a stage is found among n by log2(n)+1 failures, and
// what is good of the batch counts at once (group testing by halves: F. K. Hwang, JASA
// 1972). Where it may be cut a worker finds out, by a lease of its own.

// aloneAfter is how often in a row a batch may be lost with its worker until it gets one
// for itself: so it is told apart from what only ran beside it.
const aloneAfter = 2

// ofSource says whether a task processes records of the source, which can be told apart.
func (t *task) ofSource() bool { return t.kind == plan.KindProcess && t.work.stage == 1 }

// wantsAll says whether a batch needs a worker for itself.
func (t *task) wantsAll() bool { return t.alone && t.kind == plan.KindProcess }

// halves says whether a batch that has failed is cut in two. Where its bounds mean
// something, that is when it has no attempt left.
func (l *Ledger) halves(t *task) bool {
	return t.parts() && (t.lost == 0 || t.lost > aloneAfter) && (t.work.anywhere() || t.inherited > 0 || l.isSpent(t))
}

// parts says whether a batch may be cut in two at all. Where a user's code sees its bounds,
// that is only if records may be left out; and of what must be one batch there are no parts.
func (t *task) parts() bool {
	if !t.ofSource() || t.single {
		return false
	}
	c := &t.work.plan.Cut
	return !c.Whole() && (!c.Seen || t.work.job.allowsBad())
}

// allowsBad says whether the job may set records aside.
func (j *job) allowsBad() bool { return j.Settings.MaxBad != plan.Allowance{} }

// anywhere says whether the source may be cut wherever there is a record.
func (k *work) anywhere() bool {
	c := &k.plan.Cut
	return c.Rule <= plan.CutLate && !c.WholeFiles && !c.Seen
}

// become has something else done with a batch than to process it, or that again.
func (l *Ledger) become(t *task, kind plan.Kind) {
	if t.kind == plan.KindProcess {
		t.broken = t.spent
	}
	t.kind, t.spent = kind, 0
	l.makeReady(t)
}

// halved goes on with a batch of which a worker has found where it may be cut.
func (l *Ledger) halved(t *task, o *plan.Outcome) {
	k := t.work
	t.kind, t.spent = plan.KindProcess, t.broken
	if len(o.Failure) > 0 {
		t.said.failure, t.said.reason = o.Failure, o.Reason // it names the record now
	}
	t.single = len(o.Cuts) == 0
	if t.single {
		l.retry(t, true)
	} else {
		l.split(t, o.Cuts)
	}
	l.touch(k.job)
}

// split makes several batches of one.
func (l *Ledger) split(t *task, at []int64) {
	k := t.work
	f := &state.RangeSplit{Range: t.rangeOf()}
	for _, p := range at {
		f.Cuts = append(f.Cuts, plan.Position(p))
	}
	l.fact(f)
	k.since = l.state.Facts // what is cut so rests on it
	k.dropTask(t)
	from, waits := t.from, !failures[t.said.class].certain && t.said.class != plan.ClassKilledMemory // which time alone may mend
	var parts []*task
	for _, to := range append(slices.Clone(f.Cuts), t.to) {
		n := l.addTask(k, from, to)
		n.spent, n.inherited, n.since, n.said, n.timed = t.spent, t.spent, t.since, t.said, t.timed
		n.partOf = t.origin()
		n.lost, n.alone = min(t.lost, aloneAfter), t.alone
		for _, x := range t.excluded {
			l.keepOut(n, x)
		}
		if from = to; waits && n.spent < k.job.attempts() {
			l.backOff(n)
		} else {
			l.makeReady(n)
		}
		parts = append(parts, n)
	}
	for _, n := range parts {
		l.strand(n)
	}
}

// convict decides about a batch that can't be cut, and is out of attempts. Its data is
// to blame if others have succeeded since it began to fail. Else that is waited for, as
// long as there is anything else to do.
func (l *Ledger) convict(t *task) {
	k := t.work
	switch {
	case !t.ofSource(), k.plan.Cut.Whole():
		l.lastFailure(t, spentReason(t))
	case failures[t.said.class].certain && k.durable.Batches > 0, k.doneAt() > t.since:
		l.condemn(t)
	default:
		t.suspect, k.suspects = true, true
		l.park(t)
	}
}

// park has a batch wait until more is known of others, if there are any.
func (l *Ledger) park(t *task) {
	t.parked, t.work.parked = true, true
	l.conclude(t.work)
}

// doneAt is when a batch of a stage was done last.
func (k *work) doneAt() plan.Time { return k.lately[0].at }

// acquit gives the batches another chance that failed while nothing succeeded, now that
// something has.
func (l *Ledger) acquit(k *work) {
	if !k.suspects {
		return
	}
	k.suspects = false
	for _, x := range k.tasks.List {
		if t := x.Value; t.suspect {
			l.makeReady(t)
		}
	}
	l.strandStage(k)
}

// conclude decides about the batches that wait for others to succeed when there are no
// others.
func (l *Ledger) conclude(k *work) {
	goesOn := func(x cut.Span[*task]) bool {
		t := x.Value
		return t.lease != nil || t.retryAt > l.now || !t.parked && l.leasable(t)
	}
	if _, _, more := l.uncut(k); !k.suspects || more || slices.ContainsFunc(k.tasks.List, goesOn) {
		return
	}
	for _, x := range slices.Clone(k.tasks.List) {
		t := x.Value
		if !t.suspect { // it may not be needed
			continue
		}
		t.suspect = false
		if k.durable.Batches == 0 {
			l.lastFailure(t, "no batch succeeded")
			return
		}
		l.condemn(t)
		if k.job.Phase.Over() {
			return
		}
	}
}

// condemn has a batch set aside whose records break the stage, or ends the job if there
// are too many.
func (l *Ledger) condemn(t *task) {
	switch j := t.work.job; {
	case t.unneeded():
		l.park(t)
	case uint64(j.bad())+1 <= j.mayBe(t.to-t.from, 1):
		l.become(t, plan.KindSetAside)
	case t.single:
		l.lastFailure(t, tooMany(j.bad()+1, j.Settings.MaxBad))
	default:
		l.lastFailure(t, spentReason(t))
	}
}

// bad is how many records a job's winners have set aside.
func (j *job) bad() (n int64) {
	for _, g := range j.Stages {
		n += g.Sum.RecordsSkipped
	}
	return n
}

// mayBe is how many bad records a job may have, once more positions and records of the
// source are done. A share is one of all records: while not all are read it is one of
// twice as many as there seem to be, and of many no more than half may be bad.
func (j *job) mayBe(positions plan.Position, records int64) uint64 {
	if j.Settings.MaxBad.Share == 0 || j.Plan == nil {
		return j.Settings.MaxBad.Records
	}
	g := j.Stages[1]
	positions += g.Done.Size
	all := float64(g.Sum.RecordsIn + records)
	switch {
	case positions == 0:
		return manyBad
	case positions < g.Width:
		return min(j.Settings.MaxBad.Of(2*all*float64(g.Width)/float64(positions)), max(manyBad, uint64(all/2)))
	}
	return j.Settings.MaxBad.Of(all)
}

// manyBad is how many of the first records may be bad at least, where a share of all may.
const manyBad = 1000

func tooMany(bad int64, allowed plan.Allowance) string {
	records := why.Count(int(bad), "record is", "records are")
	switch {
	case allowed == plan.Allowance{}:
		return "bad record"
	case allowed.Share > 0:
		return fmt.Sprintf("%s bad, but --max-bad allows %g%%", records, 100*allowed.Share)
	}
	return fmt.Sprintf("%s bad, but --max-bad allows %d", records, allowed.Records)
}
