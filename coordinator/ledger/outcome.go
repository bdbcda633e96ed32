package ledger

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

func (l *Ledger) outcomeReported(e OutcomeReported) {
	w := l.fleet.Of(e.Worker, e.Session)
	if w == nil {
		return // it is told again when the worker attaches
	}
	l.fleet.Hear(w, l.now)
	l.outcome(w, &e.Outcome)
	l.wake(w)
}

// outcome takes what a worker says of an attempt. One that is done counts if its
// range is still wanted, whoever granted the lease, and however late it comes.
func (l *Ledger) outcome(w *workers.Worker, o *plan.Outcome) {
	x := l.leases[o.Fence]
	if x != nil && x.worker != w {
		x = nil
	}
	refused := ""
	if o.Class.Done() {
		refused = l.refuses(o.Fence, o.Kind, o.Range)
	}
	if refused != "" && (l.state.Holds(o.Range, o.Output.Object) || l.state.HoldsLetters(o.Range.Job, o.Letters.Object)) {
		l.promise(Acknowledge{w.Worker, w.Session, o.Fence, ""}) // it has won, and was not told
		return
	}
	l.promise(Acknowledge{w.Worker, w.Session, o.Fence, refused})
	switch {
	case refused != "":
		if j := l.jobs[o.Range.Job]; j != nil {
			j.wasted++
			j.time.Refused += o.Elapsed
		}
		if x != nil {
			l.end(x, reported, "")
			l.dissolve(x.task.work, x.task.from, x.task.to, refused)
			l.touch(x.task.work.job)
		}
	case o.Class.Done():
		l.done(x, w, o)
	case x != nil && o.Elapsed > 0 && (o.Class == plan.ClassReturned || o.Class == plan.ClassCancelled):
		l.end(x, stopped, "")
	case x != nil && (x.again || o.Class == plan.ClassReturned || o.Class == plan.ClassCancelled):
		l.end(x, returned, "")
	case x != nil && len(o.Widenings) > 0 && !x.over && x.task.mayRestart() && !x.task.unneeded():
		l.restart(x, o)
	case x != nil:
		l.end(x, reported, "")
		l.fail(x, o)
	}
}

// refuses says why an attempt can't count, or go on; empty if it can.
func (l *Ledger) refuses(f plan.Fence, kind plan.Kind, r plan.Range) string {
	if f.Log != l.log {
		return "it belongs to another coordinator's log"
	}
	if !l.state.Founded(f) {
		return "it depends on state that was lost in a failover"
	}
	if refused := l.state.Refuses(kind, r); refused != "" {
		return refused
	}
	if f.Basis < l.state.Job(r.Job).Basis {
		return "it predates the job's retry or restart"
	}
	if k := l.jobs[r.Job].work; k.stage != r.Stage || k.kind != kind && (k.kind != plan.KindProcess || kind < plan.KindHalve) {
		return "it was not requested"
	}
	return ""
}

// done makes a range done, or goes on with what was found out about it.
func (l *Ledger) done(x *lease, w *workers.Worker, o *plan.Outcome) {
	j := l.jobs[o.Range.Job]
	k := j.work
	took := o.Elapsed
	if x != nil {
		l.end(x, reported, "")
		took = l.cost(x, o)
	}
	if refused := j.refuses(o); refused != "" {
		fault := state.Fault{Class: plan.ClassFatal, Reason: refused, Detail: o.Failure}
		if x != nil {
			x.task.blame(&fault)
		}
		l.endJob(j, state.PhaseFailed, fault)
		return
	}
	switch o.Kind {
	case plan.KindHalve:
		j.time.Bisected += took
		if x != nil {
			l.halved(x.task, o)
		}
		return
	case plan.KindSetAside:
		j.time.Bisected += took
	default:
		j.time.Useful += took
		l.succeeded(k, x, w, o)
	}

	l.dissolve(k, o.Range.From, o.Range.To, "the batch is done")
	k.free.Cut(o.Range.From, o.Range.To)
	f := &state.RangeDone{
		At: l.now, Kind: o.Kind, Range: o.Range, Output: o.Output, Counters: o.Counters, Elapsed: o.Elapsed, Plan: o.Plan,
		Letters: o.Letters, Last: o.Last && k.isSerial(),
	}
	if k.isSerial() {
		l.giveUp(k.durable, o.Range.From)
	}
	if g := k.durable; l.now.Sub(j.told) >= time.Second || g.Done.Size+o.Range.To-o.Range.From == g.Width || k.plan != nil && k.plan.PrefixLimit != nil {
		f.Time = l.timeOf(j)
	}
	if o.Class == plan.ClassDoneWithSkips {
		f.Skips = o.Failure
	}
	l.fact(f)
	if k.isSerial() {
		k.since = l.state.Facts // the next batch rests on this one's output
		if o.Range.From == 0 && j.Settings.Writer != 0 {
			l.replace(j)
		}
	}
	l.packLetters(j)
	l.moveOn(j, k, o.Range.From)
}

