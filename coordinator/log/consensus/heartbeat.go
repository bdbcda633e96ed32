package consensus

import "time"

// A heartbeat is an empty entry, which shows a standby that the leader is alive even if the network between them has
// failed. This file decides when the leader writes one, and measures how long a follower has seen no entry. Package
// election turns heartbeats on, and judges the silence.

// HeartbeatInterval is how long an idle leader waits before it writes a heartbeat. It counts from the end of the
// previous write. On a slow store, an isolated leader would otherwise write without a gap, and win every race against a
// standby.
const HeartbeatInterval = 500 * time.Millisecond

// MaxHeartbeatInterval is how long an idle leader waits if all standbys hear it over the network. It then writes only to
// find out whether it has lost the store.
const MaxHeartbeatInterval = 10 * HeartbeatInterval

// SetHeartbeats specifies whether the leader writes empty entries while it is idle. Each term begins without them.
func (m *Machine) SetHeartbeats(enabled bool) { m.writer.heartbeatsEnabled = enabled }

// PostponeHeartbeat tells the leader that every standby has heard it at or after the given time, which is as good as a
// heartbeat at that time.
func (m *Machine) PostponeHeartbeat(heardAt Time) { m.writer.heardByStandbysAt = heardAt }

// LeaveGap makes the leader wait for HeartbeatInterval after its current or next write, so that a standby can take over.
func (m *Machine) LeaveGap() { m.writer.owesGap = true }

// nextHeartbeatAt returns when the next empty entry is due, or false if none is.
func (m *Machine) nextHeartbeatAt() (Time, bool) {
	w := &m.writer
	isIdleLeader := m.phase == phaseLeading && w.inFlightDraft == nil
	// A nearly full store needs its reserve for the facts that free space, so heartbeats pause if no snapshot
	// reclaims them.
	wouldUseReserve := m.compaction.isStoreNearlyFull && m.compaction.entriesSinceSnapshot >= 2*minEntriesToReclaim
	due := min(max(w.lastWriteEndedAt, w.heardByStandbysAt)+HeartbeatInterval, w.lastWriteEndedAt+MaxHeartbeatInterval)
	return due, w.heartbeatsEnabled && isIdleLeader && !wouldUseReserve
}

// HearLeader tells a follower that the leader has just reported the number of its last entry over the network. If the
// follower has that entry, the report is as good as a heartbeat, and no poll is needed until the next one is overdue.
func (m *Machine) HearLeader(now Time, lastEntry EntryNumber) {
	f := &m.follower
	f.nextPollAt = 0
	if m.cursor.Number == lastEntry && f.isLogEndConfirmed && !m.isAwaitingStore && !m.wantsLeadership {
		f.nextPollAt = now + HeartbeatInterval
		f.lastReadAt = now
		f.timeWithoutNewEntries = 0
	}
}

// LeaderSilence returns how long a follower has watched the log without finding a new entry.
func (m *Machine) LeaderSilence() time.Duration { return m.follower.timeWithoutNewEntries }

// updateLeaderSilence is called after each successful read of the log. Only such reads prove silence, so a long gap
// between two of them counts as a single interval. If the store was unavailable to everybody, the leader thus has time
// to write again.
func (m *Machine) updateLeaderSilence(newEntries int) {
	f := &m.follower
	f.timeWithoutNewEntries += min(m.now-f.lastReadAt, HeartbeatInterval)
	f.lastReadAt = m.now
	if newEntries > 0 {
		f.timeWithoutNewEntries = 0
		f.emptyPollCount = 0
	}
}

// TakeOverIfLogUnchanged is like RequestLeadership for the next term, but gives up with Deposed if the log has an entry
// that this machine has not read yet. The caller can then judge the leader again.
func (m *Machine) TakeOverIfLogUnchanged() {
	m.RequestLeadership(m.cursor.Term + 1)
	m.lastEntryAtTakeoverRequest = m.cursor.Number
}
