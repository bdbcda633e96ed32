package session

import (
	"fmt"
	"maps"
	"slices"
)

// leases holds the waiting leases, the running leases and the unacknowledged outcomes.
type leases struct {
	held        map[Fence]*entry
	waiting     []*entry // in grant order
	running     int
	slotSharers int   // how many of the running leases are slot sharers
	taken       int   // slots in use
	finished    int   // the number of unacknowledged outcomes
	kept        int64 // the size of these outcomes in bytes
}

// entry is a lease that the worker holds, and later that lease's outcome.
type entry struct {
	lease  Lease
	phase  phase
	killed bool
	began  Time  // the start time
	result any   // Outcome.Result, in phase finished
	size   int64 // Outcome.Bytes
}

func (e *entry) outcome() Outcome { return Outcome{e.lease, e.result, e.size} }

// phase is the state of a lease on the worker.
type phase uint8

const (
	waiting  phase = iota // it waits for a slot
	running               // it runs; a killed lease stays in this phase until Finished
	finished              // the outcome is unacknowledged
)

// outcomeBytes is the memory overhead of an outcome, excluding its result.
const outcomeBytes = 256

func (e *entry) bytes() int64 { return e.size + outcomeBytes }

// all returns all entries in grant order.
func (l *leases) all() []*entry {
	return slices.SortedFunc(maps.Values(l.held), func(a, b *entry) int { return a.lease.Fence.compare(b.lease.Fence) })
}

// full reports whether unacknowledged outcomes have reached their memory limit. The worker then
// applies backpressure: it starts no lease and sends no credit.
func (l *leases) full() bool { return l.kept >= maxKept }

// granted queues a new lease. During a drain, it gives the lease back to the coordinator at once.
func (m *Machine) granted(lease Lease) {
	if !lease.SlotSharer {
		m.credit.unspent--
	}
	if m.leases.held[lease.Fence] != nil {
		return // a duplicate grant
	}
	lease.Slots = min(max(lease.Slots, 1), m.config.Slots)
	if lease.SlotSharer {
		lease.Slots = 0
	}
	e := &entry{lease: lease}
	m.leases.held[lease.Fence] = e
	switch {
	case m.drain.on:
		m.giveBack(e)
	case lease.SlotSharer:
		m.leases.slotSharers++
		m.start(e)
	default:
		m.leases.waiting = append(m.leases.waiting, e)
	}
}

func (m *Machine) start(e *entry) {
	e.phase = running
	e.began = m.now
	m.leases.running++
	m.leases.taken += e.lease.Slots
	m.do(Start{e.lease})
}

// startWaiting fills free slots in grant order. A lease that needs more slots than are free blocks
// the leases behind it.
func (m *Machine) startWaiting() {
	l := &m.leases
	for len(l.waiting) > 0 && l.taken+l.waiting[0].lease.Slots <= m.config.Slots && !l.full() {
		e := l.waiting[0]
		l.waiting[0] = nil
		l.waiting = l.waiting[1:]
		m.start(e)
	}
	m.credit.starved = m.credit.starved || l.taken < m.config.Slots
}

// finished frees the slots of a lease that has ended, and reports its outcome.
func (m *Machine) finished(f Finished) {
	e := m.leases.held[f.Fence]
	if e == nil || e.phase != running {
		panic(fmt.Sprintf("session: %+v finished, but is not running", f.Fence))
	}
	m.leases.running--
	m.leases.taken -= e.lease.Slots
	if e.lease.SlotSharer {
		m.leases.slotSharers--
	} else {
		m.credit.ended(m.now.Sub(e.began))
	}
	m.report(e, f.Result, f.Bytes)
}

// giveBack gives a lease that has not started back to the coordinator.
func (m *Machine) giveBack(e *entry) {
	m.leases.waiting = slices.DeleteFunc(m.leases.waiting, func(w *entry) bool { return w == e })
	m.report(e, nil, 0)
}

// report keeps an outcome until it is acknowledged. The outcome is sent now if the worker is
// attached, and otherwise after the next attach.
func (m *Machine) report(e *entry, result any, bytes int64) {
	e.phase = finished
	e.result = result
	e.size = bytes
	m.leases.finished++
	m.leases.kept += e.bytes()
	if m.link.phase == attached {
		m.message.Outcomes = append(m.message.Outcomes, e.outcome())
	}
}

// acknowledged forgets an outcome, and discards its output if it was refused.
func (m *Machine) acknowledged(a Ack) {
	e := m.leases.held[a.Fence]
	if e == nil || e.phase != finished {
		return
	}
	m.leases.finished--
	m.leases.kept -= e.bytes()
	delete(m.leases.held, a.Fence)
	if a.Refused {
		m.do(Discard{e.outcome()})
	}
}

// revoked ends a lease. If the lease has already finished, its outcome is kept.
func (m *Machine) revoked(r Revoke) {
	e := m.leases.held[r.Fence]
	switch {
	case e == nil || e.phase == finished:
	case e.phase == waiting:
		m.giveBack(e)
	case !r.IfWaiting:
		m.kill(e, false)
	}
}

func (m *Machine) kill(e *entry, leaving bool) {
	if !e.killed {
		e.killed = true
		m.do(Kill{e.lease.Fence, leaving})
	}
}
