package consensus

import (
	"container/heap"
	"encoding/binary"
	"fmt"
	"hash/fnv"
	"math/rand/v2"
	"slices"
	"time"
)

// world simulates a few coordinators and one store from a seed. The store is slow, fails, loses
// answers and executes requests late. The coordinators pause, resume and crash at any point.
type world struct {
	*rand.Rand
	now             Time
	queue           eventQueue
	eventSequence   int  // breaks ties between events at the same time
	faultsDisabled  bool // no faults are injected
	damagesObjects  bool // the faults include damage to stored objects
	pauseEvery      int  // a pause follows a step with probability 1/pauseEvery
	writeEvery      int  // on each tick, a leader writes with probability 1/writeEvery
	leadEvery       int  // on each tick, a follower tries to lead with probability 1/leadEvery
	snapshotBytes   int
	storeLatency    time.Duration // the longest delay of the store, unless it lags
	maxFactsPerTick int
	store           map[string][]byte
	procs           []*simProcess
	checker         checker
	traceHash       uint64 // a hash of the trace
	trace           func(string)
}

type event struct {
	at    Time
	order int
	do    func()
}

type eventQueue []event

func (a eventQueue) Len() int { return len(a) }
func (a eventQueue) Less(i, j int) bool {
	return a[i].at < a[j].at || a[i].at == a[j].at && a[i].order < a[j].order
}
func (a eventQueue) Swap(i, j int) { a[i], a[j] = a[j], a[i] }
func (a *eventQueue) Push(x any)   { *a = append(*a, x.(event)) }
func (a *eventQueue) Pop() any {
	last := (*a)[len(*a)-1]
	*a = (*a)[:len(*a)-1]
	return last
}

// newWorld returns the simulated world for a seed.
func newWorld(seed uint64, trace func(string)) *world {
	w := emptyWorld(seed, trace)
	w.faultsDisabled = false
	w.damagesObjects = seed%5 == 4
	w.pauseEvery, w.writeEvery, w.leadEvery = 10+w.IntN(1000), 1+w.IntN(20)*w.IntN(2), 5+w.IntN(100)
	w.snapshotBytes = w.IntN(2000)
	if seed%5 == 3 { // many pauses, few facts, frequent snapshots
		w.pauseEvery, w.writeEvery, w.leadEvery, w.snapshotBytes = 10, 10, 5, 0
	}
	if seed%5 == 2 { // the store is so fast, and the leader so busy, that the leader must pause between entries
		w.storeLatency, w.maxFactsPerTick = time.Millisecond, 60
	}
	for range 2 + w.IntN(3) {
		w.after(w.randomDuration(time.Second), w.addProcess().tick)
	}
	if w.damagesObjects {
		w.after(w.randomDuration(time.Minute), w.damageRandomObject)
	}
	return w
}

// emptyWorld returns a world without faults or coordinators.
func emptyWorld(seed uint64, trace func(string)) *world {
	w := &world{Rand: rand.New(rand.NewPCG(seed, 1)), store: map[string][]byte{}, trace: trace, faultsDisabled: true}
	w.storeLatency, w.maxFactsPerTick = 60*time.Millisecond, 3
	w.checker = checker{w: w, factCountByEntry: []int{0}, leaderByTerm: map[Term]int{}}
	return w
}

func (w *world) addProcess() *simProcess {
	p := &simProcess{w: w, id: len(w.procs)}
	w.procs = append(w.procs, p)
	p.restart()
	return p
}

// run simulates a period with faults, followed by a period without faults.
func (w *world) run() {
	w.runUntil(time.Duration(20+w.IntN(200))*time.Second, func() bool { return false })
	w.faultsDisabled = true
	if !w.damagesObjects {
		w.checkConvergence()
	}
}

// checkConvergence checks that, without faults, a candidate becomes the leader and all replicas agree.
func (w *world) checkConvergence() {
	for _, p := range w.procs {
		p.resume()
	}
	first := w.procs[0]
	if !w.runUntil(w.now+5*time.Minute, func() bool { return first.isLeader }) {
		w.checker.fail("no coordinator leads after the faults have stopped")
	}
	first.appendFacts(3)
	first.deferOrder()
	first.step(nil)
	if !w.runUntil(w.now+5*time.Minute, func() bool { return len(first.deferredOrders) == 0 && w.replicasAgree() }) {
		w.checker.fail("coordinators don't agree after the faults have stopped")
	}
}

