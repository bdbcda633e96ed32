package ledger

import (
	"cmp"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// blocked returns the reason why no batch of a stage may be leased now, or why.Nothing.
func (l *Ledger) blocked(k *work) why.Reason {
	j, r := k.job, l.stageBlocked(k)
	if r.Kind == why.Nothing && j.user.full() {
		return why.Reason{Kind: why.Quota, Name: j.user.name, N: j.user.quota}
	}
	return r
}

// stageBlocked is like blocked, but ignores the user's quota. Jobs stay queued while their user is at the quota.
func (l *Ledger) stageBlocked(k *work) why.Reason {
	j := k.job
	due := j.Submitted.Add(j.Settings.Delay.AsDuration())
	switch {
	case j.failing.blocks():
		return why.Reason{Kind: why.Failing}
	case j.Uploading:
		return why.Reason{Kind: why.Uploading}
	case l.earlierOf(j) != nil:
		return why.Reason{Kind: why.Earlier}
	case j.Paused:
		return why.Reason{Kind: why.Paused}
	case j.awaitedHolder() != nil:
		return why.Reason{Kind: why.Holder, Name: string(j.awaitedHolder().worker)}
	case k.full() || j.leases >= l.coresFor(k):
		return why.Reason{Kind: why.Limit, N: k.countedLeases()}
	case l.now < due && k.scans():
		return why.Reason{Kind: why.Delay, For: due.Sub(l.now)}
	}
	if l.breakerBlocks(k) {
		return why.Reason{Kind: why.Alike, Name: k.breaker.reason, N: len(k.breaker.failed.List), For: max(k.breaker.until.Sub(l.now), 0)}
	}
	return l.awaitsRoom(k)
}

// full reports whether the user is at the slot quota.
func (u *user) full() bool { return u.quota > 0 && u.slots >= u.quota }

// fit returns the first reason why a worker may not have a batch now, or why.Nothing. Granting and
// Explain both use it.
func (l *Ledger) fit(t *task, w *workers.Worker) why.Reason {
	if r := l.blocked(t.work); r.Kind != why.Nothing {
		return r
	}
	if r := l.canFinish(t, w); r.Kind != why.Nothing {
		return r
	}
	if t.isolated && w.Leases > 0 || t.wantsAll() && l.occupied(w) {
		return why.Reason{Kind: why.Alone}
	}
	if l.crampedOn(t, w) {
		return why.Reason{Kind: why.Cramped}
	}
	if l.reservedForOthers(w, t) {
		return why.Reason{Kind: why.Reserved}
	}
	if l.needsNoSlot(t, w) || l.fillsCores(t.work, w) {
		return why.Reason{Kind: why.Limit, N: t.work.job.leases}
	}
	if l.wouldLoadAgain(t.work, w) {
		return why.Reason{Kind: why.NotLoaded}
	}
	if demand := w.Demand(); demand != workers.NoDemand { // this includes a quarantined worker on trial
		if r := l.lacksRoom(t.work, w); r.Kind != why.Nothing {
			return r
		}
		mayWait := demand != workers.Ahead || l.mayWaitAt(t, w)
		if !mayWait || l.isolating(w) != nil {
			return why.Reason{Kind: why.Busy}
		}
		return why.Reason{}
	}
	switch w.State() {
	case pb.WorkerState_WORKER_STATE_READY:
		if r := l.lacksRoom(t.work, w); r.Kind == why.GPUsTaken {
			return r
		}
		return why.Reason{Kind: why.Busy}
	case pb.WorkerState_WORKER_STATE_CORDONED:
		return why.Reason{Kind: why.Cordoned}
	case pb.WorkerState_WORKER_STATE_DRAINING:
		return why.Reason{Kind: why.Draining}
	case pb.WorkerState_WORKER_STATE_SUSPECTED:
		return why.Reason{Kind: why.Suspected}
	case pb.WorkerState_WORKER_STATE_QUARANTINED:
		return why.Reason{Kind: why.Quarantined}
	}
	return why.Reason{Kind: why.Away}
}

// mayWaitAt reports whether a batch may be queued at a busy worker. This is not allowed on a worker that runs a
// stream's keeper, because the batch would take the keeper's slot at the next checkpoint.
func (l *Ledger) mayWaitAt(t *task, w *workers.Worker) bool {
	h := l.loads[w]
	prefetches := !h.stalled && h.keepers == 0
	return prefetches && t.short(w) && l.endsInTime(t, w, w.Taken/w.Slots+1)
}

// occupied reports whether a worker has a lease other than a stream's keeper.
func (l *Ledger) occupied(w *workers.Worker) bool {
	return w.Leases > 0 && w.Leases > l.loads[w].keepers
}

// canRun returns why a worker can't run a batch even with a free slot, or why.Nothing.
func (l *Ledger) canRun(t *task, w *workers.Worker) why.Reason {
	k := t.work
	if r := k.group.missing(w); r.Kind != why.Nothing {
		return r
	}
	if x := k.excluded.find(w, l.now); x != nil {
		return why.Reason{Kind: failures[x.class].reason, Name: x.reason}
	}
	if x := t.excluded.find(w, l.now); x != nil && t.kind == plan.KindExecute {
		return why.Reason{Kind: failures[x.class].reason, Name: x.reason}
	} else if x != nil && (!plan.SearchesBadRecord(t.kind) || failures[x.class].excludes != fromBatch) {
		return why.Reason{Kind: failures[x.class].reason}
	}
	if d := l.awaitedDoubt(t); d != nil && d.host == w.Host {
		return why.Reason{Kind: why.Doubted, Name: w.Host}
	}
	return why.Reason{}
}

// exclusion bars a worker from a batch or a stage.
type exclusion struct {
	worker plan.WorkerID
	pool   *pool // the worker's pool, whose other workers may fail too; may be nil
	// An exclusion ends at the time until. If until is Never, it ends when this incarnation of the worker ends.
	incarnation uint64
	until       plan.Time
	class       plan.Class // of the failure
	reason      string
	causes      []*pb.Note
}

func (x *exclusion) applies(w *workers.Worker, now plan.Time) bool {
	if x.worker != w.Worker {
		return false
	}
	if x.until == plan.Never {
		return x.incarnation == w.Incarnation
	}
	return now < x.until
}

type exclusions []exclusion

// find returns the exclusion that applies to a worker now, or nil.
func (list exclusions) find(w *workers.Worker, now plan.Time) *exclusion {
	for i := range list {
		if x := &list[i]; x.applies(w, now) {
			return x
		}
	}
	return nil
}

// add adds an exclusion, and replaces any earlier one of the same worker.
func (list *exclusions) add(x exclusion) {
	*list = append(slices.DeleteFunc(*list, func(o exclusion) bool { return o.worker == x.worker }), x)
}

// uncut returns the stage's first free range, and whether it may be leased.
func (l *Ledger) uncut(k *work) (from, to plan.Position, ok bool) {
	if !k.inputsFit() {
		return 0, 0, false
	}
	i := 0
	if k.withheld > 0 {
		i = k.free.After(k.withheld)
	}
	if i >= len(k.free.List) {
		return 0, 0, false
	}
	from = max(k.free.List[i].From, k.withheld)
	to = k.wholeCalls(from, k.free.List[i].To)
	return from, to, from < to && from <= l.readable(k)
}

// leasable reports whether the position of a ready batch allows leasing it now.
func (l *Ledger) leasable(t *task) bool {
	k := t.work
	return t.from >= k.withheld && t.from <= l.readable(k) && k.inputsFit()
}

// inputsFit reports whether a lease can carry the stage's inputs.
func (k *work) inputsFit() bool { return !k.unpacked && !k.tooManyInputs }

// unorderedLead multiplies UnreadOutputs for an unordered result. Such a result needs a higher limit, because
// outputs after a slow batch still count as unread when they have been sent.
const unorderedLead = 50

// readable returns the last position at which a batch may start. In a serial stage, that is the end of the
// previous batch. When too much of a read-once result is unread, only the batch that the reader waits for may
// start. Outputs that were already sent don't count toward UnreadOutputs.
func (l *Ledger) readable(k *work) plan.Position {
	g := k.durable
	if k.role == roleStream {
		return g.Front
	}
	if consumer := k.consumer(); consumer != nil {
		return min(l.feedable(k, consumer), k.job.failing.lastBefore(k.stage))
	}
	read, most := max(k.job.Read, k.job.sent), l.cfg.UnreadOutputs
	if k.job.Unordered(k.stage) {
		most *= unorderedLead
	}
	hasReader := g.Apart && !k.plan.GetFeeds() && !k.job.HasHolders() // see MayLoseResult
	if !hasReader || g.Bytes < l.cfg.UnreadBytes && len(g.Done.List)-g.Done.After(read) < most {
		return k.enoughAt()
	}
	if read == g.Front {
		return g.Front
	}
	return -1
}

// cutFor sizes a batch for a worker at the start of a free range. It doesn't add the task.
func (l *Ledger) cutFor(k *work, w *workers.Worker, from, to plan.Position) task {
	ask := l.askFor(k, k.pace.of(w))
	t := task{work: k, kind: k.kind(), from: from, to: l.batchEnd(k, from, to, ask)}
	if ask.Speed > 0 && !l.endsInTime(&t, w, 1) {
		// Use only half of the time left, because the cut may fall later than requested.
		fits := k.pace.withLink(w) * (w.Until.Sub(l.now) - endSlack).Seconds() / 2
		ask.Most = plan.Position(max(min(fits, float64(t.to-from)), 1))
		t.to = min(t.to, l.batchEnd(k, from, to, ask))
	}
	return t
}

// askFor returns the inputs for sizing a stage's next batch at a speed.
func (l *Ledger) askFor(k *work, speed float64) cut.Ask {
	ask := cut.Ask{Left: k.free.Size, Slots: l.slotsFor(k), Speed: speed, Most: k.durable.Most, Shared: k.input.Shared, Costly: k.wasRecut || k.runsUsersCode()}
	if ask.Most > 0 { // if a larger batch succeeded, the memory problem was a record, not the size
		ask.Most = max(ask.Most, k.durable.Largest)
	}
	// Count the slots that pools will add, or a pool's first worker would get the whole stage.
	if bySlots := speed == 0 || k.partitioned(); bySlots && ask.Costly {
		ask.Slots = max(ask.Slots, l.expectedSlots(k))
	}
	return ask
}

// batchEnd returns the end of a batch at the start of a free range.
func (l *Ledger) batchEnd(k *work, from, to plan.Position, ask cut.Ask) plan.Position {
	switch {
	case k.partitioned():
		return k.input.End(from, to, &l.cfg.Sizes, l.cfg.LoneBytes, ask)
	case !k.hasRecords():
		return to
	case k.sizedByCalls():
		if k.limited() {
			ask.Most = min(cmp.Or(ask.Most, endOfInput), k.callsForLimit(ask.Slots))
		} else {
			ask.Enough = l.mostFor(k)
		}
		return k.callPace.End(k.layout, from, to, &l.cfg.Sizes, ask)
	case k.limited():
		probe := k.layout.Probe(&l.cfg.Sizes, k.plan.GetPrefixLimit(), k.durable.Front, ask.Slots)
		ask.Most = min(cmp.Or(ask.Most, probe), probe)
	}
	return k.layout.End(from, to, &l.cfg.Sizes, ask)
}

// pace is the speed of workers in a stage, in positions per second of their own time. It is 0 while unknown.
type pace struct {
	mean   float64
	link   float64 // additional seconds per position spent on a network link
	worker map[plan.WorkerID]float64
}

// smoothing is the weight of a new measurement.
const smoothing = 0.3

func (p *pace) learn(w *workers.Worker, positions plan.Position, took, onLink plan.Duration) {
	measured := float64(positions) / max(took.Seconds(), 1e-6)
	link := onLink.Seconds() / float64(max(positions, 1))
	smooth := func(old float64) float64 {
		if old == 0 {
			return measured
		}
		return old + smoothing*(measured-old)
	}
	if p.worker == nil {
		p.worker, p.link = map[plan.WorkerID]float64{}, link
	}
	p.link += smoothing * (link - p.link)
	p.mean, p.worker[w.Worker] = smooth(p.mean), smooth(p.worker[w.Worker])
	w.Speed += smoothing * (measured/p.mean - w.Speed)
}

// guess estimates the pace from a previous leader's totals or a running batch's progress.
func (p *pace) guess(positions float64, took time.Duration) {
	if positions > 0 && took > 0 {
		p.mean = positions / took.Seconds()
	}
}

// of returns a worker's pace. Without a measurement, it scales the mean by the worker's speed.
func (p *pace) of(w *workers.Worker) float64 {
	if own := p.worker[w.Worker]; own > 0 {
		return own
	}
	return p.mean * w.Speed
}

// withLink returns a worker's pace, including the time spent on a network link.
func (p *pace) withLink(w *workers.Worker) float64 {
	own := p.of(w)
	return own / (1 + own*p.link)
}

// estimate returns the batch's expected duration on a worker, or 0 if it is unknown.
func (t *task) estimate(w *workers.Worker) plan.Duration { return t.timeAt(t.work.pace.withLink(w)) }

// ownEstimate is estimate without the time on a link.
func (t *task) ownEstimate(w *workers.Worker) plan.Duration { return t.timeAt(t.work.pace.of(w)) }

// timeAt returns the batch's duration at a pace, or 0 if it is unknown.
func (t *task) timeAt(speed float64) plan.Duration {
	if speed == 0 || t.kind != t.work.kind() { // the pace says nothing about executors, or the search for a bad record
		return 0
	}
	return plan.Duration(min(float64(t.to-t.from)/speed, 3600) * 1e9)
}

// short reports whether a batch may wait at a busy worker. Long batches wait at the coordinator,
// where the next free slot can take them.
func (t *task) short(w *workers.Worker) bool {
	d := t.estimate(w)
	return d > 0 && d <= w.Ahead && !t.mayShare()
}
