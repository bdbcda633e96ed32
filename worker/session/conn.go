package session

import (
	"time"

	"github.com/millrace/millrace/internal/base/doubling"
)

// Each session has its own connection, which is established in three steps:
//
//  1. openConnection orders the shell to connect, under a new session number.
//  2. handleConnectionOpened sends the attach, which lists the leases that the worker holds.
//  3. handleAttached applies the coordinator's response, which says which of those leases may continue.
//
// If the connection breaks, times out or falls silent, dropConnection schedules the next try. Events from earlier
// connections may still arrive, and are recognized by their session number.

// connPhase is the state of a connection. Later phases have higher numbers.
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
	consecutiveFailures int  // the connections dropped since a heartbeat was last acknowledged
	consecutiveTimeouts int  // the latest attempts that all timed out; see dropTimedOutConnection
	hasLeaderNews       bool // a new leader was announced during the current attempt
	followedRedirect    bool // the last connection followed a redirect, without backoff
	attachRefusedSince  Time // the time of the first refusal since the worker was last attached; 0 if none
	isRefusalFinal      bool // the worker must stop retrying, and exit

	leaderTerm            uint64        // the term of the last attached session
	leaseDuration         time.Duration // 0 until first attached
	lastByteReceivedAt    Time          // when bytes last arrived on this connection
	anyConnLastByteAt     Time          // when bytes last arrived on any connection to the coordinator
	heartbeatInterval     time.Duration
	nextHeartbeatAt       Time
	lastSentHeartbeatSeq  uint64              // the sequence number of the last heartbeat
	lastAckedHeartbeatSeq uint64              // the sequence number of the last acknowledged heartbeat
	inflightHeartbeats    []inflightHeartbeat // oldest first; the attach counts as the first
}

func (c *connState) hasEverAttached() bool { return c.leaseDuration != 0 }

// coordinatorSilenceDeadline returns the time at which the worker drops the connection if the coordinator stays silent.
// Data that arrives on another connection postpones this time, because that data may be delaying the session's own
// messages. But the session's connection may be silent for at most three quarters of the lease duration, so that a new
// one can still renew the leases.
func (c *connState) coordinatorSilenceDeadline() Time {
	limit := c.leaseDuration * 3 / 4
	return min(c.anyConnLastByteAt.Add(maxMissedHeartbeats*c.heartbeatInterval), c.lastByteReceivedAt.Add(limit))
}

// recordBytesReceived postpones the connection's timeouts, because the response to an attach or a heartbeat may be
// queued behind the bytes that have arrived.
func (c *connState) recordBytesReceived(e BytesReceived) {
	if e.Session != c.sessionNumber || c.phase < connAttaching {
		return
	}

	c.lastByteReceivedAt = max(c.lastByteReceivedAt, e.SessionLastByteAt)
	c.anyConnLastByteAt = max(c.anyConnLastByteAt, e.SessionLastByteAt, e.AnyConnLastByteAt)
	if c.phase == connAttaching {
		c.phaseDeadline = max(c.phaseDeadline, e.SessionLastByteAt.Add(attachTimeout))
	}
}

// enforceConnectionDeadlines drops a connection that has timed out, and opens a new one when the backoff is over.
func (m *Machine) enforceConnectionDeadlines() {
	c := &m.conn
	switch {
	case c.phase == connAttached && m.now >= c.coordinatorSilenceDeadline():
		m.dropConnection()
	case (c.phase == connConnecting || c.phase == connAttaching) && m.now >= c.phaseDeadline:
		m.dropTimedOutConnection()
		c.followedRedirect = false
	}

	if c.phase == connDisconnected && m.now >= c.phaseDeadline {
		m.openConnection()
	}
}

// dropConnection drops the connection and schedules a reconnect. The exponential backoff has full jitter, so that
// workers that lose their coordinator together don't reconnect together.
func (m *Machine) dropConnection() {
	c := &m.conn
	c.phase = connDisconnected
	c.inflightHeartbeats = c.inflightHeartbeats[:0]
	m.flowControl.unspentLeaseCredit = 0
	m.pendingRequest = WorkerRequest{}

	maxBackoff := doubling.Delay(minReconnectBackoff, maxReconnectBackoff, c.consecutiveFailures)
	backoff := m.randomDurationUpTo(maxBackoff)
	c.consecutiveFailures++
	c.consecutiveTimeouts = 0
	c.hasLeaderNews = false
	c.phaseDeadline = m.now.Add(backoff)
}

