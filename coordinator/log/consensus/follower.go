package consensus

import (
	"errors"
	"fmt"
	"slices"
)

// This file reads the log into the replica, which is the caller's copy of the ledger's state. A follower goes through
// these phases:
//
//  1. phaseFindingSnapshot lists the snapshots, and phaseLoadingSnapshot restores the newest intact one.
//  2. phaseFollowing fetches the later entries and applies them, until the next entry is missing.
//  3. phaseConfirmingLogEnd lists the store to find out why. If the entry is not written yet, the machine polls for it
//     or campaigns. If it was compacted, the machine restores a newer snapshot. If it is lost, that is damage.
//
// To restart means to discard the replica and return to step 1. An invalid object counts only as possibly corrupt at
// first, and is reported as damaged if it is still invalid when it is read again.

const (
	emptyPollsPerListing = 12 // a follower lists the store after this many polls without a new entry
	maxSnapshotPoints    = 8  // how many recent snapshot points a follower remembers
)

// followerState is a machine's state while it follows the log.
type followerState struct {
	entriesPerFetch   int           // how many entries to read at once
	isLogEndConfirmed bool          // a listing has confirmed the log's end since the last restart
	emptyPollCount    int           // how often the next entry was missing
	snapshotToLoad    SnapshotRef   // the snapshot that is being read
	snapshotPoints    []SnapshotRef // this replica's checksums at recent entries that may have a snapshot
	// ownTermStartEntry is the number of the entry that began this machine's own term. The machine starts to lead once
	// it has read up to that entry.
	ownTermStartEntry EntryNumber
	damageState       // unlike the other fields, this survives a restart

	nextPollAt            Time // the earliest time to look for the next entry; see Machine.HearLeader
	lastReadAt            Time // when a read last succeeded
	timeWithoutNewEntries Time // see Machine.LeaderSilence
}

// damageState is what a machine knows about objects that it could not use.
type damageState struct {
	possiblyCorruptEntry    EntryNumber   // the entry that caused the last restart
	reportedCorruptEntry    EntryNumber   // the entry at which LogDamaged was reported; 0 if there is none
	possiblyCorruptSnapshot SnapshotRef   // the last snapshot that seemed damaged, and is read a second time
	corruptSnapshots        []SnapshotRef // snapshots that were damaged in both reads
}

var (
	errEntryMissing        = errors.New("it is missing, but later entries exist")
	errLastSnapshotDamaged = errors.New("it is damaged, and the entries that it covers are gone")
)

// discardAndReloadReplica discards the replica, and looks for a snapshot.
func (m *Machine) discardAndReloadReplica() {
	m.phase = phaseFindingSnapshot
	m.follower = followerState{damageState: m.follower.damageState}
}

func (m *Machine) handleLogListed(listing LogListed) {
	if listing.Err != nil {
		m.backOff(listing.Err)
		return
	}
	m.recordStoreSuccess()

	switch m.phase {
	case phaseFindingSnapshot:
		m.startRestore(listing.Snapshots)
	case phaseConfirmingLogEnd:
		m.diagnoseMissingEntry(listing)
	case phaseVerifyingTerm:
		m.verifyOwnTermStartEntry(listing)
	}
}

// startRestore loads the newest undamaged snapshot.
func (m *Machine) startRestore(snapshots []SnapshotRef) {
	m.follower.snapshotToLoad = m.newestUsableSnapshot(snapshots)
	m.phase = phaseLoadingSnapshot
	if m.follower.snapshotToLoad == (SnapshotRef{}) {
		m.restoreSnapshot(&Snapshot{}) // start from an empty state
	}
}

func (m *Machine) newestUsableSnapshot(snapshots []SnapshotRef) SnapshotRef {
	for _, s := range slices.Backward(snapshots) {
		if !slices.Contains(m.follower.corruptSnapshots, s) {
			return s
		}
	}
	return SnapshotRef{}
}

// newestSnapshot returns the newest listed snapshot, damaged or not. It is zero if there is none.
func (l LogListed) newestSnapshot() SnapshotRef {
	if len(l.Snapshots) == 0 {
		return SnapshotRef{}
	}
	return l.Snapshots[len(l.Snapshots)-1]
}