func (w *world) replicasAgree() bool {
	return !slices.ContainsFunc(w.procs, func(p *simProcess) bool { return !slices.Equal(p.facts, w.checker.facts) })
}

// runUntil runs events until the end time, or until done returns true.
func (w *world) runUntil(end Time, done func() bool) bool {
	for len(w.queue) > 0 && w.queue[0].at <= end && w.checker.violation == "" {
		next := heap.Pop(&w.queue).(event)
		w.now = next.at
		next.do()
		if done() {
			return true
		}
	}
	w.now = max(w.now, end)
	return false
}

func (w *world) after(d time.Duration, do func()) {
	w.eventSequence++
	heap.Push(&w.queue, event{w.now + d, w.eventSequence, do})
}

func (w *world) randomDuration(d time.Duration) time.Duration {
	return 1 + time.Duration(w.Int64N(int64(d)))
}

// rollFault reports whether to inject a fault. It returns true with a probability of 1/n, unless faults are turned
// off.
func (w *world) rollFault(n int) bool { return !w.faultsDisabled && w.IntN(n) == 0 }

func (w *world) logf(format string, args ...any) {
	line := fmt.Sprintf("%9.3f ", w.now.Seconds()) + fmt.Sprintf(format, args...)
	h := fnv.New64a()
	h.Write(binary.BigEndian.AppendUint64([]byte(line), w.traceHash))
	w.traceHash = h.Sum64()
	if w.trace != nil {
		w.trace(line)
	}
}

// simProcess is one simulated coordinator. It has a Machine, and a plain list of facts in place of a ledger.
type simProcess struct {
	w           *world
	id          int
	incarnation int
	machine     *Machine
	startedAt   Time
	paused      bool
	missed      []func() // the calls that arrived during the pause

	facts          []uint64
	isLeader       bool
	deferredOrders []deferredOrder
	pace           paceModel
}

// deferredOrder is a deferred order that waits for its entry to become durable.
type deferredOrder struct {
	mark      EntryNumber
	facts     int         // the number of facts applied before the deferred order
	confirmed EntryNumber // the highest mark already delivered when this order was deferred
}

func (p *simProcess) restart() {
	p.incarnation++
	p.startedAt, p.facts, p.isLeader, p.deferredOrders, p.missed, p.paused = p.w.now, nil, false, nil, nil, false
	p.pace = paceModel{}
	c := Config{WriterAddress: fmt.Sprint("p", p.id), Nonce: ProcessNonce{byte(p.id), byte(p.incarnation), byte(p.incarnation >> 8)}, MinBytesBetweenSnapshots: p.w.snapshotBytes}
	c.NewLogName = LogName(c.Nonce)
	p.machine = New(c)
	p.step(nil)
}

// tick takes one random action, and schedules the next tick.
func (p *simProcess) tick() {
	w := p.w
	w.after(w.randomDuration([]time.Duration{20 * time.Millisecond, time.Second}[w.IntN(2)]), p.tick)
	switch {
	case p.paused:
	case w.rollFault(150):
		w.logf("p%d crashes", p.id)
		p.restart()
	case w.rollFault(40):
		p.pause()
	case p.isLeader && w.IntN(w.writeEvery) > 0:
	case p.isLeader:
		p.appendFacts(w.IntN(w.maxFactsPerTick + 1))
		if w.IntN(2) == 0 {
			p.deferOrder()
		}
		if p.machine.WantsSnapshot() {
			p.requestSnapshot()
		}
	case w.rollFault(w.leadEvery), w.faultsDisabled && p.id == 0:
		p.machine.RequestLeadership(0)
	case w.rollFault(w.leadEvery):
		p.machine.RequestLeadership(w.checker.highestTerm + 1)
	}
	p.step(nil)
}

func (p *simProcess) pause() {
	length := []time.Duration{100 * time.Millisecond, 10 * time.Second, 100 * time.Second}[p.w.IntN(3)]
	p.paused = true
	p.w.logf("p%d pauses", p.id)
	p.w.after(p.w.randomDuration(length), p.resume)
}

