package ledger

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// The search for stragglers runs between raceEvery and raceSeldom apart. Each lease adds
// racePerLease to the interval, so that the search takes a bounded part of the time.
const raceEvery, raceSeldom, racePerLease = 50 * time.Millisecond, time.Second, 100 * time.Microsecond

// raceIn returns the time until the next search for stragglers. It grows with the age of the
// youngest lease.
func (l *Ledger) raceIn() time.Duration {
	return min(max(raceEvery, l.now.Sub(l.lastGrant)/8, time.Duration(len(l.leases))*racePerLease), raceSeldom)
}

// race has workers that have nothing to do begin anew with batches that others go on with
// for long: who has a part first wins (speculative execution: M. Zaharia et al., Improving
// MapReduce Performance in Heterogeneous Environments, OSDI 2008).
func (l *Ledger) race() {
	if l.cfg.Race == 0 || l.now < l.raceAt || len(l.leases) == 0 {
		return
	}
	l.raceAt = l.now.Add(l.raceIn())
	l.at(l.raceAt, Ticked{})
	if l.fleet.Free == 0 && l.duplicated == 0 {
		return
	}
	jobs, slots := l.racing(), 0
	for w := range l.hands {
		slots += w.Slots
	}
	for _, h := range []workers.Hunger{workers.Idle, workers.Spare} {
		for w := range l.fleet.Hungry(h) {
			t := l.slowest(w, jobs, slots)
			if t == nil {
				break // nor for the others, mostly; they are asked soon
			}
			l.share(t, w)
			l.fleet.Turn(w)
		}
	}
	for _, j := range jobs {
		l.explore(j)
		l.yield(j)
	}
	l.match()
}

// racing are the jobs that have leases, and whose batches may race, by their numbers.
func (l *Ledger) racing() (jobs []*job) {
	found := map[*job]bool{}
	for _, x := range l.leases {
		if j := x.task.work.job; !found[j] && !j.Settings.NoRace {
			found[j] = true
			jobs = append(jobs, j)
		}
	}
	slices.SortFunc(jobs, func(a, b *job) int { return cmp.Compare(a.ID, b.ID) })
	return jobs
}

// yield ends leases whose batches others do in parts, once those need their slots.
func (l *Ledger) yield(j *job) {
	k := j.work
	for i := 0; i < len(k.over) && l.fleet.Free == 0; i++ {
		if x := k.over[i]; l.now.Sub(x.moved) > 2*l.cfg.Stuck {
			l.end(x, superseded, "the batch was split, and its parts need the slot")
			i--
		}
	}
}

// share makes the range of a batch nobody's again, while who has it goes on. It is cut
// anew, for all who are free, and the first part goes to a worker.
func (l *Ledger) share(t *task, w *workers.Worker) {
	k := t.work
	if !l.tooLarge(t, w, t.estimate(w)) { // else its parts are the first that are as large as they should be
		k.shared.Add(t.from, t.to)
	}
	l.leave(t)
	k.dropTask(t)
	k.free.Add(t.from, t.to)
	next := l.cutFor(k, w, t.from, t.to)
	l.grant(l.addTask(k, next.from, next.to), w)
	l.look = true
	l.touch(k.job)
}

// leave lets the lease of a batch go on by itself: it still counts if it is done first.
func (l *Ledger) leave(t *task) {
	t.lease.over = true
	l.duplicated++
	t.work.over = append(t.work.over, t.lease)
	t.lease = nil
}

// explore has batches cut that go on for long without a sign of progress while nobody
// knows how long they should take. Free slots do their parts: so one record that hangs
// does not hold up the others, and is found.
func (l *Ledger) explore(j *job) {
	k := j.work
	for i := 0; i < len(k.tasks.List) && l.fleet.Free > 0; i++ {
		t := k.tasks.List[i].Value
		if !t.ofSource() || t.single || !k.anywhere() || k.runsOnce() && !j.allowsBad() || t.lease == nil || l.patience(t) > 0 || j.Settings.BatchTimeout > 0 {
			continue
		}
		if x := t.lease; x.started && l.now.Sub(x.moved) > l.cfg.Stuck {
			t.timed = true
			l.leave(t)
			l.become(t, plan.KindHalve)
			l.touch(j)
		}
	}
}

// slowest returns the batch of some jobs that a worker would save the most time of, nil when there is
// none that is worth it, or too many are shared already.
func (l *Ledger) slowest(w *workers.Worker, jobs []*job, slots int) (found *task) {
	shared, most := 0, time.Duration(0)
	for _, j := range jobs {
		k := j.work
		if k.kind == plan.KindMerge || k.runsOnce() {
			continue
		}
		shared += len(k.over)
		for i := range k.tasks.List {
			t := k.tasks.List[i].Value
			if saved := l.saves(t, w); saved > most {
				found, most = t, saved
			}
		}
	}
	if shared >= max(1, slots/raceShare) {
		return nil
	}
	return found
}

