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
	now           Time
	queue         eventQueue
	order         int  // breaks ties between events at the same time
	calm          bool // no faults are injected
	damage        bool // the faults include damage to stored objects
	pauseEvery    int  // a pause follows a step with probability 1/pauseEvery
	writeEvery    int  // on each tick, a leader writes with probability 1/writeEvery
	leadEvery     int  // on each tick, a follower tries to lead with probability 1/leadEvery
	snapshotBytes int
	store         map[string][]byte
	procs         []*proc
	checker       checker
	hash          uint64 // a hash of the trace
	trace         func(string)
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
	w.calm = false
	w.damage = seed%5 == 4
	w.pauseEvery, w.writeEvery, w.leadEvery = 10+w.IntN(1000), 1+w.IntN(20)*w.IntN(2), 5+w.IntN(100)
	w.snapshotBytes = w.IntN(2000)
	if seed%5 == 3 { // many pauses, few facts, frequent snapshots
		w.pauseEvery, w.writeEvery, w.leadEvery, w.snapshotBytes = 10, 10, 5, 0
	}
	for range 2 + w.IntN(3) {
		w.after(w.upTo(time.Second), w.join().tick)
	}
	if w.damage {
		w.after(w.upTo(time.Minute), w.corrupt)
	}
	return w
}

// emptyWorld returns a world without faults or coordinators.
func emptyWorld(seed uint64, trace func(string)) *world {
	w := &world{Rand: rand.New(rand.NewPCG(seed, 1)), store: map[string][]byte{}, trace: trace, calm: true}
	w.checker = checker{w: w, ends: []int{0}, leaders: map[Term]int{}}
	return w
}

func (w *world) join() *proc {
	p := &proc{w: w, id: len(w.procs)}
	w.procs = append(w.procs, p)
	p.begin()
	return p
}

// run simulates a period with faults, followed by a period without faults.
func (w *world) run() {
	w.until(time.Duration(20+w.IntN(200))*time.Second, func() bool { return false })
	w.calm = true
	if !w.damage {
		w.settle()
	}
}

// settle checks that, without faults, a candidate becomes the leader and all replicas agree.
func (w *world) settle() {
	for _, p := range w.procs {
		p.resume()
	}
	first := w.procs[0]
	if !w.until(w.now+5*time.Minute, func() bool { return first.leads }) {
		w.checker.fail("no coordinator leads after the faults have stopped")
	}
	first.add(3)
	first.deferOrder()
	if !w.until(w.now+5*time.Minute, func() bool { return len(first.waiting) == 0 && w.agree() }) {
		w.checker.fail("coordinators don't agree after the faults have stopped")
	}
}

func (w *world) agree() bool {
	return !slices.ContainsFunc(w.procs, func(p *proc) bool { return !slices.Equal(p.facts, w.checker.facts) })
}