func (m *Machine) handleSnapshotLoaded(result SnapshotLoaded) {
	if result.Err != nil {
		m.phase = phaseFindingSnapshot // the snapshot may have been deleted, so list the snapshots again
		m.backOff(result.Err)
		return
	}
	m.recordStoreSuccess()

	f := &m.follower
	s, err := DecodeSnapshot(result.Data)
	if err == nil && s.SnapshotRef() != f.snapshotToLoad {
		err = fmt.Errorf("it holds %s", s.SnapshotRef().ObjectName())
	}

	switch {
	case err == nil:
		m.restoreSnapshot(s)
	case f.possiblyCorruptSnapshot != f.snapshotToLoad: // read the snapshot once more, in case it was corrupted in transit
		f.possiblyCorruptSnapshot = f.snapshotToLoad
	default:
		m.notify(DamagedSnapshotSkipped{Err: fmt.Errorf("%s: %w", f.snapshotToLoad.ObjectName(), err)})
		f.corruptSnapshots = append(f.corruptSnapshots, f.snapshotToLoad)
		m.phase = phaseFindingSnapshot
	}
}

// restoreSnapshot continues from a snapshot.
func (m *Machine) restoreSnapshot(s *Snapshot) {
	m.cursor = s.Cursor
	m.phase = phaseFollowing
	m.follower.entriesPerFetch = 1
	m.follower.snapshotPoints = nil
	m.follower.timeWithoutNewEntries = 0
	m.compaction = compactionState{lastSnapshot: s.SnapshotRef(), snapshotStateBytes: len(s.State)}

	m.resumeIfPastDamage()
	m.notify(StateRestored{State: s.State})
	if s.Number > 0 {
		m.follower.snapshotPoints = []SnapshotRef{s.SnapshotRef()}
		m.notify(LeaderChanged{Term: s.Term, Leader: s.Leader})
	}
}

// applyFetchedEntries applies entries to the replica, and decides how many to fetch next.
func (m *Machine) applyFetchedEntries(result EntriesFetched) {
	if result.Err != nil {
		m.backOff(result.Err)
		return
	}
	m.recordStoreSuccess()
	m.updateLeaderSilence(len(result.Entries))

	totalBytes := 0
	for _, data := range result.Entries {
		if err := m.applyEntry(data); err != nil {
			m.handleInvalidEntry(err)
			return
		}
		if m.cursor.Number == m.follower.ownTermStartEntry {
			m.becomeLeader()
			return
		}
		totalBytes += len(data)
	}

	switch {
	case len(result.Entries) < m.follower.entriesPerFetch:
		m.handleMissingEntry()
	case totalBytes < MaxEntryBytes: // catching up on small entries, so read more of them at once
		m.follower.entriesPerFetch = min(2*m.follower.entriesPerFetch, maxEntriesPerFetch)
	default:
		m.follower.entriesPerFetch = 1
	}
}

// applyEntry applies one entry. It returns an error if the entry is not a valid successor of the last entry.
func (m *Machine) applyEntry(data []byte) error {
	e, err := DecodeEntry(data)
	if err != nil {
		return err
	}
	if err := m.cursor.Advance(e); err != nil {
		return err
	}

	if len(e.Facts) > 0 { // a heartbeat is no reason to poll faster
		m.backoffDelay = 0
	}
	m.resumeIfPastDamage()
	m.compaction.recordEntry(len(data))

	switch {
	case e.Kind == KindTermStart && e.Number != m.follower.ownTermStartEntry:
		m.notify(LeaderChanged{Term: e.Term, Leader: e.WriterAddress})
	case e.Kind == KindSnapshotPoint:
		m.recordSnapshotPoint()
	}
	if e.Kind != KindTermStart && len(e.Facts) > 0 {
		m.notify(Facts(e.Facts))
	}
	return nil
}

