package session

import "time"

// A drain is the worker's graceful shutdown. It proceeds in these steps:
//
//  1. startDrain returns the waiting leases to the coordinator, and announces the drain. The worker sends no more
//     credit, and returns any lease that is still granted.
//  2. The running leases may finish until the grace period ends. enforceDrainDeadline then kills them.
//  3. hasDrained lets the worker exit once all outcomes are acknowledged and no grant can be in flight.

// drainState is the state of a graceful shutdown.
type drainState struct {
	isActive                bool
	exitReason              ExitReason
	awaitsCalls             bool   // CallsDrained is still to come
	hasKilledLeases         bool   // the deadline has passed, and the running leases were killed
	deadline                Time   // the end of the grace period, or never
	heartbeatAfterLastGrant uint64 // once this heartbeat is answered, no grant is in flight
	// killStreamLeasesAt is when a drain without a deadline kills the leases of streams; otherwise it is never. Such a
	// lease can last for minutes, and loses no work, because its stream resumes from a checkpoint on another worker.
	killStreamLeasesAt Time
}

// hasDeadline reports whether a drain is in progress that ends even if its leases don't.
func (d *drainState) hasDeadline() bool { return d.isActive && d.deadline != never }

// startDrain gives the waiting leases back to the coordinator, and lets the running leases finish. A second call
// can only shorten the grace period.
func (m *Machine) startDrain(gracePeriod time.Duration) {
	if gracePeriod == 0 {
		gracePeriod = m.config.DrainGracePeriod
	}
	deadline := m.now.Add(gracePeriod)
	if m.drain.isActive {
		m.drain.deadline = min(m.drain.deadline, deadline)
		m.enforceDrainDeadline()
		return
	}

	m.drain = drainState{isActive: true, awaitsCalls: m.config.ServesCalls, deadline: deadline, killStreamLeasesAt: never}
	if deadline == never {
		m.drain.killStreamLeasesAt = m.now.Add(DefaultDrainGracePeriod)
	}

	unstarted := m.leases.waitingForSlot
	m.leases.waitingForSlot = nil
	for _, e := range unstarted {
		m.reportOutcome(e, nil, 0) // without a result, the outcome returns the lease
	}

	m.pendingRequest.IsDraining = m.conn.phase >= connAttaching
	if m.conn.phase == connAttached {
		m.scheduleDrainHeartbeat()
	}
}

// scheduleDrainHeartbeat schedules a heartbeat to go with the message that announces the drain. Any lease that the
// coordinator granted before this message either arrives before the heartbeat's answer, or is withdrawn without
// being sent. So after that answer, no grant is in flight.
func (m *Machine) scheduleDrainHeartbeat() {
	m.conn.nextHeartbeatAt = m.now
	m.drain.heartbeatAfterLastGrant = m.conn.lastSentHeartbeatSeq + 1
}

// enforceDrainDeadline kills the running leases at the end of the grace period. In a drain without a deadline, it
// kills only the leases of streams, at killStreamLeasesAt.
func (m *Machine) enforceDrainDeadline() {
	if !m.drain.isActive || m.drain.hasKilledLeases || m.now < m.nextDrainDeadline() {
		return
	}

	m.drain.hasKilledLeases = m.now >= m.drain.deadline
	m.drain.killStreamLeasesAt = never
	for _, e := range m.leases.inGrantOrder() {
		if e.phase == leaseRunning && (m.drain.hasKilledLeases || e.lease.IsStream) {
			m.killLease(e, killedByDrainTimeout)
		}
	}
}

// hasDrained reports whether the worker can exit. All outcomes must be acknowledged, and the worker must hold no
// output or call. If a coordinator is connected, it must have seen the drain. These conditions no longer apply once
// the time is PostDrainTimeout past the drain's deadline.
func (m *Machine) hasDrained() bool {
	d := &m.drain
	if !d.isActive {
		return false
	}
	if m.now >= d.deadline.Add(PostDrainTimeout) {
		return true
	}

	hasNoCoordinator := m.conn.phase < connAttaching
	holdsNothing := len(m.leases.byFence) == 0 && !m.hasLocalOutputs && !d.awaitsCalls
	return holdsNothing && (hasNoCoordinator || m.IsDrainAcknowledged())
}

// IsDrainAcknowledged reports whether the worker is draining, and its coordinator has seen that.
func (m *Machine) IsDrainAcknowledged() bool {
	return m.drain.isActive && m.IsAttached() && m.conn.lastAckedHeartbeatSeq >= m.drain.heartbeatAfterLastGrant
}

// nextDrainDeadline returns the next time at which enforceDrainDeadline acts or hasDrained stops waiting.
func (m *Machine) nextDrainDeadline() Time {
	switch {
	case !m.drain.isActive:
		return never
	case !m.drain.hasKilledLeases:
		return min(m.drain.deadline, m.drain.killStreamLeasesAt)
	}
	return m.drain.deadline.Add(PostDrainTimeout)
}
