package session

import "time"

// A link is the connection that carries one session. It is established in three steps:
//
//  1. openLink orders the shell to connect, under a new session number.
//  2. handleLinkOpened sends the attach, which lists the leases that the worker holds.
//  3. handleAttached applies the coordinator's response, which says which of those leases may continue.
//
// If the link breaks, times out or falls silent, dropLink schedules the next try. Events from earlier links may still
// arrive, and are recognized by their session number.

// linkPhase is the state of a link. Later phases have higher numbers.
type linkPhase uint8

const (
	linkDisconnected linkPhase = iota // waits for the backoff to end
	linkConnecting                    // waits for LinkOpened
	linkAttaching                     // waits for the response to the attach
	linkAttached                      // may send outcomes
)

// linkState is the state of the connection to the coordinator, and of lease renewal.
type linkState struct {
	phase               linkPhase
	sessionNumber       Number
	phaseDeadline       Time // the end of the backoff, or the deadline for attaching
	consecutiveFailures int  // the links dropped since a heartbeat was last acknowledged
	followedRedirect    bool // the last link followed a redirect, without backoff
	refusedSince        Time // the time of the first refusal since the worker was last attached; 0 if none
	isRefusalFinal      bool // the worker must stop retrying, and exit

	term               uint64        // the term of the last attached session
	leaseDuration      time.Duration // 0 until first attached
	lastByteAt         Time          // when bytes last arrived on this link
	anyConnLastByteAt  Time          // when bytes last arrived on any connection to the coordinator
	heartbeatInterval  time.Duration
	nextHeartbeatAt    Time
	lastSentHeartbeat  uint64              // the sequence number of the last heartbeat
	lastAckedHeartbeat uint64              // the sequence number of the last acknowledged heartbeat
	inflightHeartbeats []inflightHeartbeat // oldest first; the attach counts as the first
}

func (l *linkState) hasEverAttached() bool { return l.leaseDuration != 0 }

// silenceDeadline returns the time at which the worker drops the link if the coordinator stays silent. Data that
// arrives on another connection postpones this time, because that data may be delaying the link's own messages. But the
// link may be silent for at most three quarters of the lease duration, so that a new link can still renew the leases.
func (l *linkState) silenceDeadline() Time {
	limit := l.leaseDuration * 3 / 4
	return min(l.anyConnLastByteAt.Add(maxMissedHeartbeats*l.heartbeatInterval), l.lastByteAt.Add(limit))
}

// recordBytesReceived postpones the link's timeouts, because the response to an attach or a heartbeat may be queued
// behind the bytes that have arrived.
func (l *linkState) recordBytesReceived(e BytesReceived) {
	if e.Session != l.sessionNumber || l.phase < linkAttaching {
		return
	}

	l.lastByteAt = max(l.lastByteAt, e.SessionLastByteAt)
	l.anyConnLastByteAt = max(l.anyConnLastByteAt, e.SessionLastByteAt, e.AnyConnLastByteAt)
	if l.phase == linkAttaching {
		l.phaseDeadline = max(l.phaseDeadline, e.SessionLastByteAt.Add(attachTimeout))
	}
}

// enforceLinkDeadlines drops a link that has timed out, and opens a new one when the backoff is over.
func (m *Machine) enforceLinkDeadlines() {
	l := &m.link
	switch {
	case l.phase == linkAttached && m.now >= l.silenceDeadline():
		m.dropLink()
	case (l.phase == linkConnecting || l.phase == linkAttaching) && m.now >= l.phaseDeadline:
		m.dropLink()
	}

	if l.phase == linkDisconnected && m.now >= l.phaseDeadline {
		m.openLink()
	}
}

