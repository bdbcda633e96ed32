package consensus

import (
	"bytes"
	"cmp"
	"math"
	"slices"
)

// This file writes the log. To become the leader, a machine that has read to the log's end takes three steps:
//
//  1. startCampaign writes the entry that begins its term.
//  2. verifyOwnTermStartEntry checks that this entry is part of the log's real history.
//  3. becomeLeader runs once the replica has caught up to that entry.
//
// The leader collects facts in drafts, which are entries that are not written yet, and writes one draft at a time. A
// write that returns an error may still have succeeded, so the machine reads the entry back. Its own bytes mean
// success, no entry means that it must write again, and other bytes mean that it has been deposed.

// maxDraftBytes is the size limit of a draft entry. It leaves room for a header and the longest fact.
const maxDraftBytes = MaxFactBytes + 1<<10

// writerState is a machine's state while it leads or campaigns.
type writerState struct {
	inFlightDraft        *draftEntry // the entry being written; later drafts wait for its result
	writeStartedAt       Time
	isWriteResultUnknown bool          // the write's result is unknown, so the entry must be read back
	queuedDrafts         []*draftEntry // the entries that wait to be written; the last one collects new facts
	lastDraftNumber      EntryNumber   // the entry number of the last draft
	pacing               pacingState

	heartbeatsEnabled bool
	owesGap           bool // see LeaveGap
	lastWriteEndedAt  Time // when the last write ended
	heardByStandbysAt Time // see PostponeHeartbeat
}

// RequestLeadership asks to become the leader in the given term, or in the next term if term is 0. A later Step returns
// BecameLeader on success, or Deposed if another coordinator was faster.
func (m *Machine) RequestLeadership(term Term) {
	if m.phase == phaseLeading {
		return
	}
	m.wantsLeadership = true
	m.wantedTerm = term
	m.lastEntryAtTakeoverRequest = 0
	m.CheckForNewEntries()
}

// Append adds facts to the next entry. It keeps the facts together in one entry if they fit. If the machine is not
// the leader, Append drops the facts.
func (m *Machine) Append(facts ...[]byte) {
	if m.phase != phaseLeading || len(facts) == 0 {
		return
	}
	m.compaction.snapshotsSinceLastFact = 0

	totalBytes := 0
	for _, f := range facts {
		totalBytes += maxEncodedBytes(f)
	}

	d := m.ensureDraft(totalBytes)
	for _, f := range facts {
		if len(f) > MaxFactBytes {
			panic("consensus: a fact is longer than MaxFactBytes")
		}
		if !d.hasCapacityFor(maxEncodedBytes(f)) {
			d = m.ensureDraft(maxEncodedBytes(f))
		}
		d.appendFact(f)
	}
}

// Barrier returns the number of an entry to wait for. EntryDurable for that entry proves two things:
// all facts appended before the call are in the log, and this machine was still the leader after the call. The entry
// lingers unless the caller also calls Hurry.
func (m *Machine) Barrier() EntryNumber {
	if m.phase != phaseLeading {
		return math.MaxUint64 // an entry that never becomes durable
	}
	return m.ensureDraft(0).number
}

// RequestSnapshot requests a snapshot. The argument must encode the state that results from all facts appended so far.
// The snapshot is saved once these facts are durable. The request is ignored while another snapshot is being
// saved.
func (m *Machine) RequestSnapshot(encodeState func() []byte) {
	if m.phase != phaseLeading || m.compaction.isSnapshotPending {
		return
	}

	d := m.ensureDraft(0)
	d.encodeState = encodeState
	d.isSnapshotPoint = true
	m.compaction.isSnapshotPending = true
	m.compaction.snapshotsSinceLastFact++
}

// ensureDraft returns the last queued draft if it has the given number of bytes free. Otherwise it queues a new draft,
// and returns that.
func (m *Machine) ensureDraft(freeBytes int) *draftEntry {
	w := &m.writer
	if n := len(w.queuedDrafts); n > 0 && w.queuedDrafts[n-1].hasCapacityFor(freeBytes) {
		return w.queuedDrafts[n-1]
	}
	w.lastDraftNumber++
	w.queuedDrafts = append(w.queuedDrafts, newDraftEntry(w.lastDraftNumber, m.config.WriterAddress))
	return w.queuedDrafts[len(w.queuedDrafts)-1]
}

// startCampaign prepares the entry that begins this machine's term. At this point, the machine knows which number the
// entry must have, but its replica may lack some of the earlier history.
func (m *Machine) startCampaign() {
	name := m.cursor.LogName
	if m.config.RenameLog || m.cursor.Number == 0 {
		name = m.config.NewLogName
	}

	d := newDraftEntry(m.cursor.Number+1, m.config.WriterAddress)
	d.appendFact(name[:])
	d.writeHeaderAndChecksum(m.buildEntryHeader(d, KindTermStart, max(m.wantedTerm, m.cursor.Term+1)))
	m.writer = writerState{inFlightDraft: d, writeStartedAt: m.now}
	m.phase = phaseCampaigning
}

func (m *Machine) buildEntryHeader(d *draftEntry, kind EntryKind, term Term) *Entry {
	return &Entry{
		Kind:          kind,
		LogName:       m.cursor.LogName,
		Number:        d.number,
		Term:          term,
		WriterAddress: m.config.WriterAddress,
		WriterNonce:   m.config.Nonce,
	}
}

