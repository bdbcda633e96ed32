package consensus

import "time"

// HeartbeatInterval is how long an idle leader waits before it writes a heartbeat. It counts from the end of the previous
// write. On a slow store, an isolated leader would otherwise write without a gap, and win every race against a standby.
const HeartbeatInterval = 500 * time.Millisecond

// SetHeartbeats specifies whether the leader writes empty entries while it is idle. Each term begins without them.
func (m *Machine) SetHeartbeats(enabled bool) { m.writing.hasHeartbeats = enabled }

// nextHeartbeat returns when the next empty entry is due, or false if none is.
func (m *Machine) nextHeartbeat() (Time, bool) {
	w := &m.writing
	isIdleLeader := m.phase == leading && w.sent == nil
	// A nearly full store needs its reserve for the facts that free space, so heartbeats pause if no snapshot
	// reclaims them.
	wouldUseReserve := m.keeping.lowSpace && m.keeping.entries >= 2*reclaimEntries
	return w.idleSince + HeartbeatInterval, w.hasHeartbeats && isIdleLeader && !wouldUseReserve
}

// Silence returns how long a follower has watched the log without finding a new entry.
func (m *Machine) Silence() time.Duration { return m.reading.silence }

// countSilence is called after each successful read of the log. Only such reads prove silence, so a long gap between
// two of them counts as a single interval. If the store was away for everybody, the leader thus has time to write again.
func (m *Machine) countSilence(newEntries int) {
	r := &m.reading
	r.silence += min(m.now-r.lastRead, HeartbeatInterval)
	r.lastRead = m.now
	if newEntries > 0 {
		r.silence = 0
		r.missed = 0
	}
}

// Challenge is like Lead for the next term, but gives up with Deposed if the log has an entry that this machine has
// not read yet. The caller can then judge the leader again.
func (m *Machine) Challenge() {
	m.Lead(m.place.Term + 1)
	m.challengedAt = m.place.Number
}
