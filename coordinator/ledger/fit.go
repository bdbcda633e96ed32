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
func (l *Ledger) blocked(k *stage) why.Reason {
	j, r := k.job, l.stageBlocked(k)
	if r.Kind == why.Nothing && j.user.full() {
		return why.Reason{Kind: why.Quota, Name: j.user.name, N: j.user.quota}
	}
	return r
}

// stageBlocked is like blocked, but ignores the user's quota, so that jobs stay queued while their user is at the
// quota.
func (l *Ledger) stageBlocked(k *stage) why.Reason {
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

// fit returns the first reason why a batch can't be leased to a worker now, or why.Nothing. It is used both to
// grant leases and to explain why a job waits.
func (l *Ledger) fit(t *batch, w *workers.Worker) why.Reason {
	if r := l.blocked(t.stage); r.Kind != why.Nothing {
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
	if l.needsNoSlot(t, w) || l.fillsCores(t.stage, w) {
		return why.Reason{Kind: why.Limit, N: t.stage.job.leases}
	}
	if l.wouldLoadAgain(t.stage, w) {
		return why.Reason{Kind: why.NotLoaded}
	}
	// A quarantined worker that is due for a trial batch has demand too.
	if demand := w.Demand(); demand != workers.NoDemand {
		if r := l.lacksRoom(t.stage, w); r.Kind != why.Nothing {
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
		if r := l.lacksRoom(t.stage, w); r.Kind == why.GPUsTaken {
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
func (l *Ledger) mayWaitAt(t *batch, w *workers.Worker) bool {
	h := l.loads[w]
	prefetches := !h.stalled && h.keepers == 0
	return prefetches && t.short(w) && l.endsInTime(t, w, w.Taken/w.Slots+1)
}

// occupied reports whether a worker has a lease other than a stream's keeper.
func (l *Ledger) occupied(w *workers.Worker) bool {
	return w.Leases > 0 && w.Leases > l.loads[w].keepers
}

// canRun returns why a worker can't run a batch even with a free slot, or why.Nothing.
func (l *Ledger) canRun(t *batch, w *workers.Worker) why.Reason {
	k := t.stage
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
	// pool is the worker's pool, or nil. The pool's other workers may fail in the same way.
	pool *pool
	// The field until is the time at which the exclusion ends. If it is Never, the exclusion ends when the
	// worker's process with this incarnation number ends.
	incarnation uint64
	until       plan.Time
	class       plan.Class // the class of the failure that caused the exclusion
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

// add adds an exclusion to the list. It replaces any earlier exclusion of the same worker.
func (list *exclusions) add(x exclusion) {
	*list = append(slices.DeleteFunc(*list, func(o exclusion) bool { return o.worker == x.worker }), x)
}

// uncut returns the stage's first free range, and whether it may be leased.
func (l *Ledger) uncut(k *stage) (from, to plan.Position, ok bool) {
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

// leasable reports whether a ready batch may be leased now, judging only by its position in the stage.
func (l *Ledger) leasable(t *batch) bool {
	k := t.stage
	return t.from >= k.withheld && t.from <= l.readable(k) && k.inputsFit()
}

// inputsFit reports whether the stage's inputs are few and small enough to be sent in a lease.
func (k *stage) inputsFit() bool { return !k.unpacked && !k.tooManyInputs }

// unorderedLead is the factor by which UnreadOutputs is raised for an unordered result. Such a result needs a
// higher limit: the outputs that follow a slow batch count as unread even after they have been sent.
const unorderedLead = 50

// readable returns the last position at which a batch may start. In a serial stage, that is the end of the
// previous batch. For a read-once result, it applies backpressure: if too much of the result is unread, only the
// batch that the reader needs next may start. Outputs that were already sent don't count toward UnreadOutputs.
func (l *Ledger) readable(k *stage) plan.Position {
	g := k.durable
	if k.role == roleStream {
		return g.Front
	}
	if consumer := k.consumer(); consumer != nil {
		return min(l.feedable(k, consumer), k.job.failing.lastBefore(k.index))
	}
	read, most := max(k.job.Read, k.job.sent), l.cfg.UnreadOutputs
	if k.job.Unordered(k.index) {
		most *= unorderedLead
	}
	// While workers hold outputs, no client may read the result (see MayLoseResult), so don't wait for a reader.
	hasReader := g.Apart && !k.plan.GetFeeds() && !k.job.HasHolders()
	if !hasReader || g.Bytes < l.cfg.UnreadBytes && len(g.Done.List)-g.Done.After(read) < most {
		return k.enoughAt()
	}
	if read == g.Front {
		return g.Front
	}
	return -1
}

// cutFor returns a batch that starts at the beginning of a free range, and is sized for the given worker. It
// doesn't add the batch to the stage's batches.
func (l *Ledger) cutFor(k *stage, w *workers.Worker, from, to plan.Position) batch {
	ask := l.askFor(k, k.pace.of(w))
	t := batch{stage: k, kind: k.kind(), from: from, to: l.batchEnd(k, from, to, ask)}
	if ask.Speed > 0 && !l.endsInTime(&t, w, 1) {
		// Size the batch for only half of the worker's remaining time, because the batch may end at a later
		// position than requested.
		fits := k.pace.withLink(w) * (w.Until.Sub(l.now) - endSlack).Seconds() / 2
		ask.Most = plan.Position(max(min(fits, float64(t.to-from)), 1))
		t.to = min(t.to, l.batchEnd(k, from, to, ask))
	}
	return t
}

// askFor collects the values that package cut needs to size a stage's next batch for a worker of the given speed.
func (l *Ledger) askFor(k *stage, speed float64) cut.Ask {
	ask := cut.Ask{Left: k.free.Size, Slots: l.slotsFor(k), Speed: speed, Most: k.durable.Most, Shared: k.input.Shared, Costly: k.wasRecut || k.runsUsersCode()}
	// Raise the size limit to the largest successful batch. If such a batch fitted into memory, the earlier
	// failure was caused by a record and not by the batch size.
	if ask.Most > 0 {
		ask.Most = max(ask.Most, k.durable.Largest)
	}
	// Also count the slots that pools will add. Otherwise a pool's first worker would get the whole stage.
	if bySlots := speed == 0 || k.partitioned(); bySlots && ask.Costly {
		ask.Slots = max(ask.Slots, l.expectedSlots(k))
	}
	return ask
}

// batchEnd returns the end position for a new batch that starts at the beginning of a free range.
func (l *Ledger) batchEnd(k *stage, from, to plan.Position, ask cut.Ask) plan.Position {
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

// pace is the speed of workers in a stage, in positions per second. It excludes the time spent waiting for a
// network link. It is 0 while unknown.
type pace struct {
	mean   float64
	link   float64 // additional seconds per position spent on a network link
	worker map[plan.WorkerID]float64
}

// smoothing is the weight of a new measurement in the moving average of a pace.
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

// of returns a worker's pace in the stage. If the worker has no measurement yet, it returns the stage's mean pace,
// scaled by the worker's relative speed.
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
func (t *batch) estimate(w *workers.Worker) plan.Duration { return t.timeAt(t.stage.pace.withLink(w)) }

// ownEstimate is like estimate, but excludes the time spent waiting for a network link.
func (t *batch) ownEstimate(w *workers.Worker) plan.Duration { return t.timeAt(t.stage.pace.of(w)) }

// timeAt returns the batch's duration at a pace, or 0 if it is unknown.
func (t *batch) timeAt(speed float64) plan.Duration {
	// The pace applies only to the stage's normal batches, not to executors or to searches for a bad record.
	if speed == 0 || t.kind != t.stage.kind() {
		return 0
	}
	return plan.Duration(min(float64(t.to-t.from)/speed, 3600) * 1e9)
}

// short reports whether a batch is short enough to be queued at a busy worker. Long batches wait at the
// coordinator instead, where the next free slot on any worker can take them.
func (t *batch) short(w *workers.Worker) bool {
	d := t.estimate(w)
	return d > 0 && d <= w.Ahead && !t.mayShare()
}
