package consensus

import (
	"slices"
	"time"
)

// This file keeps the log short. Only the leader compacts, in four steps:
//
//  1. WantsSnapshot reports that a snapshot is due, and the caller responds with RequestSnapshot.
//  2. The leader closes its current draft entry. That entry is the snapshot point.
//  3. Once the snapshot point is durable, requestSnapshotWrite has the snapshot written in the background.
//  4. handleSnapshotSaved orders the deletion of the objects that the previous snapshot covers.

const (
	// maxWriteTimeSinceSnapshot limits how long a new leader needs to catch up. A snapshot is due once the entries
	// since the last snapshot have taken this long to write, in total. A new leader can read that many entries in a few
	// seconds.
	maxWriteTimeSinceSnapshot = time.Minute
	// maxLogToSnapshotRatio limits the size of the log. A snapshot is due once the entries since the last snapshot are
	// this many times as large as that snapshot. The factor is above 1 because a snapshot costs more CPU time per byte
	// than an entry does.
	maxLogToSnapshotRatio = 4
	// snapshotRetryDelay is the pause after a snapshot has failed.
	snapshotRetryDelay = time.Minute
)

// These constants make snapshots more frequent when the store is nearly full. Every API call writes a log entry,
// and only a snapshot frees the space that entries and removed jobs take.
const (
	diskBlockBytes        = 4 << 10         // disk space of the smallest entry
	minEntriesToReclaim   = 16              // the number of entries that justifies a snapshot
	minReclaimInterval    = 2 * time.Second // the pause between snapshots of a small state
	reclaimBytesPerSecond = 4 << 20         // the pause grows by one second for this many bytes of state
	retainedSnapshots     = 2               // a removed job's space is freed after this many snapshots
)

// compactionState is the part of a machine's state that controls when to write snapshots and delete old entries.
type compactionState struct {
	lastSnapshot             SnapshotRef // the newest snapshot that is known to exist
	snapshotStateBytes       int         // the size of the state in the last snapshot, in bytes
	isSnapshotPending        bool
	pendingSnapshot          SnapshotRef
	retrySnapshotAt          Time                         // the earliest time for the next snapshot
	bytesSinceSnapshot       int                          // bytes of the entries since the last snapshot
	entriesSinceSnapshot     int                          // the number of entries since the last snapshot
	coveredByPendingSnapshot struct{ bytes, entries int } // subtracted from both counts once it is saved
	smoothedWriteLatency     time.Duration                // the smoothed time to write an entry

	isStoreNearlyFull      bool // the store was nearly full at the last entry
	lastSnapshotAttemptAt  Time // when the last snapshot was written, or failed
	snapshotsSinceLastFact int  // the number of snapshots since the last fact was appended
}

// nextSnapshotToFreeSpaceAt returns when the next snapshot should be written to free space in a nearly full store. It
// returns false if no such snapshot is needed.
func (c *compactionState) nextSnapshotToFreeSpaceAt() (Time, bool) {
	interval := minReclaimInterval + Time(c.snapshotStateBytes/reclaimBytesPerSecond)*time.Second
	isNeeded := c.isStoreNearlyFull && c.snapshotsSinceLastFact < retainedSnapshots
	return c.lastSnapshotAttemptAt + interval, isNeeded
}

func (c *compactionState) recordEntry(bytes int) {
	c.bytesSinceSnapshot += bytes
	c.entriesSinceSnapshot++
}

// recordWriteLatency updates an exponentially weighted moving average.
func (c *compactionState) recordWriteLatency(latency time.Duration) {
	const smoothingDivisor = 8
	c.smoothedWriteLatency += (latency - c.smoothedWriteLatency) / smoothingDivisor
}

// WantsSnapshot reports whether to call RequestSnapshot. A snapshot is due if the entries since the last snapshot are
// much larger than that snapshot, would take long to read, or take space that is needed.
func (m *Machine) WantsSnapshot() bool {
	c := &m.compaction
	reclaimAt, needsReclaim := c.nextSnapshotToFreeSpaceAt()
	switch {
	case m.phase != phaseLeading || c.isSnapshotPending:
		return false
	case needsReclaim && m.now >= reclaimAt:
		return true
	case m.now < c.retrySnapshotAt:
		return false
	case c.isStoreNearlyFull && c.entriesSinceSnapshot >= max(minEntriesToReclaim, c.snapshotStateBytes/diskBlockBytes):
		return true
	}

	maxLogBytes := max(m.config.MinBytesBetweenSnapshots, maxLogToSnapshotRatio*c.snapshotStateBytes)
	writeTime := time.Duration(c.entriesSinceSnapshot) * c.smoothedWriteLatency
	return c.bytesSinceSnapshot >= maxLogBytes || writeTime >= maxWriteTimeSinceSnapshot
}

// requestSnapshotWrite issues the order to write a snapshot at the current entry.
func (m *Machine) requestSnapshotWrite(encodeState func() []byte) {
	c := &m.compaction
	c.pendingSnapshot = m.cursor.SnapshotRef()
	c.coveredByPendingSnapshot.bytes = c.bytesSinceSnapshot
	c.coveredByPendingSnapshot.entries = c.entriesSinceSnapshot
	m.orders = append(m.orders, SaveSnapshot{Cursor: m.cursor, EncodeState: encodeState})
}

// handleSnapshotSaved handles a finished snapshot. It orders the deletion of everything before the previous snapshot.
// The previous snapshot and the entries after it are kept, because replicas may be reading them, and because the newest
// snapshot may turn out to be damaged.
func (m *Machine) handleSnapshotSaved(result SnapshotSaved) {
	c := &m.compaction
	if result.Snapshot != c.pendingSnapshot {
		return // ignore a snapshot that was ordered in an earlier term
	}

	c.isSnapshotPending = false
	c.pendingSnapshot = SnapshotRef{}
	c.lastSnapshotAttemptAt = m.now
	c.retrySnapshotAt = 0
	c.snapshotStateBytes = result.StateBytes
	if result.Err != nil {
		c.retrySnapshotAt = m.now + snapshotRetryDelay
		c.snapshotsSinceLastFact = 0
		return
	}

	c.bytesSinceSnapshot -= c.coveredByPendingSnapshot.bytes
	c.entriesSinceSnapshot -= c.coveredByPendingSnapshot.entries
	if c.lastSnapshot.Number > 0 {
		m.orders = append(m.orders, CompactLog{ThroughEntry: c.lastSnapshot.Number, KeepEntries: m.cursor.TermStartEntries})
	}
	c.lastSnapshot = result.Snapshot
}

// ShouldDelete reports whether the compaction deletes an object.
func (o CompactLog) ShouldDelete(object string) bool {
	if r, ok := ParseSnapshotName(object); ok {
		return r.Number < o.ThroughEntry
	}
	n, ok := ParseEntryName(object)
	_, keep := slices.BinarySearch(o.KeepEntries, n)
	return ok && n <= o.ThroughEntry && !keep
}
