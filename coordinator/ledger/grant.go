package ledger

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// hands are the leases that a worker has, as they were granted.
type hands struct {
	leases []*lease
	pools  []*pool   // that the worker is a member of
	due    plan.Time // of its next timer
	// claimer waits until it has nothing to do; nil for none.
	claimer *job
	// stalled: the worker gets no lease ahead until it has a free slot again.
	stalled bool
}

// match grants leases to the workers that an event has woken. If new work has appeared, it also
// offers that to the other workers, the hungriest first.
func (l *Ledger) match() {
	l.feedWoken()
	for l.look {
		l.look = false
		l.offerRound()
		l.feedWoken()
	}
	clear(l.woken)
	l.woken = l.woken[:0]
}

// feedWoken fills the woken workers. A busy one waits until new work was offered to free slots.
func (l *Ledger) feedWoken() {
	for _, w := range l.woken {
		for (w.Hunger() != workers.Ahead || !l.look) && l.feed(w) {
		}
	}
}

// offerRound offers each hungry worker a lease, and asks for another round if one takes it.
func (l *Ledger) offerRound() {
	if !l.hasDemand() {
		return
	}
	for h := range workers.Hungers {
		for w := range l.fleet.Hungry(h) {
			if granted := l.feed(w); granted {
				l.fleet.Turn(w)
				l.look = true
				if !l.hasDemand() {
					return
				}
			} else if h == workers.Ahead {
				return // the other busy workers ask when one of their leases ends
			}
		}
	}
}

// feed grants a hungry worker its next lease, if there is one for it. When one that
// is too long to wait there is next, it gets none: else short ones that come after it
// would take every slot that becomes free.
func (l *Ledger) feed(w *workers.Worker) bool {
	if w.Hunger() == workers.Sated {
		return false
	}
	for j := range l.turns(w) {
		t, busy := l.choose(j.work, w)
		if t != nil {
			l.grant(t, w)
		}
		if t != nil || busy {
			return t != nil
		}
	}
	return false
}

// choose returns the first batch of a stage that fits a worker: one that was cut
// before, or a new one. It is nil when there is none, and when there is one that only
// needs a free slot.
func (l *Ledger) choose(k *work, w *workers.Worker) (t *task, busy bool) {
	if k.breaker.until > 0 {
		return l.trial(k, w), false
	}
	for _, t := range k.ready {
		if !l.leasable(t) {
			continue
		}
		switch l.fit(t, w).Kind {
		case why.Nothing:
			return t, false
		case why.Busy:
			return nil, true
		case why.Alone:
			l.claim(k.job, w)
		}
	}
	return l.chooseNew(k, w)
}

// claim keeps a worker's slots free until nothing runs there, for a batch that needs all
// of it. A job has one worker at most so; whoever else has nothing to do may be faster.
func (l *Ledger) claim(j *job, w *workers.Worker) {
	if h := l.hands[w]; h.claimer == nil && (j.claimed == nil || !j.claimed.Able()) {
		l.release(j)
		j.claimed, h.claimer = w, j
	}
}

// release lets others have the worker that a job has claimed.
func (l *Ledger) release(j *job) {
	if w := j.claimed; w != nil {
		l.hands[w].claimer, j.claimed = nil, nil
		l.look = true
	}
}

// kept says whether a worker is kept free for other batches than this one: for those that
// need all of it, whose job is as urgent.
func (l *Ledger) kept(w *workers.Worker, t *task) bool {
	h := l.hands[w]
	if h == nil || h.claimer == nil || t.wantsAll() {
		return false
	}
	own := func(x *lease) bool { return x.task.work.job.user == h.claimer.user && !x.task.work.isSerial() }
	if t.work.job.user != h.claimer.user && slices.ContainsFunc(h.leases, own) {
		return false // else one endless batch of the claimer's user would block the whole worker
	}
	return t.work.job.Settings.Priority <= h.claimer.Settings.Priority
}

// chooseNew returns a new batch of a stage, likewise.
func (l *Ledger) chooseNew(k *work, w *workers.Worker) (t *task, busy bool) {
	from, to, ok := l.uncut(k)
	if !ok {
		return nil, false
	}
	next := l.cutFor(k, w, from, to)
	if reason := l.fit(&next, w).Kind; reason != why.Nothing {
		return nil, reason == why.Busy
	}
	return l.addTask(k, next.from, next.to), false
}