// recordSnapshotPoint records this replica's checksum at an entry that may have a snapshot. A snapshot's name contains
// a checksum too, so a later comparison shows whether this replica has diverged.
func (m *Machine) recordSnapshotPoint() {
	f := &m.follower
	f.snapshotPoints = append(f.snapshotPoints, m.cursor.SnapshotRef())
	f.snapshotPoints = f.snapshotPoints[max(0, len(f.snapshotPoints)-maxSnapshotPoints):]
	m.compaction.bytesSinceSnapshot = 0
	m.compaction.entriesSinceSnapshot = 0
}

// handleInvalidEntry handles an entry that is not a valid successor of the previous entry. The first time, it restarts
// the replica, because the replica itself may be wrong: after a long pause, it may have read an entry that a stale
// leader wrote in place of a deleted entry. If the same entry fails again after the restart, it is reported as damaged.
func (m *Machine) handleInvalidEntry(err error) {
	n := m.cursor.Number + 1
	if m.follower.possiblyCorruptEntry != n {
		m.discardAndReloadReplica()
		m.follower.possiblyCorruptEntry = n
		return
	}
	m.phase = phaseConfirmingLogEnd
	m.blockOnDamage(n.ObjectName(), err)
}

// blockOnDamage pauses the machine because a damaged or missing object keeps it from reaching the next entry. It
// reports the damage only once.
func (m *Machine) blockOnDamage(object string, err error) {
	if n := m.cursor.Number + 1; m.follower.reportedCorruptEntry != n {
		m.follower.reportedCorruptEntry = n
		m.notify(LogDamaged{Err: fmt.Errorf("%s: %w", object, err)})
	}
	m.backOff(err)
}

// resumeIfPastDamage emits LogResumed once the machine has got past the damaged entry that blocked it.
func (m *Machine) resumeIfPastDamage() {
	if f := &m.follower; f.reportedCorruptEntry != 0 && m.cursor.Number >= f.reportedCorruptEntry {
		f.reportedCorruptEntry = 0
		m.notify(LogResumed{})
	}
}

// handleMissingEntry handles the case that the next entry is missing. Either the entry is not written yet, or it was
// deleted after a snapshot, or it is lost.
func (m *Machine) handleMissingEntry() {
	f := &m.follower
	f.entriesPerFetch = 1
	f.emptyPollCount++

	// This machine has begun a term, but the entries before that term were deleted. So it can't lead.
	if f.ownTermStartEntry != 0 {
		m.stepDown()
	}

	if !f.isLogEndConfirmed || f.emptyPollCount%emptyPollsPerListing == 0 {
		m.phase = phaseConfirmingLogEnd
		return
	}
	m.campaignOrWait()
}

// diagnoseMissingEntry finds out why the next entry is missing.
func (m *Machine) diagnoseMissingEntry(listing LogListed) {
	missing := m.cursor.Number + 1
	isLogEnd := listing.NextEntry == 0
	m.phase = phaseFollowing
	m.follower.isLogEndConfirmed = isLogEnd

	switch newest := listing.newestSnapshot(); {
	case m.newestUsableSnapshot(listing.Snapshots).Number >= missing: // an intact snapshot covers the entry
		m.startRestore(listing.Snapshots)
	case newest.Number >= missing && listing.NextEntry != missing: // only a damaged snapshot covers it
		m.follower.isLogEndConfirmed = false
		m.blockOnDamage(newest.ObjectName(), errLastSnapshotDamaged)
	case isLogEnd:
		m.campaignOrWait()
	case listing.NextEntry > missing:
		m.blockOnDamage(missing.ObjectName(), errEntryMissing)
	default: // the entry was written in the meantime
		m.delayNextPoll()
	}
}

// campaignOrWait is called when the machine has read to the end of the log. If the machine wants to lead and the wanted
// term has not begun yet, it starts a campaign. Otherwise the machine waits for the next entry.
func (m *Machine) campaignOrWait() {
	isTermTaken := m.wantedTerm != 0 && m.cursor.Term >= m.wantedTerm
	isChallengeOutdated := m.lastEntryAtTakeoverRequest != 0 && m.cursor.Number != m.lastEntryAtTakeoverRequest
	if m.wantsLeadership && (isTermTaken || isChallengeOutdated) {
		m.stepDown()
	}

	if m.wantsLeadership {
		m.startCampaign()
		return
	}
	m.delayNextPoll()
}