// until runs events until the end time, or until done returns true.
func (w *world) until(end Time, done func() bool) bool {
	for len(w.queue) > 0 && w.queue[0].at <= end && w.checker.fault == "" {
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
	w.order++
	heap.Push(&w.queue, event{w.now + d, w.order, do})
}

func (w *world) upTo(d time.Duration) time.Duration { return 1 + time.Duration(w.Int64N(int64(d))) }

// fails reports whether to inject a fault. It returns true with a probability of 1/n, unless faults are turned
// off.
func (w *world) fails(n int) bool { return !w.calm && w.IntN(n) == 0 }

func (w *world) logf(format string, args ...any) {
	line := fmt.Sprintf("%9.3f ", w.now.Seconds()) + fmt.Sprintf(format, args...)
	h := fnv.New64a()
	h.Write(binary.BigEndian.AppendUint64([]byte(line), w.hash))
	w.hash = h.Sum64()
	if w.trace != nil {
		w.trace(line)
	}
}

// proc is one simulated coordinator. It has a Machine, and a plain list of facts in place of a ledger.
type proc struct {
	w           *world
	id          int
	incarnation int
	m           *Machine
	started     Time
	paused      bool
	missed      []func() // the calls that arrived during the pause

	facts   []uint64
	leads   bool
	waiting []deferredOrder
}

// deferredOrder is a deferred order that waits for its mark to become durable.
type deferredOrder struct {
	mark      Number
	facts     int    // the number of facts applied before the deferred order
	confirmed Number // the highest mark already delivered when this order was deferred
}

func (p *proc) begin() {
	p.incarnation++
	p.started, p.facts, p.leads, p.waiting, p.missed, p.paused = p.w.now, nil, false, nil, nil, false
	c := Config{Writer: fmt.Sprint("p", p.id), Nonce: Nonce{byte(p.id), byte(p.incarnation), byte(p.incarnation >> 8)}, SnapshotBytes: p.w.snapshotBytes}
	c.Fresh = Name(c.Nonce)
	p.m = New(c)
	p.step(nil)
}

// tick takes one random action, and schedules the next tick.
func (p *proc) tick() {
	w := p.w
	w.after(w.upTo([]time.Duration{20 * time.Millisecond, time.Second}[w.IntN(2)]), p.tick)
	switch {
	case p.paused:
	case w.fails(150):
		w.logf("p%d crashes", p.id)
		p.begin()
	case w.fails(40):
		p.pause()
	case p.leads && w.IntN(w.writeEvery) > 0:
	case p.leads:
		p.add(w.IntN(4))
		if w.IntN(2) == 0 {
			p.deferOrder()
		}
		if p.m.WantsSnapshot() {
			p.m.Snapshot(snapshotOf(p.facts))
		}
	case w.fails(w.leadEvery), w.calm && p.id == 0:
		p.m.Lead(0)
	case w.fails(w.leadEvery):
		p.m.Lead(w.checker.term + 1)
	}
	p.step(nil)
}

func (p *proc) pause() {
	length := []time.Duration{100 * time.Millisecond, 10 * time.Second, 100 * time.Second}[p.w.IntN(3)]
	p.paused = true
	p.w.logf("p%d pauses", p.id)
	p.w.after(p.w.upTo(length), p.resume)
}

func (p *proc) resume() {
	if !p.paused {
		return
	}
	p.w.logf("p%d resumes", p.id)
	p.paused = false
	if p.leads && p.w.IntN(2) == 0 {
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
func (p *proc) whenRunning(incarnation int, do func()) {
	switch {
	case p.incarnation != incarnation:
	case p.paused:
		p.missed = append(p.missed, func() { p.whenRunning(incarnation, do) })
	default:
		do()
	}
}

func (p *proc) step(a Answer) {
	if p.paused {
		return
	}
	orders, news := p.m.Step(p.w.now-p.started, a)
	for _, n := range slices.Clone(news) {
		p.handle(n)
	}
	for _, o := range slices.Clone(orders) {
		p.w.execute(p, o)
	}
	if len(orders) > 0 && p.w.fails(p.w.pauseEvery) {
		p.pause()
	}
	if due, ok := p.m.Due(); ok {
		incarnation := p.incarnation
		p.w.after(max(0, due-(p.w.now-p.started)), func() { p.whenRunning(incarnation, func() { p.step(nil) }) })
	}
}

func (p *proc) add(n int) {
	for range n {
		p.w.checker.fact++
		p.facts = append(p.facts, p.w.checker.fact)
		p.m.Append(binary.BigEndian.AppendUint64(nil, p.w.checker.fact))
	}
}

func (p *proc) deferOrder() {
	p.waiting = append(p.waiting, deferredOrder{p.m.Barrier(), len(p.facts), p.w.checker.confirmed})
}

func (p *proc) handle(n News) {
	p.w.logf("p%d gets %s", p.id, brief(n))
	switch n := n.(type) {
	case Restored:
		p.facts = decodeFacts(n.State)
		p.w.checker.follows(p)
	case Facts:
		for _, f := range n {
			p.facts = append(p.facts, binary.BigEndian.Uint64(f))
		}
		p.w.checker.follows(p)
	case Leading:
		p.leads = true
		p.w.checker.leads(p, n.Term)
	case Deposed:
		if p.leads {
			p.w.checker.seen.deposed++
		}
		p.leads, p.waiting = false, nil
	case Durable:
		p.w.checker.durable(p, n.Mark)
	case Damaged, Skipped:
		if !p.w.damage {
			p.w.checker.fail("p%d reports an intact object as damaged: %v", p.id, n)
		}
		p.w.checker.seen.damaged++
	}
}

func brief(n News) string {
	switch n := n.(type) {
	case Restored:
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

func snapshotOf(facts []uint64) func() []byte {
	state := encodeFacts(facts)
	return func() []byte { return state }
}
