package ledger

import (
	"cmp"
	"math"
	"slices"
	"strings"
	"time"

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
	groups      []*group  // that the worker is a member of
	due         plan.Time // the time of its next timer
	reservation reservation
	awaited     awaited
	seats       []seat
	keepers     int           // among the leases
	idle        []idleProcess // the oldest first
	// stalled: the worker gets no lease ahead until it has a free slot again.
	stalled bool
}

// match grants leases to the workers that an event has woken. If new work has appeared, it also
// offers that to the other workers, idle ones first.
func (l *Ledger) match() {
	l.feedWoken()
	for l.newWork {
		l.newWork = false
		l.offerRound()
		l.feedWoken()
	}
	l.inviteGuests()
	clear(l.woken)
	l.woken = l.woken[:0]
}

// feedWoken fills the woken workers. A busy one waits until new work was offered to free slots.
func (l *Ledger) feedWoken() {
	for _, w := range l.woken {
		for (w.Demand() != workers.Ahead || !l.newWork) && l.feed(w) {
		}
	}
}

// offerRound offers a lease to each worker with demand, and asks for another round if one takes it.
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
				return // the other busy workers ask when one of their leases ends
			}
		}
	}
}

// feed grants a worker its next lease, and reports whether there was one. If the next batch is too
// long to wait there, the worker gets none. Otherwise later, short batches would take every slot
// that becomes free.
func (l *Ledger) feed(w *workers.Worker) bool {
	if w.Demand() == workers.NoDemand {
		return false
	}
	l.loads[w].awaited = awaited{}
	if seated := l.fillSeat(w); seated {
		return true
	}
	var whole *task // a batch that needs the whole worker; other batches of its priority go first
	for j := range l.fairTurns(w) {
		if whole != nil && j.Settings.Priority < whole.work.job.Settings.Priority {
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

// choose returns the stage's first batch that fits a worker: a ready one, or else a new one. It
// returns nil and busy if that batch lacks only a free slot.
func (l *Ledger) choose(k *work, w *workers.Worker) (t *task, busy bool) {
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

// chooseNew is choose for a batch that is not cut yet.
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

// spreads reports whether a batch covers its stage, and is large enough to use several slots.
func (l *Ledger) spreads(t *task) bool {
	if t.work.mayStop() { // it makes one call at a time
		return false
	}
	return t.lone() && (t.work.partitioned() || l.bytesOf(t) >= l.cfg.LoneBytes)
}

// takesFreeSlots reports whether a batch that spreads gets all free slots of its worker. Those
// slots make it the first to be preempted. So it gets only one once that has happened, or if it
// can't run again while other users may come.
func (l *Ledger) takesFreeSlots(t *task) bool {
	mayRiskPreemption := !t.runsOnce() || l.cfg.LoneWorker
	return l.spreads(t) && t.slots == usualSlots && mayRiskPreemption
}

// grant leases a batch to a worker that has credit.
func (l *Ledger) grant(t *task, w *workers.Worker) {
	k, slots := t.work, t.work.slotsOn(w)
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

// grantSlots leases a batch with some slots, or with none as a guest. Every new lease starts here; adopt
// takes over existing leases.
func (l *Ledger) grantSlots(t *task, w *workers.Worker, slots int) {
	l.lastLease++
	k := t.work
	if k.breaker.until > 0 {
		k.breaker.began, k.breaker.ancestor = l.now, t.ancestor()
		l.scheduleJob(k.job, l.now.Add(l.cfg.Stuck), l.jobDue)
	}
	if j := k.job; j.Settings.Replaces != 0 && j.Checkpoint() == nil {
		k.basis = l.state.Facts // the lease depends on the replaced job's plan or latest checkpoint
	}
	gpus := l.freeGPUs(k, w)
	x := l.assign(t, w, plan.Fence{Log: l.log, Term: l.term, Lease: l.lastLease, Basis: k.basis}, slots)
	x.gpus = gpus
	l.takeProcess(x)
	g := Grant{Worker: w.Worker, Session: w.Session, Lease: l.describe(x)}
	if k.commits() || t.runsOnce() { // neither can be undone
		g.After = k.basis // its effects are visible outside
	}
	if t.kind == plan.KindProcess {
		l.handOut(t)
		g.After = max(g.After, k.handedOutBy(t.to))
	}
	l.order(g)
}

// handOut logs that leases may reach further, half a step before a batch needs that. So the fact is
// usually durable in time, and no grant waits for it.
func (l *Ledger) handOut(t *task) {
	k := t.work
	at, step := k.durable.HandedOut, k.durable.Step()
	if t.to+step/2 <= at || at >= k.durable.Width {
		return
	}
	r := t.rangeOf()
	r.To = min(max(t.to, at)+step, k.durable.Width)
	l.record(&facts.HandedOut{Range: r.Proto()})
	k.handOuts = append(k.handOuts, handOut{beyond: at, facts: l.state.Facts})
}

// handOut is a HandedOut fact of this leader.
type handOut struct {
	beyond plan.Position // the fact covers the positions from here
	facts  uint64        // the number of facts, with this one
}

// handedOutBy returns how many facts must be durable before a lease may reach up to a position.
// Otherwise the next leader would not wait for that lease, and would grant its range again.
func (k *work) handedOutBy(to plan.Position) uint64 {
	for _, h := range slices.Backward(k.handOuts) {
		if to > h.beyond {
			return h.facts
		}
	}
	return 0
}

// lone reports whether the batch covers its whole stage.
func (t *task) lone() bool {
	return t.kind == plan.KindProcess && t.from == 0 && t.to == t.work.durable.Width
}

// bytesOf is the size of a batch's input.
func (l *Ledger) bytesOf(t *task) int64 {
	k := t.work
	if k.hasRecords() {
		return k.layout.SizeOf(t.from, t.to)
	}
	return k.input.Shared + k.input.Divided/int64(k.durable.Width)*int64(t.to-t.from)
}

// assign creates a lease, and charges it to its worker, job and user.
func (l *Ledger) assign(t *task, w *workers.Worker, fence plan.Fence, slots int) *lease {
	x := &lease{fence: fence, task: t, kind: t.kind, worker: w, granted: l.now, slots: slots, limit: l.timeout(t), callFor: l.callFor(t)}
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
	t.enter(taskLeased)
	t.lease, t.tries = x, t.tries+1
	l.leases[fence], l.lastGrant = x, l.now
	h := l.loads[w]
	if len(h.leases) > 0 { // only an adopted lease can join an isolated one
		h.leases[0].alone = false
	}
	h.leases = append(h.leases, x)
	if x.keeps() {
		h.keepers++
		l.newWork = true // other workers may now get its executors
	}
	l.fillSlots(w)
	h.stalled = h.stalled && !x.running
	l.fleet.Take(w, slots)
	l.updateCrowded(w)
	l.scheduleCheck(w)

	j := t.work.job
	t.work.leases++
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
	t := x.task
	k, j := t.work, t.work.job
	d := &workpb.Lease{
		Fence: x.fence.Proto(), Kind: t.kind, Range: t.rangeOf().Proto(), Batch: t.number, Attempt: t.tries,
		Timeout: plan.Limit(l.timeout(t)), Slots: uint32(x.slots), Gpus: uint64(x.gpus), MayRestart: t.mayRestart(),
		CallFor: plan.Limit(x.callFor), Guest: x.guest(), LastCall: t.lastCall,
	}
	if bad, may := uint64(j.badRecords()), j.maxBad(nil); bad < may {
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

// splits returns the parts of the source that a batch reads, if any. If the plan has a file list,
// they are only the first and the last, without their sources.
func (t *task) splits() []*workpb.Split {
	k, p := t.work, t.work.job.Plan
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

// ending is why a lease ends.
type ending uint8

const (
	reported   ending = iota // the worker reported an outcome
	returned                 // the worker never started it
	stopped                  // the worker started it, and stopped on request or because of another lease
	preempted                // another user gets its slot
	lost                     // the worker is dead, or doesn't have it
	crashed                  // the worker's process crashed, and was restarted
	expired                  // the worker was silent for too long
	stuck                    // it did not stop at its time limit
	superseded               // its range is done, or no longer needed
)

// endings says for each ending whether the worker gets a Revoke, and which failure it counts as.
var endings = [...]struct {
	revokes bool
	class   plan.Class
}{
	lost: {class: plan.ClassExpired}, expired: {true, plan.ClassExpired}, stuck: {true, plan.ClassKilledTime}, superseded: {revokes: true}, preempted: {revokes: true},
}

// end is the one place where a lease ends. It also decides what happens to the batch, except after
// a reported outcome, which the caller handles.
func (l *Ledger) end(x *lease, how ending, reason string) {
	t, w, j := x.task, x.worker, x.task.work.job
	waited := x.waits()
	l.chronicleEnd(x, how, reason)
	delete(l.leases, x.fence)
	l.loads[w].remove(x)
	l.removeAnchor(x)
	l.fillSlots(w)
	if x.duplicate {
		t.work.duplicates = without(t.work.duplicates, x)
	} else {
		t.enter(taskUndecided)
	}
	l.fleet.Return(w, x.slots)
	l.updateCrowded(w)
	l.wake(w)
	l.settle(x)
	if !waited && !x.duplicate {
		l.noteCutOff(x, how)
	}

	class, took := endings[how].class, x.slotTime(l.now.Sub(x.granted))
	if how == expired {
		l.fleet.Silence(w)
	}
	if endings[how].revokes {
		l.revoke(x, reason)
	}
	switch {
	case x.executes():
		l.removeExecutor(x, how)
	case how == reported:
	case how == superseded && waited:
	case how == superseded && x.duplicate:
		j.time.Raced += took
	case how == superseded:
		j.time.Refused += took
	case x.duplicate:
	case t.runsOnce() && how == crashed:
		l.interrupt(x, crashOf(w))
	case t.runsOnce() && how != returned && how != stuck:
		l.interrupt(x, cmp.Or(reason, "worker "+string(w.Worker)+" was stopped or lost"))
	case how == crashed && !waited:
		x.noteCalled()
		l.isolate(x, took)
	case class != plan.ClassUnspecified && !waited:
		l.fail(x, attemptError{class: class, reason: reason}, took)
	default:
		if how != returned && !waited {
			x.noteCalled()
		}
		l.makeReady(t)
	}
	l.requeue(j)
	l.notifyJob(j.ID)
}

// endAll ends the leases of a worker that match. The waiting ones end first, because the end of a
// running one would give them its slot.
func (l *Ledger) endAll(w *workers.Worker, match func(*lease) bool, end func(*lease)) {
	for _, waiting := range []bool{true, false} {
		for _, x := range slices.Clone(l.loads[w].leases) {
			if x.waits() == waiting && l.leases[x.fence] == x && match(x) { // an earlier end may have ended its job
				end(x)
			}
		}
	}
}

// waits reports whether a lease probably waits for a slot. Workers start leases in grant order.
func (x *lease) waits() bool { return !x.running && !x.started }

// slotTime returns an attempt's elapsed time, multiplied by its slots.
func (x *lease) slotTime(elapsed time.Duration) time.Duration {
	return elapsed * time.Duration(x.slots)
}

// takeSlotTime returns the job's slot time that is not logged yet, and resets it.
func (l *Ledger) takeSlotTime(j *job) *pb.SlotTime {
	t := j.time
	t.Idle = l.idle - j.idle
	j.time, j.idle, j.timeLogged = plan.SlotTime{}, l.idle, l.now
	return t.Proto()
}

// remove takes a lease out of the list. Leases end roughly in grant order, so it moves the few
// before the lease and not the thousands after it.
func (h *workerLoad) remove(x *lease) {
	i := slices.Index(h.leases, x)
	copy(h.leases[1:], h.leases[:i])
	h.leases[0] = nil
	h.leases = h.leases[1:]
	if x.keeps() {
		h.keepers--
	}
}

// settle frees an ended lease's slots, and replaces its estimated cost by the real one.
func (l *Ledger) settle(x *lease) {
	j := x.task.work.job
	if j.user.full() {
		l.newWork = true
		for _, s := range j.user.shares { // time at the quota doesn't count as waiting
			l.startWait(s)
		}
	}
	x.task.work.leases--
	j.leases, j.user.slots = j.leases-1, j.user.slots-x.slots
	if x.running {
		j.running -= x.slots
		j.user.run(-x.slots, l.now)
	}
	j.pendingCost -= x.cost
	j.charge(int64(l.now.Sub(x.granted))*int64(x.slots) - x.cost)
}

func (l *Ledger) revoke(x *lease, reason string) {
	if x.worker.Attached {
		l.order(Revoke{x.worker.Worker, x.worker.Session, x.fence, false, reason})
	}
}

// endOfInput is greater than every position.
const endOfInput = plan.Position(1 << 62)

// cancelRange ends the leases and drops the tasks that overlap a range. Their unfinished positions
// become free. Executors end with the whole stage.
func (l *Ledger) cancelRange(k *work, from, to plan.Position, reason string) {
	if to == endOfInput {
		l.endExecutors(k, reason)
	}
	for _, x := range slices.Clone(k.duplicates) {
		if x.task.from < to && from < x.task.to {
			l.end(x, superseded, reason)
		}
	}
	for i := k.tasks.After(from); i < len(k.tasks.List) && k.tasks.List[i].From < to; i = k.tasks.After(from) {
		t := k.tasks.List[i].Value
		if t.phase == taskLeased {
			l.end(t.lease, superseded, reason)
		}
		t.enter(taskDropped)
		if k.role == roleMerge {
			continue
		}
		k.free.Add(t.from, t.to)
		done := &k.durable.Done
		for i := done.After(t.from); i < len(done.List) && done.List[i].From < t.to; i++ {
			k.free.Cut(done.List[i].From, done.List[i].To)
		}
	}
}

// updateCrowded updates the list of workers at which leases wait for a slot.
func (l *Ledger) updateCrowded(w *workers.Worker) {
	i, in := slices.BinarySearchFunc(l.crowded, w, func(a, b *workers.Worker) int { return strings.Compare(string(a.Worker), string(b.Worker)) })
	switch waits := w.Taken > w.Slots; {
	case waits && !in:
		l.crowded = slices.Insert(l.crowded, i, w)
	case !waits && in:
		l.crowded = slices.Delete(l.crowded, i, i+1)
	}
}

// recall asks busy workers to return waiting leases that an idle worker could run. It searches at
// most twice per RecallAfter.
func (l *Ledger) recall() {
	if len(l.crowded) == 0 || l.now < l.recallAt {
		return
	}
	from := 0
	for w := range l.fleet.WithDemand(workers.Idle) {
		if l.recallAt <= l.now {
			l.recallAt = l.now.Add(l.cfg.RecallAfter/2 + 1)
			l.tickAt(l.recallAt)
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

// recallFor recalls a busy worker's newest lease if it has waited for long and fits w.
func (l *Ledger) recallFor(w, from *workers.Worker) bool {
	list := l.loads[from].leases
	for list[len(list)-1].guest() {
		list = list[:len(list)-1]
	}
	x := list[len(list)-1]
	if !l.mayRecall(x) || l.now.Sub(x.granted) < l.cfg.RecallAfter || l.fit(x.task, w).Kind != why.Nothing {
		return false
	}
	l.recallLease(x, "another worker is idle")
	return true
}

func (l *Ledger) mayRecall(x *lease) bool { return !x.started && !x.guest() && l.now >= x.recallAt }

// recallLease asks a worker to return a lease unless it has started. The request may be repeated
// later, because it is lost if the session breaks, or if the grant still waits for the log.
func (l *Ledger) recallLease(x *lease, reason string) {
	x.recallAt = l.now.Add(l.cfg.Fleet.Lease)
	l.order(Revoke{x.worker.Worker, x.worker.Session, x.fence, true, reason})
}
