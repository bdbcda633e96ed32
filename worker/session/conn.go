package session

import "time"

// A link is the connection that carries one session. It is established in three steps:
//
//  1. openConnection orders the shell to connect, under a new session number.
//  2. handleConnectionOpened sends the attach, which lists the leases that the worker holds.
//  3. handleAttached applies the coordinator's response, which says which of those leases may continue.
//
// If the link breaks, times out or falls silent, dropConnection schedules the next try. Events from earlier links may still
// arrive, and are recognized by their session number.

// connPhase is the state of a link. Later phases have higher numbers.
type connPhase uint8

const (
	connDisconnected connPhase = iota // waits for the backoff to end
	connConnecting                    // waits for ConnectionOpened
	connAttaching                     // waits for the response to the attach
	connAttached                      // may send outcomes
)

// connState is the state of the connection to the coordinator, and of lease renewal.
type connState struct {
	phase               connPhase
	sessionNumber       Number
	phaseDeadline       Time // the end of the backoff, or the deadline for attaching
	consecutiveFailures int  // the links dropped since a heartbeat was last acknowledged
	followedRedirect    bool // the last link followed a redirect, without backoff
	attachRefusedSince  Time // the time of the first refusal since the worker was last attached; 0 if none
	isRefusalFinal      bool // the worker must stop retrying, and exit

	leaderTerm            uint64        // the term of the last attached session
	leaseDuration         time.Duration // 0 until first attached
	lastByteReceivedAt    Time          // when bytes last arrived on this link
	anyConnLastByteAt     Time          // when bytes last arrived on any connection to the coordinator
	heartbeatInterval     time.Duration
	nextHeartbeatAt       Time
	lastSentHeartbeatSeq  uint64              // the sequence number of the last heartbeat
	lastAckedHeartbeatSeq uint64              // the sequence number of the last acknowledged heartbeat
	inflightHeartbeats    []inflightHeartbeat // oldest first; the attach counts as the first
}

func (l *connState) hasEverAttached() bool { return l.leaseDuration != 0 }

// coordinatorSilenceDeadline returns the time at which the worker drops the link if the coordinator stays silent. Data that
// arrives on another connection postpones this time, because that data may be delaying the link's own messages. But the
// link may be silent for at most three quarters of the lease duration, so that a new link can still renew the leases.
func (l *connState) coordinatorSilenceDeadline() Time {
	limit := l.leaseDuration * 3 / 4
	return min(l.anyConnLastByteAt.Add(maxMissedHeartbeats*l.heartbeatInterval), l.lastByteReceivedAt.Add(limit))
}

// recordBytesReceived postpones the link's timeouts, because the response to an attach or a heartbeat may be queued
// behind the bytes that have arrived.
func (l *connState) recordBytesReceived(e BytesReceived) {
	if e.Session != l.sessionNumber || l.phase < connAttaching {
		return
	}

	l.lastByteReceivedAt = max(l.lastByteReceivedAt, e.SessionLastByteAt)
	l.anyConnLastByteAt = max(l.anyConnLastByteAt, e.SessionLastByteAt, e.AnyConnLastByteAt)
	if l.phase == connAttaching {
		l.phaseDeadline = max(l.phaseDeadline, e.SessionLastByteAt.Add(attachTimeout))
	}
}

// enforceConnectionDeadlines drops a link that has timed out, and opens a new one when the backoff is over.
func (m *Machine) enforceConnectionDeadlines() {
	l := &m.conn
	switch {
	case l.phase == connAttached && m.now >= l.coordinatorSilenceDeadline():
		m.dropConnection()
	case (l.phase == connConnecting || l.phase == connAttaching) && m.now >= l.phaseDeadline:
		m.dropConnection()
	}

	if l.phase == connDisconnected && m.now >= l.phaseDeadline {
		m.openConnection()
	}
}

// dropConnection drops the link and schedules a reconnect. The exponential backoff has full jitter, so that
// workers that lose their coordinator together don't reconnect together.
func (m *Machine) dropConnection() {
	l := &m.conn
	l.phase = connDisconnected
	l.inflightHeartbeats = l.inflightHeartbeats[:0]
	m.flowControl.unspentLeaseCredit = 0
	m.pendingRequest = WorkerRequest{}

	const maxDoublings = 16 // keeps the shift from overflowing
	maxBackoff := min(maxReconnectBackoff, minReconnectBackoff<<min(l.consecutiveFailures, maxDoublings))
	backoff := time.Duration(splitMix64(m.randomSeed) % uint64(maxBackoff+1))
	l.consecutiveFailures++
	l.phaseDeadline = m.now.Add(backoff)
}