// dropLink drops the link and schedules a reconnect. The exponential backoff has full jitter, so that
// workers that lose their coordinator together don't reconnect together.
func (m *Machine) dropLink() {
	l := &m.link
	l.phase = linkDisconnected
	l.inflightHeartbeats = l.inflightHeartbeats[:0]
	m.flowControl.unspentCredit = 0
	m.pendingMessage = Message{}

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

// handleLinkBroken drops the link, and decides when to try again.
//
// After a redirect, the worker reconnects at once, but not twice in a row, because two coordinators may redirect to
// each other. It exits after a permanent refusal. It also exits if temporary refusals last for both a lease duration
// and RefusalRetryTimeout, because by then a dead worker with the same name would have lost its leases.
func (m *Machine) handleLinkBroken(e LinkBroken) {
	l := &m.link
	if e.Session != l.sessionNumber || l.phase == linkDisconnected {
		return
	}

	m.dropLink()
	l.followedRedirect = e.Reason == BreakRedirected && !l.followedRedirect
	switch {
	case l.followedRedirect:
		m.openLink()
	case e.Reason == BreakRefusedTemporarily && l.refusedSince == 0:
		l.refusedSince = m.now
	case e.Reason == BreakRefusedTemporarily:
		l.isRefusalFinal = m.now.Sub(l.refusedSince) >= max(l.leaseDuration, RefusalRetryTimeout)
	case e.Reason == BreakRefusedPermanently:
		l.isRefusalFinal = true
	}
}

// handleLeaderElected disconnects from the coordinator if a later term has a leader. The deposed coordinator may be too
// unresponsive to send a redirect.
func (m *Machine) handleLeaderElected(term uint64) {
	isOpening := m.link.phase == linkConnecting || m.link.phase == linkAttaching
	if term > m.link.term && !isOpening {
		m.dropLink()
		m.openLink()
	}
}

func (m *Machine) openLink() {
	l := &m.link
	l.phase = linkConnecting
	l.sessionNumber++
	l.phaseDeadline = m.now.Add(attachTimeout)
	m.emitOrder(OpenLink{Session: l.sessionNumber})
}

// handleLinkOpened sends the attach message, which lists the leases that the worker holds.
func (m *Machine) handleLinkOpened(number Number) {
	l := &m.link
	if number != l.sessionNumber || l.phase != linkConnecting {
		return
	}

	l.phase = linkAttaching
	m.trackHeartbeat(attachSequence)

	attach := &AttachRequest{Session: number, RemainingRunTime: m.remainingRunTime()}
	for _, e := range m.leases.inGrantOrder() {
		attach.Leases = append(attach.Leases, HeldLease{Lease: e.lease, HasStarted: e.phase != leaseWaiting})
	}
	m.pendingMessage.Attach = attach
	m.pendingMessage.IsDraining = m.drain.isActive
}

// handleResponse applies a message from the coordinator, provided that it belongs to the current session.
func (m *Machine) handleResponse(e ResponseReceived) {
	l := &m.link
	response := &e.Response
	if e.Session != l.sessionNumber || l.phase < linkAttaching {
		return
	}
	if response.Attached != nil && l.phase == linkAttaching {
		m.handleAttached(response.Attached)
	}
	if l.phase != linkAttached {
		return
	}

	l.lastByteAt = m.now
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
	l := &m.link
	if !l.hasEverAttached() {
		m.idleSince = m.now
	}

	l.phase = linkAttached
	l.term = attached.Term
	l.refusedSince = 0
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
			m.pendingMessage.Outcomes = append(m.pendingMessage.Outcomes, e.outcome())
		} else if !keep[e.lease.Fence] {
			m.handleRevoke(Revocation{Fence: e.lease.Fence})
		}
	}

	if m.drain.isActive {
		m.scheduleDrainHeartbeat()
	}
}

// nextLinkDeadline returns the next time at which enforceLinkDeadlines or maybeSendHeartbeat has work to do. One of
// these methods must act at that time. Otherwise the machine would be woken in a busy loop.
func (m *Machine) nextLinkDeadline() Time {
	if l := &m.link; l.phase == linkAttached {
		return min(l.silenceDeadline(), l.nextHeartbeatAt)
	}
	return m.link.phaseDeadline
}
