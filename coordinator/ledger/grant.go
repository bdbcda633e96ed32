package ledger

import (
	"cmp"
	"math"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/factsv1"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// workerLoad is the ledger's scheduling state for one worker. Its leases are in grant order.
type workerLoad struct {
	leases      []*lease
	groups      []*group  // the groups that the worker is a member of
	due         plan.Time // when the worker's next timer fires
	reservation reservation
	awaited     awaited
	seats       []seat
	keepers     int           // how many of the leases are keepers
	idle        []idleProcess // the worker's idle processes, oldest first
	// stalled stops the ledger from queueing leases at the worker, until the worker has a free slot again.
	stalled bool
}

// match grants leases at the end of a step. It serves the workers that the step's event has affected (see wake).
// If new work has appeared, it also offers that work to all other workers, starting with the idle workers.
func (l *Ledger) match() {
	l.feedWoken()
	for again := true; again; again = l.newWork {
		for l.newWork {
			l.newWork = false
			l.offerRound()
			l.feedWoken()
		}
		// Guest leases can bring a job to its concurrency limit. The job then frees its reserved worker for other
		// work, so the loop may repeat.
		l.inviteGuests()
	}
	clear(l.woken)
	l.woken = l.woken[:0]
}

// feedWoken grants leases to the workers that this step has woken. If there is new work, it is offered to free
// slots before any of it is queued at a busy worker.
func (l *Ledger) feedWoken() {
	for _, w := range l.woken {
		for (w.Demand() != workers.Ahead || !l.newWork) && l.feed(w) {
		}
	}
}

// offerRound offers one lease to each worker that wants work. If any worker takes a lease, it schedules another
// round.
func (l *Ledger) offerRound() {
	if !l.hasDemand() {
		return
	}
	for h := range workers.Demands {
		for w := range l.fleet.WithDemand(h) {
			if granted := l.feed(w); granted {
				l.fleet.MoveToBack(w)
				l.newWork = true
				if !l.hasDemand() {
					return
				}
			} else if h == workers.Ahead {
				// Skip the remaining busy workers. Each asks for work when one of its leases ends.
				return
			}
		}
	}
}

// feed grants a worker its next lease, and reports whether it did. If the worker is busy and the next batch is too
// long to be queued there, the worker gets no lease at all. If it got a shorter batch instead, short batches would
// take every slot that becomes free, and the long batch would starve.
func (l *Ledger) feed(w *workers.Worker) bool {
	if w.Demand() == workers.NoDemand {
		return false
	}
	l.loads[w].awaited = awaited{}
	if seated := l.fillSeat(w); seated {
		return true
	}
	// whole is a batch that needs the whole worker. Other batches of the same priority go first.
	var whole *batch
	for j := range l.fairTurns(w) {
		if whole != nil && j.Settings.Priority < whole.stage.job.Settings.Priority {
			break
		}
		switch t, busy := l.chooseOf(j, w); {
		case t != nil && t.wantsAll() && l.loads[w].reservation.yields(l.now):
			whole = cmp.Or(whole, t)
		case t != nil:
			l.grant(t, w)
			return true
		case busy:
			return false
		default:
			l.await(j.firstOffered(), w)
		}
	}
	if whole != nil {
		l.grant(whole, w)
	}
	return whole != nil
}

// choose returns the stage's first batch that can run on a worker. It prefers a ready batch to cutting a new
// batch. If the batch could run but the worker has no free slot, choose returns nil, and the result busy is true.
func (l *Ledger) choose(k *stage, w *workers.Worker) (t *batch, busy bool) {
	if l.lacksExecutor(k) {
		t = k.newExecutor()
		if reason := l.fit(t, w).Kind; reason != why.Nothing {
			return nil, reason == why.Busy
		}
		return t, false
	}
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
			l.reserve(k.job, w)
		}
	}
	return l.chooseNew(k, w)
}

// chooseNew is like choose, but cuts a new batch from the stage's free positions.
func (l *Ledger) chooseNew(k *stage, w *workers.Worker) (t *batch, busy bool) {
	from, to, ok := l.uncut(k)
	if !ok {
		return nil, false
	}
	next := l.cutFor(k, w, from, to)
	if reason := l.fit(&next, w).Kind; reason != why.Nothing {
		return nil, reason == why.Busy
	}
	return l.addBatch(k, next.from, next.to), false
}

// spreads reports whether a batch should use several slots, because it covers its whole stage and is large enough.
func (l *Ledger) spreads(t *batch) bool {
	// Such a batch makes one call at a time, so it can't use more slots.
	if t.stage.mayStop() {
		return false
	}
	return t.lone() && (t.stage.partitioned() || l.bytesOf(t) >= l.cfg.LoneBytes)
}

