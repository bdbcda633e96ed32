package session

import "time"

// Heartbeats renew all of a session's leases, and the coordinator acknowledges each at once. They also measure the
// round-trip time for flowControl, so the machine remembers when it sent each heartbeat until that is acknowledged.

// inflightHeartbeat is a heartbeat that the coordinator has yet to acknowledge.
type inflightHeartbeat struct {
	sequence          uint64
	sentAt            Time
	endedLeasesAtSend uint64 // the value of flowControl.endedLeaseCount when the heartbeat was sent
}

// attachSequence is the heartbeat sequence number under which an attach is tracked, so that its response provides
// the first round-trip time. Real heartbeats are numbered from 1.
const attachSequence = 0

// progressHeartbeatDelay is the delay between an UrgentProgressMade event and the heartbeat that reports the progress.
// The delay limits the rate of such heartbeats.
const progressHeartbeatDelay = 50 * time.Millisecond

// maybeSendHeartbeat sends a heartbeat when one is due. While short leases run, it sends extra heartbeats to measure
// the round trip.
func (m *Machine) maybeSendHeartbeat() {
	c := &m.conn
	if c.phase != connAttached {
		return
	}
	isDue := m.now >= c.nextHeartbeatAt
	needsMeasurement := m.flowControl.sawLeaseWorthPrefetching && len(c.inflightHeartbeats) == 0
	if !isDue && !needsMeasurement {
		return
	}

	if isDue {
		c.nextHeartbeatAt = m.now.Add(c.heartbeatInterval)
	}
	c.lastSentHeartbeatSeq++
	m.trackHeartbeat(c.lastSentHeartbeatSeq)
	m.flowControl.sawLeaseWorthPrefetching = false
	m.emitOrder(SendHeartbeat{Session: c.sessionNumber, Sequence: c.lastSentHeartbeatSeq, IncludeProgress: isDue})
}

// trackHeartbeat records that a heartbeat is being sent now.
func (m *Machine) trackHeartbeat(sequence uint64) {
	heartbeat := inflightHeartbeat{sequence: sequence, sentAt: m.now, endedLeasesAtSend: m.flowControl.endedLeaseCount}
	m.conn.inflightHeartbeats = append(m.conn.inflightHeartbeats, heartbeat)
}

// handleHeartbeatAck removes all heartbeats up to a sequence number, and measures their round trips.
func (m *Machine) handleHeartbeatAck(sequence uint64) {
	c := &m.conn
	acked := 0
	for _, heartbeat := range c.inflightHeartbeats {
		if heartbeat.sequence > sequence {
			break
		}
		acked++
		c.lastAckedHeartbeatSeq = heartbeat.sequence

		leasesEnded := m.flowControl.endedLeaseCount - heartbeat.endedLeasesAtSend
		m.flowControl.updatePrefetchDepth(m.now.Sub(heartbeat.sentAt), leasesEnded, m.config.Slots)
		// An attach alone doesn't reset the backoff, because a connection may break right after every attach.
		if heartbeat.sequence != attachSequence {
			c.consecutiveFailures = 0
		}
	}
	c.inflightHeartbeats = append(c.inflightHeartbeats[:0], c.inflightHeartbeats[acked:]...)
}