// splitMix64 spreads a seed over all bits (the finalizer of SplitMix64).
func splitMix64(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// handleConnectionBroken drops the link, and decides when to try again.
//
// After a redirect, the worker reconnects at once, but not twice in a row, because two coordinators may redirect to
// each other. It exits after a permanent refusal. It also exits if temporary refusals last for both a lease duration
// and RefusalRetryTimeout, because by then a dead worker with the same name would have lost its leases.
func (m *Machine) handleConnectionBroken(e ConnectionBroken) {
	l := &m.conn
	if e.Session != l.sessionNumber || l.phase == connDisconnected {
		return
	}

	m.dropConnection()
	l.followedRedirect = e.Reason == BreakRedirected && !l.followedRedirect
	switch {
	case l.followedRedirect:
		m.openConnection()
	case e.Reason == BreakRefusedTemporarily && l.attachRefusedSince == 0:
		l.attachRefusedSince = m.now
	case e.Reason == BreakRefusedTemporarily:
		l.isRefusalFinal = m.now.Sub(l.attachRefusedSince) >= max(l.leaseDuration, RefusalRetryTimeout)
	case e.Reason == BreakRefusedPermanently:
		l.isRefusalFinal = true
	}
}

// handleLeaderElected disconnects from the coordinator if a later term has a leader. The deposed coordinator may be too
// unresponsive to send a redirect.
func (m *Machine) handleLeaderElected(term uint64) {
	isOpening := m.conn.phase == connConnecting || m.conn.phase == connAttaching
	if term > m.conn.leaderTerm && !isOpening {
		m.dropConnection()
		m.openConnection()
	}
}

func (m *Machine) openConnection() {
	l := &m.conn
	l.phase = connConnecting
	l.sessionNumber++
	l.phaseDeadline = m.now.Add(attachTimeout)
	m.emitOrder(OpenConnection{Session: l.sessionNumber})
}

// handleConnectionOpened sends the attach message, which lists the leases that the worker holds.
func (m *Machine) handleConnectionOpened(number Number) {
	l := &m.conn
	if number != l.sessionNumber || l.phase != connConnecting {
		return
	}

	l.phase = connAttaching
	m.trackHeartbeat(attachSequence)

	attach := &AttachRequest{Session: number, RemainingRunTime: m.remainingRunTime()}
	for _, e := range m.leases.inGrantOrder() {
		attach.Leases = append(attach.Leases, HeldLease{Lease: e.lease, HasStarted: e.phase != leaseWaiting})
	}
	m.pendingRequest.Attach = attach
	m.pendingRequest.IsDraining = m.drain.isActive
}

// handleResponse applies a message from the coordinator, provided that it belongs to the current session.
func (m *Machine) handleResponse(e ResponseReceived) {
	l := &m.conn
	response := &e.Response
	if e.Session != l.sessionNumber || l.phase < connAttaching {
		return
	}
	if response.Attached != nil && l.phase == connAttaching {
		m.handleAttached(response.Attached)
	}
	if l.phase != connAttached {
		return
	}

	l.lastByteReceivedAt = m.now
	l.anyConnLastByteAt = m.now
	for _, lease := range response.Grants {
		m.handleGrant(lease)
	}
	for _, ack := range response.Acks {
		m.handleOutcomeAck(ack)
	}
	for _, revoke := range response.Revocations {
		m.handleRevoke(revoke)
	}
	m.handleHeartbeatAck(response.AckedHeartbeat)
	if response.ShouldDrain {
		m.startDrain(response.DrainGracePeriod)
	}
}

// handleAttached begins a session after the coordinator has accepted the attach. The leases in LeasesToKeep continue,
// and the others end. The worker sends all its outcomes, even for leases that are not kept, because the
// coordinator may still accept them.
func (m *Machine) handleAttached(attached *AttachResponse) {
	l := &m.conn
	if !l.hasEverAttached() {
		m.idleSince = m.now
	}

	l.phase = connAttached
	l.leaderTerm = attached.LeaderTerm
	l.attachRefusedSince = 0
	l.followedRedirect = false
	l.leaseDuration = attached.LeaseDuration
	l.heartbeatInterval = max(min(attached.HeartbeatInterval, attached.LeaseDuration/3), time.Millisecond)
	l.nextHeartbeatAt = m.now.Add(l.heartbeatInterval)

	keep := make(map[Fence]bool, len(attached.LeasesToKeep))
	for _, f := range attached.LeasesToKeep {
		keep[f] = true
	}
	for _, e := range m.leases.inGrantOrder() {
		if e.phase == leaseFinished {
			m.pendingRequest.Outcomes = append(m.pendingRequest.Outcomes, e.outcome())
		} else if !keep[e.lease.Fence] {
			m.handleRevoke(Revocation{Fence: e.lease.Fence})
		}
	}

	if m.drain.isActive {
		m.scheduleDrainHeartbeat()
	}
}

// nextConnectionDeadline returns the next time at which enforceConnectionDeadlines or maybeSendHeartbeat has work to do. One of
// these methods must act at that time. Otherwise the machine would be woken in a busy loop.
func (m *Machine) nextConnectionDeadline() Time {
	if l := &m.conn; l.phase == connAttached {
		return min(l.coordinatorSilenceDeadline(), l.nextHeartbeatAt)
	}
	return m.conn.phaseDeadline
}