// takesFreeSlots reports whether a batch that can use several slots gets all free slots of its worker. A batch
// with many slots is the first to be preempted. So a batch gets only one slot if it was preempted before. The same
// applies if the batch can't be rerun and other users may need the slots.
func (l *Ledger) takesFreeSlots(t *batch) bool {
	mayRiskPreemption := !t.runsOnce() || l.cfg.LoneWorker
	return l.spreads(t) && t.slots == usualSlots && mayRiskPreemption
}

// grant leases a batch to a worker that has credit.
func (l *Ledger) grant(t *batch, w *workers.Worker) {
	k, slots := t.stage, t.stage.slotsOn(w)
	if t.wantsAll() || l.takesFreeSlots(t) {
		slots = w.Free()
		if u := k.job.user; u.quota > 0 && !t.wantsAll() {
			slots = min(slots, u.quota-u.slots)
		}
		slots = max(slots, 1)
	}
	w.Credit--
	l.meterSlots(k)
	l.grantSlots(t, w, slots)
}

// grantSlots leases a batch with the given number of slots. The number is 0 for a guest, which shares another
// lease's slot. All new leases are created here. Leases that a worker already has are taken over by adopt.
func (l *Ledger) grantSlots(t *batch, w *workers.Worker, slots int) {
	l.lastLease++
	k := t.stage
	if k.breaker.until > 0 {
		k.breaker.began, k.breaker.ancestor = l.now, t.ancestor()
		l.scheduleJob(k.job, l.now.Add(l.cfg.Stuck), l.jobDue)
	}
	if j := k.job; j.Settings.Replaces != 0 && j.Checkpoint() == nil {
		// The lease depends on the plan or the latest checkpoint of the replaced job, so include all facts so far
		// in its basis.
		k.basis = l.state.Facts
	}
	gpus := l.freeGPUs(k, w)
	x := l.assign(t, w, plan.Fence{Log: l.log, Term: l.term, Lease: l.lastLease, Basis: k.basis}, slots)
	x.gpus = gpus
	l.takeProcess(x)
	g := Grant{Worker: w.Worker, Session: w.Session, Lease: l.describe(x)}
	g.Lease.PostponesLast = l.postponesLast(x.batch, w)
	// A commit changes the output and can't be undone, so its grant must wait for the log.
	if k.commits() {
		g.After = k.basis
	}
	if t.runsOnce() {
		l.logStart(x)
		g.After = l.state.Facts
	}
	if t.kind == plan.KindProcess {
		l.handOut(t)
		g.After = max(g.After, k.handedOutBy(t.to), t.retryLogged)
	}
	l.order(g)
}

// handOut logs a HandedOut fact, which raises the position up to which the stage may be leased. The position rises
// in fixed steps. The fact is logged when the leases come within half a step of the current limit. So the fact is
// usually durable before a grant needs it.
func (l *Ledger) handOut(t *batch) {
	k := t.stage
	at, step := k.durable.HandedOut, k.durable.Step()
	if t.to+step/2 <= at || at >= k.durable.Width {
		return
	}
	r := t.rangeOf()
	r.To = min(max(t.to, at)+step, k.durable.Width)
	l.record(&facts.HandedOut{Range: r.Proto()})
	k.handOuts = append(k.handOuts, handOut{beyond: at, facts: l.state.Facts})
}

// handOut remembers a HandedOut fact that this leader has logged. Such a fact raises the position up to which a
// stage may be leased.
type handOut struct {
	beyond plan.Position // the limit before this fact; later positions need the fact
	facts  uint64        // the number of facts up to and including this one
}

// handedOutBy returns how many facts must be durable before a lease may extend to the given position. If the lease
// were sent earlier, the next leader might not know that the position was handed out, and would grant the range
// again.
func (k *stage) handedOutBy(to plan.Position) uint64 {
	for _, h := range slices.Backward(k.handOuts) {
		if to > h.beyond {
			return h.facts
		}
	}
	return 0
}

// lone reports whether the batch covers its whole stage.
func (t *batch) lone() bool {
	g := t.stage.durable
	return t.kind == plan.KindProcess && t.to-t.from == g.Width && !g.Growing
}

// bytesOf is the size of a batch's input.
func (l *Ledger) bytesOf(t *batch) int64 {
	k := t.stage
	if k.hasRecords() {
		return k.layout.SizeOf(t.from, t.to)
	}
	return k.input.Shared + k.input.Divided/int64(k.durable.Width)*int64(t.to-t.from)
}