// requestEntryWrite issues the next order for the current draft. The order creates the entry, or reads it back if the
// result of the last write is unknown.
func (m *Machine) requestEntryWrite() {
	w := &m.writer
	if at, ok := m.nextHeartbeatAt(); ok && m.now >= at {
		m.requestPromptEntry()
	}
	if at, ok := m.nextWriteAt(); ok && m.now >= at {
		w.inFlightDraft = w.queuedDrafts[0]
		m.startPause(w.inFlightDraft)
		w.writeStartedAt = m.now
		w.queuedDrafts = slices.Delete(w.queuedDrafts, 0, 1)
		m.sealDraft(w.inFlightDraft)
	}

	switch {
	case w.inFlightDraft == nil: // nothing to write yet
	case w.isWriteResultUnknown:
		m.requestStoreOperation(FetchEntries{From: w.inFlightDraft.number, Count: 1})
	default:
		m.requestStoreOperation(CreateEntry{Number: w.inFlightDraft.number, Data: w.inFlightDraft.data})
	}
}

func (m *Machine) sealDraft(d *draftEntry) {
	kind := KindFacts
	if d.isSnapshotPoint {
		kind = KindSnapshotPoint
	}
	header := m.buildEntryHeader(d, kind, m.cursor.Term)
	header.HistoryChecksum = m.cursor.HistoryChecksum
	d.writeHeaderAndChecksum(header)
}

func (m *Machine) handleEntryCreated(result EntryCreated) {
	m.compaction.isStoreNearlyFull = result.IsStoreNearlyFull
	if result.Err == nil {
		m.handleWriteSucceeded()
		return
	}
	m.lastStoreErr = result.Err
	m.writer.isWriteResultUnknown = true
}

// resolveUncertainWrite handles an entry that was read back after a write with an unknown result. It compares the bytes
// to find out whether this machine or another coordinator wrote the entry.
func (m *Machine) resolveUncertainWrite(result EntriesFetched) {
	m.writer.isWriteResultUnknown = false
	switch {
	case result.Err != nil || len(result.Entries) == 0:
		m.backOff(cmp.Or(result.Err, m.lastStoreErr)) // pause, and then write the same bytes again
	case bytes.Equal(result.Entries[0], m.writer.inFlightDraft.data):
		m.handleWriteSucceeded()
	default:
		m.handleWriteConflict()
	}
}

// handleWriteSucceeded is called when this machine's entry is known to be in the log.
func (m *Machine) handleWriteSucceeded() {
	m.recordStoreSuccess()
	m.backoffDelay = 0
	if m.phase == phaseCampaigning {
		m.phase = phaseVerifyingTerm
		return
	}

	d := m.writer.inFlightDraft
	m.writer.inFlightDraft = nil
	m.writer.lastWriteEndedAt = m.now
	if m.writer.owesGap {
		m.writer.owesGap = false
		m.nextStoreOperationAt = m.now + HeartbeatInterval
	}
	m.cursor.advanceUnchecked(d.number, d.checksum)
	m.compaction.recordEntry(len(d.data))
	m.compaction.recordWriteLatency(m.now - m.writer.writeStartedAt)

	m.notify(EntryDurable{d.number})
	if d.isSnapshotPoint {
		m.requestSnapshotWrite(d.encodeState)
	}
}

// handleWriteConflict is called when another coordinator has written an entry under the number that this machine tried
// to use.
func (m *Machine) handleWriteConflict() {
	m.recordStoreSuccess()
	wasCandidate := m.phase == phaseCampaigning
	m.stepDown()
	if wasCandidate {
		m.phase = phaseFollowing // a candidate has applied no facts of its own, so it needs no restart
		return
	}
	m.discardAndReloadReplica()
}

// stepDown stops leading or campaigning.
func (m *Machine) stepDown() {
	if m.wantsLeadership || m.phase == phaseLeading {
		m.notify(Deposed{})
	}
	m.wantsLeadership = false
	m.writer = writerState{}
	m.follower.ownTermStartEntry = 0
	m.compaction.isSnapshotPending = false
}

// verifyOwnTermStartEntry checks that the entry that began this machine's term is part of the log's real history. A
// machine that was paused may have written that entry in place of a deleted entry. A later snapshot reveals this, and
// the machine then gives up. If the entry is valid but the replica has diverged, the machine restores the newest
// snapshot and leads from there.
func (m *Machine) verifyOwnTermStartEntry(listing LogListed) {
	own := m.writer.inFlightDraft
	newest := listing.newestSnapshot()
	switch {
	case newest.Number >= own.number: // the entry is stale, as its number was compacted
		m.stepDown()
		m.discardAndReloadReplica()
	case listing.NextEntry != 0: // another coordinator has already taken over
		m.stepDown()
		m.phase = phaseFollowing
	case newest == SnapshotRef{} || slices.Contains(m.follower.snapshotPoints, newest): // the histories match
		m.compaction.lastSnapshot = m.newestUsableSnapshot(listing.Snapshots)
		m.follower.ownTermStartEntry = own.number
		m.applyFetchedEntries(EntriesFetched{Entries: [][]byte{own.data}})
	default: // the replica may have diverged from the snapshot
		m.follower.ownTermStartEntry = own.number
		m.startRestore(listing.Snapshots)
	}
}

// becomeLeader makes this machine the leader. It is called once the machine has read all entries up to the first entry
// of its own term.
func (m *Machine) becomeLeader() {
	m.phase = phaseLeading
	m.wantsLeadership = false
	m.follower.ownTermStartEntry = 0
	m.writer = writerState{lastDraftNumber: m.cursor.Number}
	m.notify(BecameLeader{LogName: m.cursor.LogName, Term: m.cursor.Term})
}
