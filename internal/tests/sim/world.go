package sim

import (
	"fmt"
	"math/rand/v2"
	"time"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// moment is the true time since the world began.
type moment = time.Duration

// world is one simulation. One goroutine runs it.
type world struct {
	*rand.Rand
	now    moment
	agenda agenda
	hashes []uint64       // hashes of events; equal for two runs of a seed
	seen   map[string]int // events counted by kind
	lost   int            // how many processes died or froze
	tracer func(string)   // gets the trace; nil for none

	decisions *encoder // receives every decision of a ledger; nil for none

	setup        Setup
	params       params
	faulty       bool // faults may happen
	down         bool // the service that some jobs need is down
	store        *store
	coordinators []*coordinator
	workers      []*worker
	inProcess    *worker // the worker in the coordinator's process; nil in a cluster
	clients      []*client
	checker      *checker
	lists        map[string][]*workpb.Fragment // the content of file lists, by object
	held         map[string][]byte             // the content of all outputs that were written to workers, by object
	lostFiles    bool                          // a process has ended while it had the last copy of an output
}

// scheduled is a scheduled function.
type scheduled struct {
	at  moment
	seq uint64 // breaks ties between functions scheduled for the same moment
	do  func()
}

// agenda is a heap of scheduled functions.
type agenda struct {
	heap []scheduled
	seq  uint64
}

func (a *agenda) before(i, j int) bool {
	x, y := &a.heap[i], &a.heap[j]
	return x.at < y.at || x.at == y.at && x.seq < y.seq
}

func (a *agenda) add(at moment, do func()) {
	a.seq++
	a.heap = append(a.heap, scheduled{at, a.seq, do})
	for i := len(a.heap) - 1; i > 0 && a.before(i, (i-1)/2); i = (i - 1) / 2 {
		a.heap[i], a.heap[(i-1)/2] = a.heap[(i-1)/2], a.heap[i]
	}
}

func (a *agenda) take() scheduled {
	first := a.heap[0]
	last := len(a.heap) - 1
	a.heap[0] = a.heap[last]
	a.heap[last] = scheduled{}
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

// after schedules a function.
func (w *world) after(d time.Duration, do func()) { w.agenda.add(w.now+max(d, 0), do) }

// run advances the simulation until the given moment. It stops earlier if done returns true, or if the checker
// finds a fault. It reports whether done has returned true.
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

// chance returns true with probability p.
func (w *world) chance(p float64) bool { return w.Float64() < p }

// fails is like chance, but false once the faults have ended.
func (w *world) fails(p float64) bool { return w.faulty && w.chance(p) }

// between draws a duration.
func (w *world) between(low, high time.Duration) time.Duration {
	return low + time.Duration(w.Int64N(max(int64(high-low), 1)))
}

// pick draws a whole number from low to high, both included.
func (w *world) pick(low, high int) int { return low + w.IntN(high-low+1) }

// one draws a random element of a list.
func one[T any](w *world, list []T) T { return list[w.IntN(len(list))] }

// dice hashes its arguments. Batches use it as a source of random results that don't depend on when the batch
// runs.
func dice(parts ...uint64) uint64 {
	h := uint64(0x9e3779b97f4a7c15)
	for _, p := range parts {
		h = (h ^ p ^ h>>30) * 0xbf58476d1ce4e5b9
		h = (h ^ h>>27) * 0x94d049bb133111eb
		h ^= h >> 31
	}
	return h
}

// note counts an event, and records its hash.
func (w *world) note(kind string, numbers ...uint64) {
	w.seen[kind]++
	h := uint64(w.now)
	for i := range len(kind) {
		h = (h ^ uint64(kind[i])) * 0x100000001b3
	}
	w.hashes = append(w.hashes, dice(append(numbers, h)...))
}

// trace writes a line of the trace, if there is a tracer.
func (w *world) trace(format string, args ...any) {
	if w.tracer != nil {
		w.tracer(fmt.Sprintf("%9.4f ", w.now.Seconds()) + fmt.Sprintf(format, args...))
	}
}

// process is a simulated process, which can be killed, frozen and restarted.
type process struct {
	w             *world
	name          string
	life          int
	alive, frozen bool
	backlog       []func() // functions to run when it thaws
	thawed        moment   // when it last thawed
}

// begin starts a process.
func (p *process) begin() {
	p.life++
	p.alive = true
	p.frozen = false
	p.backlog = nil
	p.w.note("begin "+p.name, uint64(p.life))
	p.w.trace("%s starts", p.name)
}

// end kills a process.
func (p *process) end() {
	p.w.note("end "+p.name, uint64(p.life))
	p.w.trace("%s is dead", p.name)
	p.w.lost++
	p.alive = false
	p.frozen = false
	p.backlog = nil
}

// later schedules a function in a process. The function is dropped if the process ends first. A frozen process
// runs it after it thaws.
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
	p.thawed = p.w.now
	backlog := p.backlog
	p.backlog = nil
	for _, do := range backlog {
		do()
	}
}