// replace ends the job whose place another one takes, which is as far by now, and all others
// that were to do so before.
func (l *Ledger) replace(by *job) {
	for _, id := range slices.Sorted(maps.Keys(l.jobs)) {
		old := l.jobs[id]
		if id < by.ID && (id == by.Settings.Writer || old.Settings.Writer == by.Settings.Writer) {
			l.endJob(old, state.PhaseCancelled, state.Fault{Class: plan.ClassCancelled, Reason: "another job has taken its place"})
		}
	}
}

// succeeded learns from an attempt that is done: how fast its worker is, and that what
// failed meanwhile did not do so for want of what all need.
func (l *Ledger) succeeded(k *work, x *lease, w *workers.Worker, o *plan.Outcome) {
	if x != nil {
		k.pace.learn(w, o.Range.To-o.Range.From, o.Elapsed)
	}
	if w.State() == workers.StateQuarantined {
		l.changeWorker(w)
	}
	l.fleet.Succeed(w)
	if k.lately[0].worker != w {
		k.lately[1] = k.lately[0]
	}
	k.lately[0] = success{w, l.now}
	k.breaker = breaker{}
	l.acquit(k)
}

// refuses says why an outcome that is done ends its job, empty if it does not.
func (j *job) refuses(o *plan.Outcome) string {
	if o.Kind == plan.KindPlan {
		if o.Plan == nil {
			return "the planner gave no plan"
		}
		if err := o.Plan.Check(); err != nil {
			return "the planner's plan is broken: " + err.Error()
		}
		if j.Before != nil && !j.SamePlan(o.Plan) {
			return "the input has changed since the records were set aside"
		}
	}
	if o.Kind == plan.KindHalve && !inside(o) {
		return fmt.Sprintf("a batch can't be cut at %v", o.Cuts)
	}
	if bad := j.bad() + o.Counters.RecordsSkipped; bad > 0 && uint64(bad) > j.mayBe(o.Range.To-o.Range.From, o.Counters.RecordsIn) {
		return tooMany(bad, j.Settings.MaxBad)
	}
	return ""
}

// inside says whether places rise and lie inside of a batch, where it may be cut.
func inside(o *plan.Outcome) bool {
	last := int64(o.Range.From)
	for _, at := range o.Cuts {
		if at <= last || at >= int64(o.Range.To) {
			return false
		}
		last = at
	}
	return len(o.Cuts) <= 2
}

// moveOn follows what has become of a stage in which a range is done that begins at
// a position.
func (l *Ledger) moveOn(j *job, k *work, at plan.Position) {
	l.change(j.ID)
	g := k.durable
	l.pack(k, at)
	if k.stage > 1 && k.kind != plan.KindMerge && g.Complete() && j.Before == nil && !j.Retriable() {
		l.promise(DropStage{j.ID, k.stage - 1})
	}
	switch {
	case j.Phase.Over():
		l.close(j)
		return
	case k.kind == plan.KindMerge && len(k.tasks.List) > 0: // others are still merged
	case k.kind == plan.KindMerge || g.Complete():
		l.dissolve(k, 0, everything, "the records before it are enough")
		l.beginWork(j)
		l.look = true
	default:
		l.unpark(k)
		l.conclude(k)
	}
	l.touch(j)
}