// assign creates a lease, and charges it to its worker, job and user.
func (l *Ledger) assign(t *batch, w *workers.Worker, fence plan.Fence, slots int) *lease {
	x := &lease{fence: fence, batch: t, kind: t.kind, worker: w, granted: l.now, slots: slots, limit: l.timeout(t), callFor: l.callFor(t)}
	if x.guest() {
		x.running, x.began = true, l.now
		l.chronicleBegin(x)
	} else if x.executes() {
		l.addExecutor(x)
	} else if t.mayShare() {
		l.addAnchor(x)
	}
	x.cost = int64(max(t.estimate(w), l.cfg.Sizes.Least)) * int64(slots)
	x.alone = t.isolated && w.Leases == 0
	t.enter(batchLeased)
	t.lease, t.tries = x, t.tries+1
	l.leases[fence], l.lastGrant = x, l.now
	h := l.loads[w]
	// If an isolated lease runs on this worker, it is no longer alone. That can only happen when a lease is
	// adopted.
	if len(h.leases) > 0 {
		h.leases[0].alone = false
	}
	h.leases = append(h.leases, x)
	l.noteHost(t.stage, w)
	if x.keeps() {
		h.keepers++
		// The stream now has a keeper, so other workers may get its executors.
		l.newWork = true
	}
	l.fillSlots(w)
	h.stalled = h.stalled && !x.running
	l.fleet.Take(w, slots)
	l.updateCrowded(w)
	l.scheduleCheck(w)

	j := t.stage.job
	t.stage.leases++
	j.leases, j.user.slots, j.waitingSince, j.runnableAt = j.leases+1, j.user.slots+slots, l.now, l.now
	s := j.share
	if s.owed {
		s.owed, s.preemptAt = false, l.now
	}
	s.clock = max(s.clock, j.virtualTime-float64(j.pendingCost)/float64(j.weight))
	j.pendingCost += x.cost
	j.charge(x.cost)
	l.requeue(j)
	l.notifyJob(j.ID)
	return x
}

// describe builds the lease that is sent to the worker.
func (l *Ledger) describe(x *lease) *workpb.Lease {
	t := x.batch
	k, j := t.stage, t.stage.job
	d := &workpb.Lease{
		Fence: x.fence.Proto(), Kind: t.kind, Range: t.rangeOf().Proto(), Batch: t.number, Attempt: t.tries,
		Timeout: plan.Limit(l.timeout(t)), Slots: uint32(x.slots), Gpus: uint64(x.gpus), MayRestart: t.mayRestart(),
		CallFor: plan.Limit(x.callFor), Guest: x.guest(), LastCall: t.lastCall, MaySkipRuns: t.maySkipRuns(),
		MayRelease: x.mayRelease(), MayPostpone: t.mayPostpone(), FirstRetry: t.firstRetry, MayHold: j.MayHold(k.index),
	}
	if bad, may := uint64(j.badRecords()), k.maxBad(nil); bad < may {
		d.MaySkip = may - bad
	}
	if plan.SearchesBadRecord(t.kind) {
		d.Failure, d.Failed, d.FailedAttempt = t.lastErr.failure, t.processFailures, t.lastErr.attempt
		if d.Failure == nil {
			d.Failure = &pb.Failure{Message: spentReason(t), ExitStatus: -1}
		}
	}
	if k.plan == nil || k.plan.Replans {
		d.FleetSlots = uint32(min(l.slotsFor(k), cmp.Or(j.user.quota, math.MaxInt)))
	}
	switch {
	case k.role == roleMerge:
		for i := k.durable.Done.After(t.from); i < len(k.durable.Done.List) && k.durable.Done.List[i].From < t.to; i++ {
			d.Inputs = appendOutput(d.Inputs, k.durable.Done.List[i].Value)
		}
		return d
	case x.executes():
	case k.role == roleStream:
		before := j.Checkpoint()
		if old := l.state.Job(plan.JobID(j.Settings.Replaces)); before == nil && old != nil {
			before = old.Checkpoint()
		}
		d.Inputs = appendOutput(nil, before)
	default:
		d.Splits = t.splits()
	}
	for _, r := range k.reads {
		switch {
		case r.Table != "":
			d.Tables = append(d.Tables, &workpb.Outputs{Outputs: t.inputs(r)})
		case k.overRecords():
			d.Inputs, d.InputsFrom = t.numberedInputs()
		default:
			d.Inputs = t.inputs(r)
		}
	}
	return d
}

// splits returns the parts of the source that a batch reads, if any. If the plan keeps its files in a file list,
// the result has only the first and the last split, without file names.
func (t *batch) splits() []*workpb.Split {
	k, p := t.stage, t.stage.job.Plan
	switch {
	case !k.scans():
		return nil
	case p.FileList != nil:
		return k.layout.Ends(t.from, t.to)
	}
	splits := k.layout.Splits(t.from, t.to)
	for _, s := range splits {
		s.Source = plan.WithoutCuts(p.Fragments[s.Fragment])
	}
	return splits
}

func appendOutput(list []*workpb.Output, o *workpb.Output) []*workpb.Output {
	if o == nil {
		return list
	}
	return append(list, o)
}
