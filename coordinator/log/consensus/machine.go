// Package consensus decides which coordinator writes the log, which objects are read, and which may be deleted. It is
// pure: time and random names are arguments, and it returns store operations as orders for its caller to carry out. It
// doesn't know what facts mean, or how a store works.
//
// Entries are numbered, and the store lets each number be created only once. The protocol builds on that:
//   - A new leader first writes an entry that begins its term. When the old leader tries to write its next
//     entry, it finds that the number is taken, and is deposed.
//   - A machine writes nothing more until it knows the result of its last write. If the store's response is lost
//     or is "already exists", the machine reads the entry back and compares the bytes.
//   - Entries are deleted once a snapshot covers them, except for the first entry of each term. That entry
//     stays, so that an old leader still finds it after a long pause, and is deposed.
//   - After a long pause, a candidate may write its first entry under the number of a deleted entry. So every
//     candidate checks the newest snapshot after it has written that entry. If the snapshot is newer than
//     the entry, the candidate becomes a follower. If the snapshot's history differs from the candidate's
//     replica, the candidate restores the snapshot before it leads.
//   - Such a stale entry can mislead only other replicas that were paused. They notice that they have diverged,
//     because each entry with facts has a checksum of all earlier entries.
//
// The store must list every object that existed when the listing began, and must return whole objects only.
//
// This package is not part of the public API, and makes no compatibility promise.
package consensus

import (
	"fmt"
	"math"
	"time"

	"github.com/millrace/millrace/internal/base/doubling"
)

// Time is the time since the machine started. It never decreases.
type Time = time.Duration

const (
	// StoreStallTimeout is how long the store may fail before StoreStalled is reported.
	StoreStallTimeout = 5 * time.Second

	minBackoff         = 20 * time.Millisecond // the first pause before a retry; it doubles up to maxBackoff
	maxBackoff         = HeartbeatInterval / 2
	maxEntriesPerFetch = 16 // the maximum number of entries that are read at once
)

// Config holds a machine's settings.
type Config struct {
	WriterAddress            string       // this coordinator's address; at most MaxWriterAddressBytes bytes
	Nonce                    ProcessNonce // a random ID for this process
	NewLogName               LogName      // a random name, used if the machine creates a new log
	RenameLog                bool         // use NewLogName even if the log already exists
	MinBytesBetweenSnapshots int          // the minimum bytes of entries between two snapshots
}

// phase is what a machine is doing.
type phase int

const (
	phaseFindingSnapshot  phase = iota // looks for the newest snapshot
	phaseLoadingSnapshot               // reads a snapshot
	phaseFollowing                     // reads entries
	phaseConfirmingLogEnd              // checks that the log ends at a missing entry
	phaseCampaigning                   // writes the entry that begins its term
	phaseVerifyingTerm                 // checks that the entry that began its term is not stale
	phaseLeading                       // writes all entries
)

// Machine is the state machine that one coordinator runs to read and write the shared log.
type Machine struct {
	config Config
	now    Time
	phase  phase
	cursor Cursor // the last entry that was read or written

	hasStoreOperationInFlight bool          // an order is outstanding, and the machine waits for its result
	nextStoreOperationAt      Time          // the earliest time for the next order
	backoffDelay              time.Duration // the length of the last backoff pause

	// isAwaitingStore means that the machine is waiting for a successful result from the store. That wait began at
	// storeWaitStartedAt.
	isAwaitingStore    bool
	storeWaitStartedAt Time
	isStoreStalled     bool
	lastStoreErr       error // the store's last error

	follower                   followerState
	wantsLeadership            bool
	wantedTerm                 Term        // the term that RequestLeadership specified; 0 means the next term
	lastEntryAtTakeoverRequest EntryNumber // the last entry that was read before TakeOverIfLogUnchanged; otherwise 0
	writer                     writerState
	compaction                 compactionState

	orders        []Order
	notifications []Notification
}

// New returns a machine that begins to read the log.
func New(c Config) *Machine { return &Machine{config: c} }

// Step advances the machine. Pass the result of an earlier order, or nil if only time has passed.
// Step returns new orders for the store, and notifications for the caller. Both slices are valid until the next step.
func (m *Machine) Step(now Time, result StoreResult) ([]Order, []Notification) {
	m.now = max(m.now, now)
	m.orders = m.orders[:0]
	m.notifications = m.notifications[:0]

	m.startLingerTimer()
	m.handleStoreResult(result)
	m.reportStoreStallIfOverdue()
	m.requestNextStoreOperation()
	return m.orders, m.notifications
}