// grant leases a batch to a worker. It is the one way in which a lease begins, but
// for those that workers bring along.
func (l *Ledger) grant(t *task, w *workers.Worker) {
	l.last++
	k, slots := t.work, 1
	if t.wantsAll() || t.lone() && !t.preempted && (!t.runsOnce() || l.cfg.LoneWorker) && l.bytesOf(t) >= l.cfg.LoneBytes {
		slots = w.Free()
		if u := k.job.user; u.quota > 0 && !t.wantsAll() {
			slots = min(slots, u.quota-u.slots)
		}
		slots = max(slots, 1)
	}
	if k.breaker.until > 0 {
		k.breaker.began, k.breaker.origin = l.now, t.origin()
		l.at(l.now.Add(l.cfg.Stuck), jobDue{k.job.ID})
	}
	w.Credit--
	x := l.hand(t, w, plan.Fence{Log: l.log, Term: l.term, Lease: l.last, Basis: k.since}, slots)
	g := Grant{Worker: w.Worker, Session: w.Session, Lease: l.describe(x)}
	if k.commits() || t.runsOnce() { // neither can be undone
		g.After = k.since // what it places, others see
	}
	if at := k.durable.HandedOut; t.kind == plan.KindProcess && t.to+k.durable.Step()/2 > at && at < k.durable.Width {
		r := t.rangeOf()
		r.To = min(max(t.to, at)+k.durable.Step(), k.durable.Width)
		l.fact(&state.HandedOut{Range: r})
		if t.to > at {
			g.After = l.state.Facts
		}
	}
	l.order(g)
}

// lone says whether a batch is all of its stage.
func (t *task) lone() bool {
	return t.kind == plan.KindProcess && t.from == 0 && t.to == t.work.durable.Width
}

// bytesOf is how many bytes a batch reads.
func (l *Ledger) bytesOf(t *task) int64 {
	k := t.work
	switch {
	case k.stage == 1 && k.plan.Input != plan.InputCollect:
		return k.job.Layout().SizeOf(t.from, t.to)
	case k.stage > 1:
		return k.job.Stages[k.stage-1].Bytes
	}
	return 0
}

// hand makes a worker the holder of a lease.
func (l *Ledger) hand(t *task, w *workers.Worker, fence plan.Fence, slots int) *lease {
	x := &lease{fence: fence, task: t, worker: w, granted: l.now, slots: slots, limit: l.timeout(t)}
	x.cost = int64(max(t.estimate(w), l.cfg.Sizes.Least)) * int64(slots)
	t.work.unready(t)
	t.lease, t.tries = x, t.tries+1
	l.leases[fence], l.lastGrant = x, l.now
	h := l.hands[w]
	h.leases = append(h.leases, x)
	l.fillSlots(w)
	h.stalled = h.stalled && !x.running
	l.fleet.Take(w, slots)
	l.crowd(w)
	l.watch(w)

	j := t.work.job
	j.leases, j.user.slots, j.hungry, j.hoped = j.leases+1, j.user.slots+slots, l.now, l.now
	s := j.share
	if s.owed {
		s.owed, s.preemptAt = false, l.now
	}
	s.clock = max(s.clock, j.spent-float64(j.out)/float64(j.weight))
	j.out += x.cost
	j.charge(x.cost)
	l.touch(j)
	l.change(j.ID)
	return x
}

