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

// world is a few coordinators over one store, all of it decided by a seed. The
// store is slow, fails, loses answers and does late what it was asked; the
// coordinators sleep, wake and crash at any point.
type world struct {
	*rand.Rand
	now    Time
	queue  agenda
	order  int // of events at one time
	calm   bool
	damage bool // objects are damaged, too
	naps   int  // one step of so many is followed by sleep
	quiet  int  // a leader writes once in so many times
	eager  int  // one in so many tries to lead
	small  int  // SnapshotBytes
	store  map[string][]byte
	procs  []*proc
	book   book
	hash   uint64 // of all that happened
	text   func(string)
}

type happening struct {
	at    Time
	order int
	do    func()
}

type agenda []happening

func (a agenda) Len() int { return len(a) }
func (a agenda) Less(i, j int) bool {
	return a[i].at < a[j].at || a[i].at == a[j].at && a[i].order < a[j].order
}
func (a agenda) Swap(i, j int) { a[i], a[j] = a[j], a[i] }
func (a *agenda) Push(x any)   { *a = append(*a, x.(happening)) }
func (a *agenda) Pop() any {
	last := (*a)[len(*a)-1]
	*a = (*a)[:len(*a)-1]
	return last
}

// newWorld is the world of a seed.
func newWorld(seed uint64, text func(string)) *world {
	w := emptyWorld(seed, text)
	w.calm = false
	w.damage = seed%5 == 4
	w.naps, w.quiet, w.eager = 10+w.IntN(1000), 1+w.IntN(20)*w.IntN(2), 5+w.IntN(100)
	w.small = w.IntN(2000)
	if seed%5 == 3 { // many sleep, little happens, and soon all of it is in a snapshot
		w.naps, w.quiet, w.eager, w.small = 10, 10, 5, 0
	}
	for range 2 + w.IntN(3) {
		w.after(w.upTo(time.Second), w.join().live)
	}
	if w.damage {
		w.after(w.upTo(time.Minute), w.harm)
	}
	return w
}

// emptyWorld has no faults, and nobody in it who does anything.
func emptyWorld(seed uint64, text func(string)) *world {
	w := &world{Rand: rand.New(rand.NewPCG(seed, 1)), store: map[string][]byte{}, text: text, calm: true}
	w.book = book{w: w, ends: []int{0}, leaders: map[Term]int{}}
	return w
}

func (w *world) join() *proc {
	p := &proc{w: w, id: len(w.procs)}
	w.procs = append(w.procs, p)
	p.begin()
	return p
}

// play lets time pass, with faults and then without.
func (w *world) play() {
	w.until(time.Duration(20+w.IntN(200))*time.Second, func() bool { return false })
	w.calm = true
	if !w.damage {
		w.settle()
	}
}

// settle: once nothing fails, one that wants to lead does, and all agree.
func (w *world) settle() {
	for _, p := range w.procs {
		p.wake()
	}
	first := w.procs[0]
	if !w.until(w.now+5*time.Minute, func() bool { return first.leads }) {
		w.book.blame("nobody leads in calm times")
	}
	first.add(3)
	first.promise()
	if !w.until(w.now+5*time.Minute, func() bool { return len(first.waiting) == 0 && w.agree() }) {
		w.book.blame("coordinators don't agree in calm times")
	}
}

func (w *world) agree() bool {
	return !slices.ContainsFunc(w.procs, func(p *proc) bool { return !slices.Equal(p.facts, w.book.facts) })
}

