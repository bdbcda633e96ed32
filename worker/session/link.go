package session

import "time"

// linkPhase is the state of a link. Later phases have higher numbers.
type linkPhase uint8

const (
	linkDisconnected linkPhase = iota // waits for the backoff to end
	linkConnecting                    // waits for Opened
	linkAttaching                     // waits for the answer to the attach
	linkAttached                      // may send outcomes
)

// linkState is the state of the connection to the coordinator, and of lease renewal.
type linkState struct {
	phase               linkPhase
	sessionNumber       Number
	phaseDeadline       Time // the end of the backoff, or the deadline for attaching
	consecutiveFailures int  // consecutive failed links
	followedRedirect    bool // the last link followed a redirect, without backoff
	refusedSince        Time // the time of the first refusal since the worker was last attached; 0 if none
	isRefusalFinal      bool // the refusal is final

	term               uint64        // the term of the last attached session
	leaseDuration      time.Duration // the lease duration; 0 until first attached
	lastByteAt         Time          // when bytes last arrived on this link
	anyConnLastByteAt  Time          // when bytes last arrived on any connection to the coordinator
	heartbeatInterval  time.Duration
	nextHeartbeatAt    Time
	lastSentHeartbeat  uint64              // the sequence number of the last heartbeat
	lastAckedHeartbeat uint64              // the sequence number of the last answered heartbeat
	inflightHeartbeats []inflightHeartbeat // the unanswered heartbeats, in order; the attach counts as the first
}

// inflightHeartbeat is a heartbeat in flight.
type inflightHeartbeat struct {
	sequence          uint64
	sentAt            Time
	endedLeasesAtSend uint64 // the value of flowControl.endedLeaseCount when the heartbeat was sent
}

// silenceDeadline returns the time at which the worker drops the link if the coordinator stays silent. Data that arrives
// on another connection postpones this time, because that data may be delaying the link's own messages. But the
// link may be silent for at most three quarters of the lease duration, so that a new link can still renew the
// leases.
func (l *linkState) silenceDeadline() Time {
	limit := l.leaseDuration * 3 / 4
	return min(l.anyConnLastByteAt.Add(maxMissedHeartbeats*l.heartbeatInterval), l.lastByteAt.Add(limit))
}

// recordBytesReceived records when bytes have arrived. The answer to an attach or a heartbeat may be queued behind these bytes.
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
	maxBackoff := min(maxReconnectBackoff, minReconnectBackoff<<min(l.consecutiveFailures, 16))
	l.consecutiveFailures++
	l.phaseDeadline = m.now.Add(time.Duration(splitMix64(m.randomSeed) % uint64(maxBackoff+1)))
}

// splitMix64 spreads a seed over all bits (the finalizer of SplitMix64).
func splitMix64(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// handleLinkBroken drops the link. After a redirect, the worker reconnects at once. It doesn't do so twice in a row, because
// two coordinators may redirect to each other. The worker gives up after a permanent refusal. It also gives up if
// temporary refusals last for a lease duration, and at least RefusalRetryTimeout. By then, a dead worker with the same
// name would have lost its leases.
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
	if l := &m.link; term > l.term && (l.phase == linkDisconnected || l.phase == linkAttached) {
		m.dropLink()
		m.openLink()
	}
}

func (m *Machine) openLink() {
	l := &m.link
	l.phase = linkConnecting
	l.sessionNumber++
	l.phaseDeadline = m.now.Add(attachTimeout)
	m.emitOrder(OpenLink{l.sessionNumber})
}

// handleLinkOpened sends the attach message, which lists the leases that the worker holds.
func (m *Machine) handleLinkOpened(number Number) {
	l := &m.link
	if number != l.sessionNumber || l.phase != linkConnecting {
		return
	}
	l.phase = linkAttaching
	l.inflightHeartbeats = append(l.inflightHeartbeats, inflightHeartbeat{0, m.now, m.flowControl.endedLeaseCount})
	attach := &AttachRequest{Session: number, RemainingRunTime: m.remainingRunTime()}
	for _, e := range m.leases.inGrantOrder() {
		attach.Leases = append(attach.Leases, HeldLease{e.lease, e.phase != leaseWaiting})
	}
	m.pendingMessage.Attach = attach
	m.pendingMessage.IsDraining = m.drain.isActive
}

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

// handleAttached begins a session after the coordinator has answered the attach. The leases in AttachResponse.LeasesToKeep continue,
// and the others end. The worker sends all its outcomes, even for leases that are not kept, because the
// coordinator may still accept them.
func (m *Machine) handleAttached(attached *AttachResponse) {
	l := &m.link
	if l.leaseDuration == 0 {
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

// progressHeartbeatDelay is the delay between a Progressed event and the heartbeat that reports the progress. The delay
// limits the rate of such heartbeats.
const progressHeartbeatDelay = 50 * time.Millisecond

// maybeSendHeartbeat sends a heartbeat when one is due. While short leases run, it sends extra heartbeats to measure the round
// trip.
func (m *Machine) maybeSendHeartbeat() {
	l := &m.link
	c := &m.flowControl
	isDue := m.now >= l.nextHeartbeatAt
	if l.phase != linkAttached || !isDue && (!c.sawShortLease || len(l.inflightHeartbeats) > 0) {
		return
	}
	if isDue {
		l.nextHeartbeatAt = m.now.Add(l.heartbeatInterval)
	}
	l.lastSentHeartbeat++
	l.inflightHeartbeats = append(l.inflightHeartbeats, inflightHeartbeat{l.lastSentHeartbeat, m.now, c.endedLeaseCount})
	c.sawShortLease = false
	m.emitOrder(SendHeartbeat{l.sessionNumber, l.lastSentHeartbeat, isDue})
}

// handleHeartbeatAck handles the answer to all heartbeats up to a sequence number, and measures their round trips.
func (m *Machine) handleHeartbeatAck(sequence uint64) {
	l := &m.link
	n := 0
	for ; n < len(l.inflightHeartbeats) && l.inflightHeartbeats[n].sequence <= sequence; n++ {
		heartbeat := l.inflightHeartbeats[n]
		l.lastAckedHeartbeat = heartbeat.sequence
		m.flowControl.updatePrefetchDepth(m.now.Sub(heartbeat.sentAt), m.flowControl.endedLeaseCount-heartbeat.endedLeasesAtSend, m.config.Slots)
		if heartbeat.sequence > 0 {
			l.consecutiveFailures = 0
		}
	}
	l.inflightHeartbeats = append(l.inflightHeartbeats[:0], l.inflightHeartbeats[n:]...)
}

// nextLinkDeadline returns the next time at which enforceLinkDeadlines or beat has work to do. One of these methods must act at
// that time. Otherwise the deadline would never move, and the machine would be woken in a busy loop.
func (m *Machine) nextLinkDeadline() Time {
	if l := &m.link; l.phase == linkAttached {
		return min(l.silenceDeadline(), l.nextHeartbeatAt)
	}
	return m.link.phaseDeadline
}