func (p *simProcess) resume() {
	if !p.paused {
		return
	}
	p.w.logf("p%d resumes", p.id)
	p.paused = false
	if p.isLeader && p.w.IntN(2) == 0 {
		p.deferOrder() // simulate a client's request that overtakes the calls missed during the pause
	}
	missed := p.missed
	p.missed = nil
	for _, do := range missed {
		do()
	}
}

// whenRunning calls do now, or as soon as the paused process resumes. It drops the call if the process has crashed
// since the given incarnation.
func (p *simProcess) whenRunning(incarnation int, do func()) {
	switch {
	case p.incarnation != incarnation:
	case p.paused:
		p.missed = append(p.missed, func() { p.whenRunning(incarnation, do) })
	default:
		do()
	}
}

func (p *simProcess) step(a StoreResult) {
	if p.paused {
		return
	}
	orders, news := p.machine.Step(p.w.now-p.startedAt, a)
	for _, n := range slices.Clone(news) {
		p.handle(n)
	}
	for _, o := range slices.Clone(orders) {
		p.w.execute(p, o)
	}
	p.w.checker.checkPace(p, orders)
	if len(orders) > 0 && p.w.rollFault(p.w.pauseEvery) {
		p.pause()
	}
	if due, ok := p.machine.NextStepAt(); ok {
		incarnation := p.incarnation
		p.w.after(max(0, due-(p.w.now-p.startedAt)), func() { p.whenRunning(incarnation, func() { p.step(nil) }) })
	}
}

func (p *simProcess) appendFacts(n int) {
	for range n {
		p.w.checker.lastFact++
		p.facts = append(p.facts, p.w.checker.lastFact)
		p.pace.openDraft()
		p.machine.Append(binary.BigEndian.AppendUint64(nil, p.w.checker.lastFact))
	}
}

func (p *simProcess) requestSnapshot() {
	p.machine.RequestSnapshot(stateEncoder(p.facts))
	p.pace.openDraft().isSnapshotPoint = true
}

func (p *simProcess) deferOrder() {
	mark := p.machine.Barrier()
	p.deferredOrders = append(p.deferredOrders, deferredOrder{mark, len(p.facts), p.w.checker.highestConfirmedEntry})
	if mark <= p.pace.lastWrittenEntry {
		return // no new entry will follow, and checkDeferredOrder judges whether one was needed
	}
	p.pace.openDraft()
	if p.w.IntN(2) == 0 {
		p.machine.Hurry()
		p.pace.openDraft().isAwaited = true
	}
}

func (p *simProcess) handle(n Notification) {
	p.w.logf("p%d gets %s", p.id, formatNotification(n))
	switch n := n.(type) {
	case StateRestored:
		p.facts = decodeFacts(n.State)
		p.w.checker.checkReplica(p)
	case Facts:
		for _, f := range n {
			p.facts = append(p.facts, binary.BigEndian.Uint64(f))
		}
		p.w.checker.checkReplica(p)
	case BecameLeader:
		p.isLeader, p.pace = true, paceModel{}
		p.w.checker.checkNewLeader(p, n.Term)
	case Deposed:
		if p.isLeader {
			p.w.checker.coverage.deposed++
		}
		p.isLeader, p.deferredOrders = false, nil
	case EntryDurable:
		p.pace.isWriting = false
		p.w.checker.checkDurable(p, n.Number)
	case LogDamaged, DamagedSnapshotSkipped:
		if !p.w.damagesObjects {
			p.w.checker.fail("p%d reports an intact object as damaged: %v", p.id, n)
		}
		p.w.checker.coverage.damaged++
	}
}

func formatNotification(n Notification) string {
	switch n := n.(type) {
	case StateRestored:
		return fmt.Sprintf("Restored %d facts", len(n.State)/8)
	case Facts:
		return fmt.Sprintf("%d facts", len(n))
	}
	return fmt.Sprintf("%T%+v", n, n)
}

func encodeFacts(facts []uint64) []byte {
	state := []byte{}
	for _, f := range facts {
		state = binary.BigEndian.AppendUint64(state, f)
	}
	return state
}

func decodeFacts(state []byte) (facts []uint64) {
	for b := range slices.Chunk(state, 8) {
		facts = append(facts, binary.BigEndian.Uint64(b))
	}
	return facts
}

func stateEncoder(facts []uint64) func() []byte {
	state := encodeFacts(facts)
	return func() []byte { return state }
}
