package sim

import (
	"fmt"
	"math/rand/v2"
	"time"
)

// moment is a time since the world began, by no clock but the world's own.
type moment = time.Duration

// world is everything that happens from one seed. One goroutine runs it.
type world struct {
	*rand.Rand
	now    moment
	agenda agenda
	marks  []uint64       // what happened, as numbers: two runs of a seed have the same
	seen   map[string]int // the same, counted by kind
	lost   int            // how often a process was
	text   func(string)   // and as text, when somebody reads it

	params       params
	faulty       bool // faults may happen
	down         bool // the service is that some jobs need
	store        *store
	coordinators []*coordinator
	workers      []*worker
	clients      []*client
	checker      *checker
}

// planned is something that happens at a moment.
type planned struct {
	at  moment
	seq uint64 // of two at the same moment, what was planned first comes first
	do  func()
}

// agenda is what is planned, a heap.
type agenda struct {
	heap []planned
	seq  uint64
}

func (a *agenda) before(i, j int) bool {
	x, y := &a.heap[i], &a.heap[j]
	return x.at < y.at || x.at == y.at && x.seq < y.seq
}

func (a *agenda) add(at moment, do func()) {
	a.seq++
	a.heap = append(a.heap, planned{at, a.seq, do})
	for i := len(a.heap) - 1; i > 0 && a.before(i, (i-1)/2); i = (i - 1) / 2 {
		a.heap[i], a.heap[(i-1)/2] = a.heap[(i-1)/2], a.heap[i]
	}
}

func (a *agenda) take() planned {
	first, last := a.heap[0], len(a.heap)-1
	a.heap[0], a.heap[last] = a.heap[last], planned{}
	a.heap = a.heap[:last]
	for i := 0; 2*i+1 < last; {
		child := 2*i + 1
		if child+1 < last && a.before(child+1, child) {
			child++
		}
		if !a.before(child, i) {
			break
		}
		a.heap[i], a.heap[child] = a.heap[child], a.heap[i]
		i = child
	}
	return first
}

// after plans something.
func (w *world) after(d time.Duration, do func()) { w.agenda.add(w.now+max(d, 0), do) }

// run lets the world go on until a moment, until done says so, or until the book
// finds a fault. It says whether done did.
func (w *world) run(until moment, done func() bool) bool {
	for len(w.agenda.heap) > 0 && w.agenda.heap[0].at <= until && w.checker.fault == nil {
		p := w.agenda.take()
		w.now = p.at
		p.do()
		if done() {
			return true
		}
	}
	return false
}

// chance is true with a probability.
func (w *world) chance(p float64) bool { return w.Float64() < p }

// fails is true with a probability, as long as there are faults.
func (w *world) fails(p float64) bool { return w.faulty && w.chance(p) }

// between draws a duration.
func (w *world) between(low, high time.Duration) time.Duration {
	return low + time.Duration(w.Int64N(max(int64(high-low), 1)))
}

// pick draws a whole number from low to high, both included.
func (w *world) pick(low, high int) int { return low + w.IntN(high-low+1) }

// one draws one of a list.
func one[T any](w *world, list []T) T { return list[w.IntN(len(list))] }

// dice is a number that depends on nothing but its arguments: what a batch comes to
// must not depend on when it is asked for.
func dice(parts ...uint64) uint64 {
	h := uint64(0x9e3779b97f4a7c15)
	for _, p := range parts {
		h = (h ^ p ^ h>>30) * 0xbf58476d1ce4e5b9
		h = (h ^ h>>27) * 0x94d049bb133111eb
		h ^= h >> 31
	}
	return h
}

// note adds something that happened to the trace.
func (w *world) note(what string, numbers ...uint64) {
	w.seen[what]++
	h := uint64(w.now)
	for i := range len(what) {
		h = (h ^ uint64(what[i])) * 0x100000001b3
	}
	w.marks = append(w.marks, dice(append(numbers, h)...))
}

// tell adds a line of text, if somebody reads it.
func (w *world) trace(format string, args ...any) {
	if w.text != nil {
		w.text(fmt.Sprintf("%9.4f ", w.now.Seconds()) + fmt.Sprintf(format, args...))
	}
}

// process is something that can be killed, frozen and started again.
type process struct {
	w             *world
	name          string
	life          int
	alive, frozen bool
	backlog       []func() // what happens once it isn't frozen
}

// begin starts a process.
func (p *process) begin() {
	p.life++
	p.alive, p.frozen, p.backlog = true, false, nil
	p.w.note("begin "+p.name, uint64(p.life))
	p.w.trace("%s starts", p.name)
}

// end kills a process.
func (p *process) end() {
	p.w.note("end "+p.name, uint64(p.life))
	p.w.trace("%s is dead", p.name)
	p.w.lost++
	p.alive, p.frozen, p.backlog = false, false, nil
}

// later does something in this life of a process; a frozen one does it when it
// gets time again.
func (p *process) later(d time.Duration, do func()) {
	life := p.life
	p.w.after(d, func() { p.run(life, do) })
}

func (p *process) run(life int, do func()) {
	switch {
	case !p.alive || p.life != life:
	case p.frozen:
		p.backlog = append(p.backlog, func() { p.run(life, do) })
	default:
		do()
	}
}

func (p *process) freeze() {
	p.w.trace("%s freezes", p.name)
	p.w.lost++
	p.frozen = true
}

func (p *process) thaw() {
	p.w.trace("%s thaws", p.name)
	p.frozen = false
	backlog := p.backlog
	p.backlog = nil
	for _, do := range backlog {
		do()
	}
}
