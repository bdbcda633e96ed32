package ledger

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// holds says why nothing of a job may be leased at all, if that is so.
func (l *Ledger) holds(j *job) why.Reason {
	r := l.jobHolds(j)
	if r.Kind == why.Nothing && j.user.full() {
		return why.Reason{Kind: why.Quota, Name: j.user.name, N: j.user.quota}
	}
	return r
}

// jobHolds is holds without the user's quota. Jobs stay queued while their user is at the quota.
func (l *Ledger) jobHolds(j *job) why.Reason {
	due := j.Submitted.Add(j.Settings.Delay)
	switch {
	case j.Uploading:
		return why.Reason{Kind: why.Uploading}
	case j.Paused:
		return why.Reason{Kind: why.Paused}
	case j.full():
		return why.Reason{Kind: why.Limit, N: j.leases}
	case l.now < due && j.work.stage == 1:
		return why.Reason{Kind: why.Delay, For: due.Sub(l.now)}
	}
	if k := j.work; l.broken(k) {
		return why.Reason{Kind: why.Alike, Name: k.breaker.said, N: len(k.breaker.failed.List), For: max(k.breaker.until.Sub(l.now), 0)}
	}
	return why.Reason{}
}

// full says whether a job has all leases that it may have.
func (j *job) full() bool {
	limit := int(j.Settings.MaxConcurrency)
	return limit > 0 && j.leases >= limit
}

// full says the same of a user, and his slots.
func (u *user) full() bool { return u.quota > 0 && u.slots >= u.quota }

// fit says whether a worker may have a batch now, or the first reason why not.
// Granting asks it, and so does whoever wants to know why something waits.
func (l *Ledger) fit(t *task, w *workers.Worker) why.Reason {
	if r := l.holds(t.work.job); r.Kind != why.Nothing {
		return r
	}
	if r := l.suits(t, w); r.Kind != why.Nothing {
		return r
	}
	if t.wantsAll() && l.occupied(w) {
		return why.Reason{Kind: why.Alone}
	}
	if l.kept(w, t) {
		return why.Reason{Kind: why.Kept}
	}
	if hunger := w.Hunger(); hunger != workers.Sated { // who is on trial may have one, too
		if hunger == workers.Ahead && (!t.short(w) || l.hands[w].stalled) {
			return why.Reason{Kind: why.Busy}
		}
		return why.Reason{}
	}
	switch w.State() {
	case workers.StateReady:
		return why.Reason{Kind: why.Busy}
	case workers.StateCordoned:
		return why.Reason{Kind: why.Cordoned}
	case workers.StateDraining:
		return why.Reason{Kind: why.Draining}
	case workers.StateSuspected:
		return why.Reason{Kind: why.Suspected}
	case workers.StateQuarantined:
		return why.Reason{Kind: why.Quarantined}
	}
	return why.Reason{Kind: why.Away}
}

// occupied says whether a worker does anything that ends some time.
func (l *Ledger) occupied(w *workers.Worker) bool {
	return w.Leases > 0 && slices.ContainsFunc(l.hands[w].leases, func(x *lease) bool { return !x.task.work.isSerial() })
}

// suits says whether a worker can do a batch, however busy it is, or why not.
func (l *Ledger) suits(t *task, w *workers.Worker) why.Reason {
	k := t.work
	if r := k.pool.missing(w); r.Kind != why.Nothing {
		return r
	}
	if x := k.excluded.find(w, l.now); x != nil {
		return why.Reason{Kind: failures[x.class].said, Name: x.said}
	}
	if x := t.excluded.find(w, l.now); x != nil && (t.kind < plan.KindHalve || failures[x.class].excludes != fromBatch) {
		return why.Reason{Kind: failures[x.class].said}
	}
	return why.Reason{}
}

// exclusion keeps a worker from a batch, or from a stage.
type exclusion struct {
	worker plan.WorkerID
	// incarnation of its process that is meant, where the exclusion lasts as long
	// as that, and until when it lasts otherwise.
	incarnation uint64
	until       plan.Time
	fence       plan.Fence // of the attempt that failed
	class       plan.Class // of what it said
	said        string
}

func (x *exclusion) applies(w *workers.Worker, now plan.Time) bool {
	return x.worker == w.Worker && now < x.until && (x.until != plan.Never || x.incarnation == w.Incarnation)
}

type exclusions []exclusion

// find returns what keeps a worker out now, nil for nothing.
func (list exclusions) find(w *workers.Worker, now plan.Time) *exclusion {
	for i := range list {
		if x := &list[i]; x.applies(w, now) {
			return x
		}
	}
	return nil
}

// add keeps a worker out, in place of what was said of it before.
func (list *exclusions) add(x exclusion) {
	*list = append(slices.DeleteFunc(*list, func(o exclusion) bool { return o.worker == x.worker }), x)
}