// until lets things happen until a time, or until done says so.
func (w *world) until(end Time, done func() bool) bool {
	for len(w.queue) > 0 && w.queue[0].at <= end && w.book.fault == "" {
		next := heap.Pop(&w.queue).(happening)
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
	heap.Push(&w.queue, happening{w.now + d, w.order, do})
}

func (w *world) upTo(d time.Duration) time.Duration { return 1 + time.Duration(w.Int64N(int64(d))) }

// fails says whether a fault happens that has one chance in n.
func (w *world) fails(n int) bool { return !w.calm && w.IntN(n) == 0 }

func (w *world) say(format string, args ...any) {
	line := fmt.Sprintf("%9.3f ", w.now.Seconds()) + fmt.Sprintf(format, args...)
	h := fnv.New64a()
	h.Write(binary.BigEndian.AppendUint64([]byte(line), w.hash))
	w.hash = h.Sum64()
	if w.text != nil {
		w.text(line)
	}
}

// proc is one coordinator: the machine, and an owner whose ledger is a list of
// facts.
type proc struct {
	w      *world
	id     int
	life   int
	m      *Machine
	born   Time
	asleep bool
	missed []func() // what came while it slept

	facts   []uint64
	leads   bool
	waiting []promise
}

// promise waits for its mark.
type promise struct {
	mark  Number
	facts int    // that were applied before it was asked for
	told  Number // the highest mark that anybody had told of by then
}

func (p *proc) begin() {
	p.life++
	p.born, p.facts, p.leads, p.waiting, p.missed, p.asleep = p.w.now, nil, false, nil, nil, false
	c := Config{Writer: fmt.Sprint("p", p.id), Nonce: Nonce{byte(p.id), byte(p.life), byte(p.life >> 8)}, SnapshotBytes: p.w.small}
	c.Fresh = Name(c.Nonce)
	p.m = New(c)
	p.step(nil)
}

// live is what an owner does, again and again.
func (p *proc) live() {
	w := p.w
	w.after(w.upTo([]time.Duration{20 * time.Millisecond, time.Second}[w.IntN(2)]), p.live)
	switch {
	case p.asleep:
	case w.fails(150):
		w.say("p%d crashes", p.id)
		p.begin()
	case w.fails(40):
		p.sleep()
	case p.leads && w.IntN(w.quiet) > 0:
	case p.leads:
		p.add(w.IntN(4))
		if w.IntN(2) == 0 {
			p.promise()
		}
		if p.m.WantsSnapshot() {
			p.m.Snapshot(frozen(p.facts))
		}
	case w.fails(w.eager), w.calm && p.id == 0:
		p.m.Lead(0)
	case w.fails(w.eager):
		p.m.Lead(w.book.term + 1)
	}
	p.step(nil)
}

func (p *proc) sleep() {
	length := []time.Duration{100 * time.Millisecond, 10 * time.Second, 100 * time.Second}[p.w.IntN(3)]
	p.asleep = true
	p.w.say("p%d falls asleep", p.id)
	p.w.after(p.w.upTo(length), p.wake)
}

func (p *proc) wake() {
	if !p.asleep {
		return
	}
	p.w.say("p%d wakes", p.id)
	p.asleep = false
	if p.leads && p.w.IntN(2) == 0 {
		p.promise() // the owner hears a client first, and then what came meanwhile
	}
	missed := p.missed
	p.missed = nil
	for _, do := range missed {
		do()
	}
}

// awake does something once a life of the process is awake, if it lasts.
func (p *proc) awake(life int, do func()) {
	switch {
	case p.life != life:
	case p.asleep:
		p.missed = append(p.missed, func() { p.awake(life, do) })
	default:
		do()
	}
}

func (p *proc) step(a Answer) {
	if p.asleep {
		return
	}
	orders, news := p.m.Step(p.w.now-p.born, a)
	for _, n := range slices.Clone(news) {
		p.hear(n)
	}
	for _, o := range slices.Clone(orders) {
		p.w.obey(p, o)
	}
	if len(orders) > 0 && p.w.fails(p.w.naps) {
		p.sleep()
	}
	if due, ok := p.m.Due(); ok {
		life := p.life
		p.w.after(max(0, due-(p.w.now-p.born)), func() { p.awake(life, func() { p.step(nil) }) })
	}
}

func (p *proc) add(n int) {
	for range n {
		p.w.book.fact++
		p.facts = append(p.facts, p.w.book.fact)
		p.m.Append(binary.BigEndian.AppendUint64(nil, p.w.book.fact))
	}
}

func (p *proc) promise() {
	p.waiting = append(p.waiting, promise{p.m.Promise(), len(p.facts), p.w.book.told})
}

func (p *proc) hear(n News) {
	p.w.say("p%d hears %s", p.id, brief(n))
	switch n := n.(type) {
	case Restored:
		p.facts = decodeFacts(n.State)
		p.w.book.follows(p)
	case Facts:
		for _, f := range n {
			p.facts = append(p.facts, binary.BigEndian.Uint64(f))
		}
		p.w.book.follows(p)
	case Leading:
		p.leads = true
		p.w.book.leads(p, n.Term)
	case Deposed:
		if p.leads {
			p.w.book.seen.deposed++
		}
		p.leads, p.waiting = false, nil
	case Durable:
		p.w.book.durable(p, n.Mark)
	case Damaged:
		if !p.w.damage {
			p.w.book.blame("p%d calls an object damaged that isn't: %v", p.id, n.Err)
		}
		p.w.book.seen.damaged++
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

func frozen(facts []uint64) func() []byte {
	state := encodeFacts(facts)
	return func() []byte { return state }
}