// handleStoreResult passes the result of an order, if there is one, to its handler.
func (m *Machine) handleStoreResult(result StoreResult) {
	// A snapshot is saved in the background, so it doesn't count as the order in flight.
	if saved, ok := result.(SnapshotSaved); ok {
		m.handleSnapshotSaved(saved)
		return
	}
	if result == nil {
		return
	}

	m.hasStoreOperationInFlight = false
	switch result := result.(type) {
	case EntryCreated:
		m.handleEntryCreated(result)
	case EntriesFetched:
		if m.phase == phaseCampaigning || m.phase == phaseLeading {
			m.resolveUncertainWrite(result)
		} else {
			m.applyFetchedEntries(result)
		}
	case LogListed:
		m.handleLogListed(result)
	case SnapshotLoaded:
		m.handleSnapshotLoaded(result)
	}
}

// requestNextStoreOperation issues the order for the current phase, unless an order is outstanding or the machine is
// backing off.
func (m *Machine) requestNextStoreOperation() {
	if m.hasStoreOperationInFlight || m.now < m.nextStoreOperationAt {
		return
	}

	switch m.phase {
	case phaseFindingSnapshot, phaseConfirmingLogEnd:
		m.requestStoreOperation(ListLog{AfterEntry: m.cursor.Number})
	case phaseVerifyingTerm:
		m.requestStoreOperation(ListLog{AfterEntry: m.writer.inFlightDraft.number})
	case phaseLoadingSnapshot:
		m.requestStoreOperation(LoadSnapshot{Snapshot: m.follower.snapshotToLoad})
	case phaseFollowing:
		if m.now >= m.follower.nextPollAt {
			m.requestStoreOperation(FetchEntries{From: m.cursor.Number + 1, Count: m.follower.entriesPerFetch})
		}
	case phaseCampaigning, phaseLeading:
		m.requestEntryWrite()
	}
}

func (m *Machine) requestStoreOperation(o Order) {
	m.hasStoreOperationInFlight = true
	m.orders = append(m.orders, o)
	if !m.isAwaitingStore {
		m.isAwaitingStore = true
		m.storeWaitStartedAt = m.now
	}
}

func (m *Machine) notify(n Notification) { m.notifications = append(m.notifications, n) }

// reportStoreStallIfOverdue reports StoreStalled when a result from the store has been outstanding for too long.
func (m *Machine) reportStoreStallIfOverdue() {
	isOverdue := m.isAwaitingStore && m.now >= m.storeWaitStartedAt+StoreStallTimeout
	if !isOverdue || m.isStoreStalled {
		return
	}

	m.isStoreStalled = true
	err := fmt.Errorf("the store has not completed a request for %v", StoreStallTimeout)
	if m.lastStoreErr != nil {
		err = fmt.Errorf("%w: %w", err, m.lastStoreErr)
	}
	m.notify(StoreStalled{Err: err})
}

// recordStoreSuccess records that the store has delivered a result.
func (m *Machine) recordStoreSuccess() {
	m.isAwaitingStore = false
	m.lastStoreErr = nil
	if m.isStoreStalled {
		m.isStoreStalled = false
		// LogResumed also cancels any earlier LogDamaged. Reset reportedCorruptEntry, so that remaining damage
		// is reported again.
		m.follower.reportedCorruptEntry = 0
		m.notify(LogResumed{})
	}
}

// backOff delays the next order. Each pause is twice as long as the previous pause, up to maxBackoff.
func (m *Machine) backOff(err error) {
	m.lastStoreErr = err
	m.backoffDelay = doubling.Next(m.backoffDelay, minBackoff, maxBackoff)
	m.nextStoreOperationAt = m.now + m.backoffDelay
}

// delayNextPoll backs off although the store has not failed, because there is nothing to read yet.
func (m *Machine) delayNextPoll() { m.backOff(nil) }

// CheckForNewEntries signals that another coordinator may have written. A leader checks by writing an empty
// entry, and a follower reads at once.
func (m *Machine) CheckForNewEntries() {
	m.backoffDelay = 0
	m.nextStoreOperationAt = 0
	m.follower.nextPollAt = 0
	if m.phase == phaseLeading {
		m.requestPromptEntry()
	}
}

// Position returns the log's name, and the last entry that was read or written.
func (m *Machine) Position() (LogName, EntryNumber) { return m.cursor.LogName, m.cursor.Number }

// NextStepAt returns the time of the next step, or false if no timer is needed.
func (m *Machine) NextStepAt() (Time, bool) {
	const never = Time(math.MaxInt64)
	due := never
	if !m.hasStoreOperationInFlight && m.nextStoreOperationAt > m.now {
		due = m.nextStoreOperationAt
	}
	if m.follower.nextPollAt > m.now {
		due = min(due, m.follower.nextPollAt)
	}
	if m.isAwaitingStore && !m.isStoreStalled {
		due = min(due, m.storeWaitStartedAt+StoreStallTimeout)
	}
	if at, ok := m.compaction.nextSnapshotToFreeSpaceAt(); ok && at > m.now {
		due = min(due, at)
	}
	if at, ok := m.nextHeartbeatAt(); ok {
		due = min(due, at)
	}
	if at, ok := m.nextWriteAt(); ok && at > m.now {
		due = min(due, at)
	}
	return due, due != never
}