// dropTimedOutConnection drops a connection whose attempt to attach has timed out. The coordinator may be overloaded,
// and each abandoned handshake adds to its load, so the backoff is longer than dropConnection's. The jitter covers only
// the upper half of the range, so that the worker always pauses.
//
// The ordinary backoff applies if another coordinator is known to be responsive. A standby that has redirected the
// worker must keep receiving its calls, because they are the evidence for a takeover. A newly announced leader may not
// be the coordinator that timed out.
func (m *Machine) dropTimedOutConnection() {
	c := &m.conn
	timeouts := c.consecutiveTimeouts + 1
	hasAlternative := c.followedRedirect || c.hasLeaderNews
	m.dropConnection()
	if hasAlternative {
		return
	}

	limit := doubling.Delay(maxReconnectBackoff, maxOverloadBackoff, timeouts)
	if c.hasEverAttached() {
		// A leader that has been frozen waits one lease duration for its workers, so return well within that time.
		limit = min(limit, c.leaseDuration/2)
	}
	half := limit / 2
	c.consecutiveTimeouts = timeouts
	c.phaseDeadline = m.now.Add(half + m.randomDurationUpTo(half))
}

func (m *Machine) randomDurationUpTo(limit time.Duration) time.Duration {
	return time.Duration(splitMix64(m.randomSeed) % uint64(limit+1))
}

// splitMix64 spreads a seed over all bits (the finalizer of SplitMix64).
func splitMix64(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// handleConnectionBroken drops the connection, and decides when to try again.
//
// After a redirect, the worker reconnects at once, but not twice in a row, because two coordinators may redirect to
// each other. It exits after a permanent refusal. It also exits if temporary refusals last for both a lease duration
// and RefusalRetryTimeout, because by then a dead worker with the same name would have lost its leases.
func (m *Machine) handleConnectionBroken(e ConnectionBroken) {
	c := &m.conn
	if e.Session != c.sessionNumber || c.phase == connDisconnected {
		return
	}

	if e.Reason == BreakTimedOut {
		m.dropTimedOutConnection()
	} else {
		m.dropConnection()
	}
	c.followedRedirect = e.Reason == BreakRedirected && !c.followedRedirect
	switch {
	case c.followedRedirect:
		m.openConnection()
	case e.Reason == BreakRefusedTemporarily && c.attachRefusedSince == 0:
		c.attachRefusedSince = m.now
	case e.Reason == BreakRefusedTemporarily:
		c.isRefusalFinal = m.now.Sub(c.attachRefusedSince) >= max(c.leaseDuration, RefusalRetryTimeout)
	case e.Reason == BreakRefusedPermanently:
		c.isRefusalFinal = true
	}
}

// handleLeaderElected disconnects from the coordinator if a later term has a leader. The deposed coordinator may be too
// unresponsive to send a redirect.
func (m *Machine) handleLeaderElected(term uint64) {
	c := &m.conn
	if term <= c.leaderTerm {
		return
	}
	if c.phase == connConnecting || c.phase == connAttaching { // the attempt may already have reached the new leader
		c.hasLeaderNews = true
		return
	}

	m.dropConnection()
	m.openConnection()
}

func (m *Machine) openConnection() {
	c := &m.conn
	c.phase = connConnecting
	c.sessionNumber++
	c.phaseDeadline = m.now.Add(attachTimeout)
	m.emitOrder(OpenConnection{Session: c.sessionNumber})
}

// handleConnectionOpened sends the attach message, which lists the leases that the worker holds.
func (m *Machine) handleConnectionOpened(number Number) {
	c := &m.conn
	if number != c.sessionNumber || c.phase != connConnecting {
		return
	}

	c.phase = connAttaching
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
	c := &m.conn
	response := &e.Response
	if e.Session != c.sessionNumber || c.phase < connAttaching {
		return
	}
	if response.Attached != nil && c.phase == connAttaching {
		m.handleAttached(response.Attached)
	}
	if c.phase != connAttached {
		return
	}

	c.lastByteReceivedAt = m.now
	c.anyConnLastByteAt = m.now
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
	c := &m.conn
	if !c.hasEverAttached() {
		m.idleSince = m.now
	}

	c.phase = connAttached
	c.leaderTerm = attached.LeaderTerm
	c.attachRefusedSince = 0
	c.followedRedirect = false
	c.leaseDuration = attached.LeaseDuration
	c.heartbeatInterval = max(min(attached.HeartbeatInterval, attached.LeaseDuration/3), time.Millisecond)
	c.nextHeartbeatAt = m.now.Add(c.heartbeatInterval)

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

// nextConnectionDeadline returns the next time at which enforceConnectionDeadlines or maybeSendHeartbeat has work to
// do. One of these methods must act at that time. Otherwise the machine would be woken in a busy loop.
func (m *Machine) nextConnectionDeadline() Time {
	if c := &m.conn; c.phase == connAttached {
		return min(c.coordinatorSilenceDeadline(), c.nextHeartbeatAt)
	}
	return m.conn.phaseDeadline
}