// describe says what a worker is to do.
func (l *Ledger) describe(x *lease) *plan.Lease {
	t := x.task
	k, j := t.work, t.work.job
	d := &plan.Lease{
		Fence: x.fence, Kind: t.kind, Range: t.rangeOf(), Batch: t.number, Attempt: t.tries,
		Timeout: l.timeout(t), Slots: x.slots, MayRestart: t.mayRestart(),
	}
	if bad, may := uint64(j.bad()), j.mayBe(0, 0); bad < may {
		d.MaySkip = may - bad
	}
	if t.kind == plan.KindHalve || t.kind == plan.KindSetAside {
		d.Failure, d.Reason, d.Failed, d.FailedAttempt = t.said.failure, t.said.reason, t.broken, t.said.attempt
		if len(d.Failure) == 0 {
			d.Reason = spentReason(t)
		}
	}
	switch {
	case k.kind == plan.KindMerge:
		for i := k.durable.Done.After(t.from); i < len(k.durable.Done.List) && k.durable.Done.List[i].From < t.to; i++ {
			d.Inputs = appendOutput(d.Inputs, k.durable.Done.List[i].Value)
		}
	case k.isSerial():
		before := j.Checkpoint()
		if old := l.state.Job(j.Settings.Replaces); before == nil && old != nil {
			before = old.Checkpoint()
		}
		if before != nil {
			d.Inputs = append(d.Inputs, *before)
		}
	case k.stage == 1:
		d.Splits = j.Layout().Splits(t.from, t.to)
	case k.stage > 1:
		for _, s := range j.Stages[k.stage-1].Done.List {
			d.Inputs = appendOutput(d.Inputs, s.Value)
		}
	}
	return d
}

func appendOutput(list []plan.Output, o plan.Output) []plan.Output {
	if o.None() {
		return list
	}
	return append(list, o)
}

// ending is why a lease ends.
type ending uint8

const (
	reported   ending = iota // its worker has said what came of it
	returned                 // its worker has not begun
	stopped                  // its worker has begun, and was told to stop
	preempted                // another user gets its slot
	lost                     // its worker is dead, or does not have it
	expired                  // its worker was silent for too long
	stuck                    // it takes far too long
	superseded               // its range is done, or nobody needs it
)

// endings says whether a worker is told that a lease has ended, and how its batch has
// failed by that.
var endings = [...]struct {
	told  bool
	class plan.Class
}{
	lost: {class: plan.ClassExpired}, expired: {true, plan.ClassExpired}, stuck: {true, plan.ClassKilledTime}, superseded: {told: true}, preempted: {told: true},
}

// end ends a lease, and says what becomes of its batch. It is the one place where
// leases are given back. Of one that its worker has reported the outcome decides.
func (l *Ledger) end(x *lease, how ending, reason string) {
	t, w, j := x.task, x.worker, x.task.work.job
	waited := x.waited || l.waits(x)
	delete(l.leases, x.fence)
	l.hands[w].release(x)
	l.fillSlots(w)
	if x.over {
		l.duplicated--
		t.work.over = without(t.work.over, x)
	} else {
		t.lease = nil
	}
	l.fleet.Return(w, x.slots)
	l.crowd(w)
	l.wake(w)
	l.settle(x)

	o := &plan.Outcome{Class: endings[how].class, Reason: reason, Elapsed: l.now.Sub(x.granted)}
	if how == expired {
		l.fleet.Silence(w)
	}
	if endings[how].told {
		l.tellRevoke(x, reason)
	}
	switch {
	case how == reported:
	case how == superseded && waited:
	case how == superseded && x.over:
		j.time.Raced += l.cost(x, o)
	case how == superseded:
		j.time.Refused += l.cost(x, o)
	case x.over:
	case t.runsOnce() && how != returned && how != stuck:
		l.interrupt(x, cmp.Or(reason, "worker "+string(w.Worker)+" was stopped or lost"))
	case o.Class != plan.ClassUnspecified && !waited:
		l.fail(x, o)
	default:
		l.makeReady(t)
	}
	l.touch(j)
	l.change(j.ID)
}

// waits says whether a lease waits for a slot at its worker, as far as one can know: they
// begin in the order in which they were granted.
func (l *Ledger) waits(x *lease) bool {
	taken := 0
	for _, o := range l.hands[x.worker].leases {
		if x.started || o == x || taken >= x.worker.Slots {
			break
		}
		taken += o.slots
	}
	return taken >= x.worker.Slots
}

// cost is how much time of slots an attempt has taken.
func (l *Ledger) cost(x *lease, o *plan.Outcome) time.Duration {
	return o.Elapsed * time.Duration(x.slots)
}

// timeOf returns what slots have spent on a job since that was last written down.
func (l *Ledger) timeOf(j *job) plan.SlotTime {
	t := j.time
	t.Idle = l.idle - j.idle
	j.time, j.idle, j.told = plan.SlotTime{}, l.idle, l.now
	return t
}

