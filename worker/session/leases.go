package session

import (
	"fmt"
	"maps"
	"slices"
)

// A lease passes through three phases on the worker. It waits until enough slots are free, runs until the shell
// reports LeaseFinished, and then remains as an outcome until the coordinator acknowledges it. A lease that is revoked
// or drained before it starts is returned, which means that its outcome has no result.
//
// A slot-sharing lease runs in another lease's process. It needs neither a slot nor credit, so it never waits.

// leaseTable holds the waiting leases, the running leases and the unacknowledged outcomes.
type leaseTable struct {
	byFence               map[Fence]*leaseEntry
	waitingForSlot        []*leaseEntry // in grant order
	runningCount          int
	slotSharingLeaseCount int // how many of the running leases share a slot
	slotsInUse            int
	unackedOutcomeCount   int
	unackedOutcomeBytes   int64 // the sum of the outcomes' memoryBytes
}

// leaseEntry is a lease that the worker holds, and later that lease's outcome.
type leaseEntry struct {
	lease       Lease
	phase       leasePhase
	wasKilled   bool
	startedAt   Time
	result      any   // Outcome.Result, in phase leaseFinished
	resultBytes int64 // Outcome.ResultBytes
}

func (e *leaseEntry) outcome() Outcome {
	return Outcome{Lease: e.lease, Result: e.result, ResultBytes: e.resultBytes}
}

// leasePhase is the state of a lease on the worker.
type leasePhase uint8

const (
	leaseWaiting  leasePhase = iota // it waits for a slot
	leaseRunning                    // it runs; a killed lease stays in this phase until LeaseFinished
	leaseFinished                   // the outcome is unacknowledged
)

// outcomeOverheadBytes is the memory overhead of an outcome, excluding its result.
const outcomeOverheadBytes = 256

func (e *leaseEntry) memoryBytes() int64 { return e.resultBytes + outcomeOverheadBytes }

func (l *leaseTable) inGrantOrder() []*leaseEntry {
	return slices.SortedFunc(maps.Values(l.byFence), func(a, b *leaseEntry) int { return a.lease.Fence.compare(b.lease.Fence) })
}

// isOutcomeBufferFull reports whether unacknowledged outcomes have reached their memory limit. The worker then
// applies backpressure: it starts no lease and sends no credit.
func (l *leaseTable) isOutcomeBufferFull() bool {
	return l.unackedOutcomeBytes >= maxUnackedOutcomeBytes
}

// handleGrant queues a new lease. During a drain, it gives the lease back to the coordinator at once.
func (m *Machine) handleGrant(lease Lease) {
	if !lease.SharesSlot {
		m.flowControl.unspentLeaseCredit--
	}
	if m.leases.byFence[lease.Fence] != nil {
		return // a duplicate grant
	}

	lease.Slots = min(max(lease.Slots, 1), m.config.Slots)
	if lease.SharesSlot {
		lease.Slots = 0
	}
	e := &leaseEntry{lease: lease}
	m.leases.byFence[lease.Fence] = e

	switch {
	case m.drain.isActive:
		m.returnUnstartedLease(e)
	case lease.SharesSlot:
		m.leases.slotSharingLeaseCount++
		m.startLease(e)
	default:
		m.leases.waitingForSlot = append(m.leases.waitingForSlot, e)
	}
}

func (m *Machine) startLease(e *leaseEntry) {
	e.phase = leaseRunning
	e.startedAt = m.now
	m.leases.runningCount++
	m.leases.slotsInUse += e.lease.Slots
	m.emitOrder(StartLease{Lease: e.lease})
}

// startWaitingLeases fills free slots in grant order. A lease that needs more slots than are free blocks
// the leases behind it.
func (m *Machine) startWaitingLeases() {
	l := &m.leases
	for len(l.waitingForSlot) > 0 && !l.isOutcomeBufferFull() {
		e := l.waitingForSlot[0]
		if l.slotsInUse+e.lease.Slots > m.config.Slots {
			break
		}
		l.waitingForSlot[0] = nil
		l.waitingForSlot = l.waitingForSlot[1:]
		m.startLease(e)
	}

	if l.slotsInUse < m.config.Slots {
		m.flowControl.sawIdleSlot = true
	}
}

// handleLeaseFinished frees the slots of a lease that has ended, and reports its outcome.
func (m *Machine) handleLeaseFinished(event LeaseFinished) {
	e := m.leases.byFence[event.Fence]
	if e == nil || e.phase != leaseRunning {
		panic(fmt.Sprintf("session: %+v finished, but is not running", event.Fence))
	}

	m.leases.runningCount--
	m.leases.slotsInUse -= e.lease.Slots
	if e.lease.SharesSlot {
		m.leases.slotSharingLeaseCount--
	} else {
		m.flowControl.recordLeaseEnd(m.now.Sub(e.startedAt))
	}
	m.reportOutcome(e, event.Result, event.ResultBytes)
}

// returnUnstartedLease gives a lease that has not started back to the coordinator.
func (m *Machine) returnUnstartedLease(e *leaseEntry) {
	m.leases.waitingForSlot = slices.DeleteFunc(m.leases.waitingForSlot, func(w *leaseEntry) bool { return w == e })
	m.reportOutcome(e, nil, 0)
}

// reportOutcome keeps an outcome until it is acknowledged. The outcome is sent now if the worker is
// attached, and otherwise after the next attach.
func (m *Machine) reportOutcome(e *leaseEntry, result any, bytes int64) {
	e.phase = leaseFinished
	e.result = result
	e.resultBytes = bytes
	m.leases.unackedOutcomeCount++
	m.leases.unackedOutcomeBytes += e.memoryBytes()
	if m.conn.phase == connAttached {
		m.pendingRequest.Outcomes = append(m.pendingRequest.Outcomes, e.outcome())
	}
}

// handleOutcomeAck forgets an outcome, and discards its output if it was refused.
func (m *Machine) handleOutcomeAck(ack OutcomeAck) {
	e := m.leases.byFence[ack.Fence]
	if e == nil || e.phase != leaseFinished {
		return
	}

	m.leases.unackedOutcomeCount--
	m.leases.unackedOutcomeBytes -= e.memoryBytes()
	delete(m.leases.byFence, ack.Fence)
	if ack.WasRefused {
		m.emitOrder(DiscardOutput{Outcome: e.outcome()})
	}
}

// handleRevoke ends a lease. If the lease has already finished, its outcome is kept.
func (m *Machine) handleRevoke(r Revocation) {
	e := m.leases.byFence[r.Fence]
	switch {
	case e == nil || e.phase == leaseFinished:
	case e.phase == leaseWaiting:
		m.returnUnstartedLease(e)
	case r.OnlyIfQueued:
		m.emitOrder(HurryLease{Fence: r.Fence})
	default:
		m.killLease(e, killedByRevocation)
	}
}

// killCause is the reason why a running lease is killed.
type killCause uint8

const (
	killedByRevocation killCause = iota
	killedByDrainTimeout
)

// killLease orders the shell to kill a running lease, unless it has done so before.
func (m *Machine) killLease(e *leaseEntry, cause killCause) {
	if !e.wasKilled {
		e.wasKilled = true
		m.emitOrder(KillLease{Fence: e.lease.Fence, IsDrainTimeout: cause == killedByDrainTimeout})
	}
}