// uncut returns the first range of a stage that nobody has and that may be
// leased.
func (l *Ledger) uncut(k *work) (from, to plan.Position, ok bool) {
	if k.inline > l.cfg.MaxInline {
		return 0, 0, false
	}
	i := 0
	if k.withheld > 0 {
		i = k.free.After(k.withheld)
	}
	if i >= len(k.free.List) {
		return 0, 0, false
	}
	from, to = max(k.free.List[i].From, k.withheld), k.free.List[i].To
	return from, to, from <= l.readable(k)
}

// leasable says whether a batch that was cut before may be leased again, as far as
// its place is concerned.
func (l *Ledger) leasable(t *task) bool {
	return t.from >= t.work.withheld && t.from <= l.readable(t.work)
}

// isSerial says whether each batch of a stage needs the output of the one before.
func (k *work) isSerial() bool { return k.plan != nil && k.plan.Cut.Serial }

// readable is the last position where a batch may begin. In a serial stage that is
// where the last one has ended. And a result that goes as it is read must not pile up:
// over the bound its job gets nothing more but what the reader waits for; there is
// always room for that. What is on its way to him is kept, and does not count: he may have
// it all.
func (l *Ledger) readable(k *work) plan.Position {
	g := k.durable
	if k.isSerial() {
		return g.Front
	}
	read := max(k.job.Read, k.job.sent)
	if !g.Apart || g.Bytes < l.cfg.UnreadBytes && len(g.Done.List)-g.Done.After(read) < l.cfg.UnreadOutputs {
		return g.Width
	}
	if read == g.Front {
		return g.Front
	}
	return -1
}

// cutFor returns the batch at the start of a range that nobody has, as large as is
// right for a worker. It is not made yet.
func (l *Ledger) cutFor(k *work, w *workers.Worker, from, to plan.Position) task {
	t := task{work: k, kind: k.kind, from: from, to: to}
	if k.stage != 1 || k.plan.Input == plan.InputCollect {
		return t
	}
	y, slots := k.job.Layout(), l.slotsFor(k)
	most := k.durable.Most
	if most > 0 { // where others as large are done, it was a record that needs much
		most = max(most, k.durable.Largest)
	}
	if limit := k.plan.PrefixLimit; limit != nil {
		probe := y.Probe(&l.cfg.Sizes, *limit, k.durable.Front, slots)
		if most == 0 || probe < most {
			most = probe
		}
	}
	t.to = y.End(from, to, &l.cfg.Sizes, cut.Ask{Left: k.free.Size, Slots: slots, Speed: k.pace.of(w), Most: most})
	return t
}

// pace is how fast workers are at a stage, in positions a second; 0 while that is
// not known.
type pace struct {
	mean   float64
	worker map[plan.WorkerID]float64
	lately [32]float64 // seconds a position of the last batches
	n      int
}

// smoothing is the weight of a new measure.
const smoothing = 0.3

func (p *pace) learn(w *workers.Worker, positions plan.Position, took plan.Duration) {
	measured := float64(positions) / max(took.Seconds(), 1e-6)
	smooth := func(old float64) float64 {
		if old == 0 {
			return measured
		}
		return old + smoothing*(measured-old)
	}
	if p.worker == nil {
		p.worker = map[plan.WorkerID]float64{}
	}
	p.mean, p.worker[w.Worker] = smooth(p.mean), smooth(p.worker[w.Worker])
	w.Speed += smoothing * (measured/p.mean - w.Speed)
	p.lately[p.n%len(p.lately)] = 1 / measured
	p.n++
}

// guess takes what is known before a batch is done: by what another leader has left, or by
// how far the first one is. Slow ones take some times as long.
func (p *pace) guess(positions float64, took time.Duration) {
	if positions > 0 && took > 0 {
		p.mean = positions / took.Seconds()
		p.lately[0], p.n = 4/p.mean, 1
	}
}

// slowest returns how many seconds a position took in the slowest of the last batches; 0
// while there is none.
func (p *pace) slowest() float64 { return slices.Max(p.lately[:]) }

// of returns a worker's pace, or what follows from the mean of all while its own is not
// known.
func (p *pace) of(w *workers.Worker) float64 {
	if own := p.worker[w.Worker]; own > 0 {
		return own
	}
	return p.mean * w.Speed
}

// estimate returns about how long a batch will take a worker; 0 while nobody
// knows.
func (t *task) estimate(w *workers.Worker) plan.Duration {
	speed := t.work.pace.of(w)
	if speed == 0 || t.kind >= plan.KindHalve {
		return 0
	}
	return plan.Duration(min(float64(t.to-t.from)/speed, 3600) * 1e9)
}

// short says whether a batch may wait at a worker whose slots are taken: long ones
// wait at the coordinator, where they are free for whoever comes.
func (t *task) short(w *workers.Worker) bool {
	d := t.estimate(w)
	return d > 0 && d <= w.Ahead
}