// raceShare is which part of all slots may race.
const raceShare = 2

// saves returns how much sooner a batch would be done if another worker began with it;
// 0 when that is not worth it.
func (l *Ledger) saves(t *task, w *workers.Worker) time.Duration {
	x := t.lease
	if t.work.isSerial() || t.work.job.Settings.Stream || t.since > 0 || x == nil || x.worker == w || l.waits(x) || t.work.shared.Overlaps(t.from, t.to) {
		return 0
	}
	if age := l.now.Sub(x.granted); t.kind == plan.KindPlan && age > l.cfg.Stuck && l.fit(t, w).Kind == why.Nothing {
		return age // planning has no usual time to compare with
	}
	if t.kind != plan.KindProcess {
		return 0
	}
	left, anew := l.left(x), t.estimate(w)
	if anew == 0 { // nobody knows, but who is faster
		left = l.now.Sub(x.granted)
		anew = time.Duration(float64(left) * max(x.worker.Speed, 0.01) / w.Speed)
	}
	if l.tooLarge(t, w, anew) {
		anew /= time.Duration(1 + l.fleet.Free) // all who are free do a part
	}
	if left < raceEvery || float64(left) < l.cfg.Race*float64(anew) || l.fit(t, w).Kind != why.Nothing {
		return 0
	}
	return left - anew
}

// tooLarge says whether a batch was cut while nobody knew how long it would take, so that
// it would be several now.
func (l *Ledger) tooLarge(t *task, w *workers.Worker, takes time.Duration) bool {
	if takes < 2*l.cfg.Sizes.Target || !t.ofSource() || !t.work.anywhere() {
		return false
	}
	next := l.cutFor(t.work, w, t.from, t.to)
	return next.kind == plan.KindProcess && next.to-t.from < (t.to-t.from)/2
}

// left is how long a lease will go on, about: by what it has read or by what is usual, the
// longer one, since programs read ahead; and one that has taken longer, or said nothing new for
// long, takes as long again.
func (l *Ledger) left(x *lease) time.Duration {
	age := l.now.Sub(x.granted)
	usual := x.task.estimate(x.worker)
	if size := l.bytesOf(x.task); x.read.Bytes > 0 && x.read.Bytes < size {
		whole := time.Duration(float64(x.moved.Sub(x.granted)) * float64(size) / float64(x.read.Bytes))
		return max(whole-age, usual-age, l.now.Sub(x.moved)-2*x.worker.Heartbeat)
	}
	if usual > age {
		return usual - age
	}
	return age
}

// progress notes how far a lease is, and ends one that hangs.
func (l *Ledger) progress(x *lease, p *plan.Progress) {
	if p.Status != x.read.Status && x.task.work.isSerial() {
		l.change(x.task.work.job.ID)
	}
	if !x.started || *p != x.read {
		x.started, x.read, x.moved = true, *p, l.now
		l.gauge(x)
		return
	}
	t := x.task
	patience, still := l.patience(t), l.now.Sub(x.moved)
	if patience > 0 && still > patience && !x.over && t.work.job.Settings.BatchTimeout == 0 {
		l.end(x, stuck, fmt.Sprintf("the batch has read nothing for %v, while batches of its size take %v (--timeout allows more time)", why.Shown(still), why.Shown(t.usual())))
	}
}

// gauge tells from a batch that is under way how fast its stage is, while none is done.
func (l *Ledger) gauge(x *lease) {
	t := x.task
	if t.kind != plan.KindProcess || t.work.pace.n > 0 {
		return
	}
	if size := l.bytesOf(t); x.read.Bytes < size {
		t.work.pace.guess(float64(t.to-t.from)*float64(x.read.Bytes)/float64(size), l.now.Sub(x.granted))
	}
}

// patience is how long a batch may take without a sign of progress: many times what its
// size should, and at least a minute. Of one that hung parts get less time, but for the
// last attempt at a record. It is 0 while nobody knows.
func (l *Ledger) patience(t *task) time.Duration {
	usual := t.usual()
	switch last := t.spent+1 >= t.work.job.attempts(); {
	case t.kind != plan.KindProcess, usual == 0 && !t.alone: // others wait for one that has a worker for itself
		return 0
	case t.timed && !(t.single && last):
		return max(stuckTimes*usual, l.cfg.StuckPart)
	}
	return max(stuckTimes*usual, l.cfg.Stuck)
}

// stuckTimes is how many times longer than usual a batch may take.
const stuckTimes = 10

// usual is how long batches of a size take that are slow; 0 while none was done: how fast the
// first ones read says nothing of how long they compute. Only where others wait for them, to
// know whether it is they that are bad, there is nothing better.
func (t *task) usual() time.Duration {
	if len(t.work.pace.worker) == 0 && t.work.durable.Batches == 0 && !t.work.parked {
		return 0
	}
	return time.Duration(min(t.work.pace.slowest()*float64(t.to-t.from), 3600) * 1e9)
}