// release takes a lease out of a list. They end nearly in the order of their grants:
// so those before it are moved, and not the thousands behind.
func (h *hands) release(x *lease) {
	i := slices.Index(h.leases, x)
	copy(h.leases[1:], h.leases[:i])
	h.leases[0] = nil
	h.leases = h.leases[1:]
}

// settle corrects what a job was charged for a lease, and lets others go on whom a
// limit has kept back.
func (l *Ledger) settle(x *lease) {
	j := x.task.work.job
	if j.user.full() {
		l.look = true
		for _, s := range j.user.shares { // time at the quota doesn't count as waiting
			l.startWait(s)
		}
	}
	j.leases, j.user.slots = j.leases-1, j.user.slots-x.slots
	if x.running {
		j.user.run(-x.slots, l.now)
	}
	j.out -= x.cost
	j.charge(int64(l.now.Sub(x.granted))*int64(x.slots) - x.cost)
}

// noteWaiting notes which leases of a worker wait for a slot there, before several end.
func (l *Ledger) noteWaiting(w *workers.Worker) {
	for _, x := range l.handsOf(w).leases {
		x.waited = l.waits(x)
	}
}

func (l *Ledger) tellRevoke(x *lease, reason string) {
	if x.worker.Attached {
		l.order(Revoke{x.worker.Worker, x.worker.Session, x.fence, false, reason})
	}
}

// everything is behind every position.
const everything = plan.Position(1 << 62)

// dissolve ends the leases of a range, and takes its batches apart: what of them is
// not done is nobody's again.
func (l *Ledger) dissolve(k *work, from, to plan.Position, reason string) {
	for _, x := range slices.Clone(k.over) {
		if x.task.from < to && from < x.task.to {
			l.end(x, superseded, reason)
		}
	}
	for i := k.tasks.After(from); i < len(k.tasks.List) && k.tasks.List[i].From < to; i = k.tasks.After(from) {
		t := k.tasks.List[i].Value
		if t.lease != nil {
			l.end(t.lease, superseded, reason)
		}
		k.dropTask(t)
		if k.kind == plan.KindMerge {
			continue
		}
		k.free.Add(t.from, t.to)
		done := &k.durable.Done
		for i := done.After(t.from); i < len(done.List) && done.List[i].From < t.to; i++ {
			k.free.Cut(done.List[i].From, done.List[i].To)
		}
	}
}

// crowd notes whether leases wait for a slot at a worker.
func (l *Ledger) crowd(w *workers.Worker) {
	i, in := slices.BinarySearchFunc(l.crowded, w, func(a, b *workers.Worker) int { return strings.Compare(string(a.Worker), string(b.Worker)) })
	switch waits := w.Taken > w.Slots; {
	case waits && !in:
		l.crowded = slices.Insert(l.crowded, i, w)
	case !waits && in:
		l.crowded = slices.Delete(l.crowded, i, i+1)
	}
}

// recall asks leases back that wait for a slot while a worker is idle that could
// have them: there are few, since only short ones wait.
func (l *Ledger) recall() {
	if len(l.crowded) == 0 || l.now < l.recallAt {
		return
	}
	from := 0
	for w := range l.fleet.Hungry(workers.Idle) {
		if l.recallAt <= l.now {
			l.recallAt = l.now.Add(l.cfg.RecallAfter/2 + 1)
			l.at(l.recallAt, Ticked{})
		}
		for ; from < len(l.crowded); from++ {
			if l.recallFor(w, l.crowded[from]) {
				from++
				break
			}
		}
		if from == len(l.crowded) {
			return
		}
	}
}

// recallFor asks a worker for the lease that it was granted last, if that waits for
// long and fits another one.
func (l *Ledger) recallFor(w, from *workers.Worker) bool {
	list := l.hands[from].leases
	x := list[len(list)-1]
	if x.started || x.recalled || l.now.Sub(x.granted) < l.cfg.RecallAfter || l.fit(x.task, w).Kind != why.Nothing {
		return false
	}
	x.recalled = true
	l.order(Revoke{from.Worker, from.Session, x.fence, true, "another worker is idle"})
	return true
}
