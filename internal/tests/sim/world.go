package sim

import (
	"fmt"
	"math/rand/v2"
	"time"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file is the discrete-event simulator. Everything that happens is a callback in one queue, ordered by simulated
// time and then by the order of scheduling, and time jumps from one callback to the next. A run is deterministic as
// long as all randomness comes from the world's generator and nothing depends on the iteration order of a map.
//
// A process has a generation, which increases with each start. A callback belongs to one generation, so a restarted
// process never runs the callbacks of its predecessor.

// simTime is the true time since the world began.
type simTime = time.Duration

// world is one simulation. One goroutine runs it.
type world struct {
	*rand.Rand
	now                 simTime
	eventQueue          eventQueue
	eventHashes         []uint64       // one for each recorded event; equal for two runs of a seed
	eventCounts         map[string]int // events counted by kind
	processFailureCount int            // how many processes died or froze
	tracer              func(string)   // gets the trace; nil for none

	decisionDigest *digestEncoder // receives every decision of a ledger; nil for none

	setup               Setup
	params              worldParams
	faultsEnabled       bool // faults may happen
	isRemoteServiceDown bool // the service that some jobs need is down
	store               *fakeStore
	coordinators        []*coordinator
	workers             []*worker
	inProcessWorker     *worker // the worker in the coordinator's process; nil in a cluster
	clients             []*client
	checker             *checker
	fileListsByObject   map[string][]*workpb.Fragment // the content of file lists, by object
	workerLocalOutputs  map[string][]byte             // the content of all outputs that were written to workers, by object
	hasLostLastCopy     bool                          // a process has ended while it had the last copy of an output
}

// scheduledEvent is a callback that is due at a simulated time.
type scheduledEvent struct {
	dueAt    simTime
	seq      uint64 // breaks ties between functions scheduled for the same moment
	callback func()
}

// eventQueue is a heap of scheduled functions.
type eventQueue struct {
	heap    []scheduledEvent
	lastSeq uint64
}

func (q *eventQueue) less(i, j int) bool {
	x, y := &q.heap[i], &q.heap[j]
	return x.dueAt < y.dueAt || x.dueAt == y.dueAt && x.seq < y.seq
}

func (q *eventQueue) push(at simTime, do func()) {
	q.lastSeq++
	q.heap = append(q.heap, scheduledEvent{at, q.lastSeq, do})
	for i := len(q.heap) - 1; i > 0 && q.less(i, (i-1)/2); i = (i - 1) / 2 {
		q.heap[i], q.heap[(i-1)/2] = q.heap[(i-1)/2], q.heap[i]
	}
}

func (q *eventQueue) pop() scheduledEvent {
	first := q.heap[0]
	last := len(q.heap) - 1
	q.heap[0] = q.heap[last]
	q.heap[last] = scheduledEvent{}
	q.heap = q.heap[:last]
	for i := 0; 2*i+1 < last; {
		child := 2*i + 1
		if child+1 < last && q.less(child+1, child) {
			child++
		}
		if !q.less(child, i) {
			break
		}
		q.heap[i], q.heap[child] = q.heap[child], q.heap[i]
		i = child
	}
	return first
}

// scheduleAfter schedules a function to run after d, or now if d is negative. It never calls the function directly.
func (w *world) scheduleAfter(d time.Duration, do func()) { w.eventQueue.push(w.now+max(d, 0), do) }

// runUntil advances the simulation until the given moment. It stops earlier if done returns true, or if the checker
// finds a violation. It reports whether done has returned true.
func (w *world) runUntil(until simTime, done func() bool) bool {
	for len(w.eventQueue.heap) > 0 && w.eventQueue.heap[0].dueAt <= until && w.checker.violation == nil {
		p := w.eventQueue.pop()
		w.now = p.dueAt
		p.callback()
		if done() {
			return true
		}
	}
	return false
}

// chance returns true with probability p.
func (w *world) chance(p float64) bool { return w.Float64() < p }

// faultOccurs is like chance, but false once the faults have ended.
func (w *world) faultOccurs(p float64) bool { return w.faultsEnabled && w.chance(p) }

// randDuration draws a duration from low up to, but not including, high.
func (w *world) randDuration(low, high time.Duration) time.Duration {
	return low + time.Duration(w.Int64N(max(int64(high-low), 1)))
}

// randInt draws a whole number from low to high, both included.
func (w *world) randInt(low, high int) int { return low + w.IntN(high-low+1) }

// randElement draws a random element of a list.
func randElement[T any](w *world, list []T) T { return list[w.IntN(len(list))] }

// hashUint64s hashes its arguments. Batches use it as a source of random results that don't depend on when the batch
// runs.
func hashUint64s(parts ...uint64) uint64 {
	h := uint64(0x9e3779b97f4a7c15)
	for _, p := range parts {
		h = (h ^ p ^ h>>30) * 0xbf58476d1ce4e5b9
		h = (h ^ h>>27) * 0x94d049bb133111eb
		h ^= h >> 31
	}
	return h
}

// recordEvent counts an event, and records its hash.
func (w *world) recordEvent(kind string, numbers ...uint64) {
	w.eventCounts[kind]++
	h := uint64(w.now)
	for i := range len(kind) {
		h = (h ^ uint64(kind[i])) * 0x100000001b3
	}
	w.eventHashes = append(w.eventHashes, hashUint64s(append(numbers, h)...))
}

// trace writes a line of the trace, if there is a tracer.
func (w *world) trace(format string, args ...any) {
	if w.tracer != nil {
		w.tracer(fmt.Sprintf("%9.4f ", w.now.Seconds()) + fmt.Sprintf(format, args...))
	}
}

// process is a simulated process, which can be killed, frozen and restarted.
type process struct {
	isIsolated            bool // the process is cut off with one coordinator; see coordinator.isolate
	w                     *world
	name                  string
	generation            int
	isAlive, isFrozen     bool
	callbacksAwaitingThaw []func()      // functions to run when it thaws
	frozenAt, thawedAt    simTime       // when it last froze and thawed
	totalFrozenTime       time.Duration // the length of the freezes that have ended
}

// markStarted starts a process.
func (p *process) markStarted() {
	p.generation++
	p.isAlive = true
	p.isFrozen = false
	p.callbacksAwaitingThaw = nil
	p.w.recordEvent("begin "+p.name, uint64(p.generation))
	p.w.trace("%s starts", p.name)
}

// markDead kills a process.
func (p *process) markDead() {
	p.w.recordEvent("end "+p.name, uint64(p.generation))
	p.w.trace("%s is dead", p.name)
	p.w.processFailureCount++
	p.isAlive = false
	p.isFrozen = false
	p.callbacksAwaitingThaw = nil
}

// scheduleInProcess schedules a function in a process. The function is dropped if the process ends first. A frozen
// process runs it after it thaws.
func (p *process) scheduleInProcess(d time.Duration, do func()) {
	generation := p.generation
	p.w.scheduleAfter(d, func() { p.runInGeneration(generation, do) })
}

// runInGeneration runs a function now, postpones it if the process is frozen, or drops it if that generation has ended.
func (p *process) runInGeneration(generation int, do func()) {
	switch {
	case !p.isAlive || p.generation != generation:
	case p.isFrozen:
		p.callbacksAwaitingThaw = append(p.callbacksAwaitingThaw, func() { p.runInGeneration(generation, do) })
	default:
		do()
	}
}

func (p *process) freeze() {
	p.w.trace("%s freezes", p.name)
	p.w.processFailureCount++
	p.isFrozen = true
	p.frozenAt = p.w.now
}

func (p *process) thaw() {
	p.w.trace("%s thaws", p.name)
	p.isFrozen = false
	p.thawedAt = p.w.now
	p.totalFrozenTime += p.thawedAt - p.frozenAt
	backlog := p.callbacksAwaitingThaw
	p.callbacksAwaitingThaw = nil
	for _, do := range backlog {
		do()
	}
}

// unfrozenClock returns a time that stands still during the process's freezes. The process must not be frozen now.
func (p *process) unfrozenClock() time.Duration { return p.w.now - p.totalFrozenTime }
