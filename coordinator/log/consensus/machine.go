// Package consensus decides which coordinator writes the log, which objects are read, and which may be deleted. It is
// pure: time and random names are arguments, and it returns store operations as orders for its caller to carry out. It
// doesn't know what facts mean, or how a store works.
//
// Entries are numbered, and the store lets each number be created only once. The protocol builds on that:
//   - A new leader first writes an entry that begins its term. When the old leader tries to write its next
//     entry, it finds that the number is taken, and is deposed.
//   - A machine writes nothing more until it knows the result of its last write. If the store's answer is lost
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
)

// Time is the time since the machine started. It never decreases.
type Time = time.Duration

const (
	// StallsAfter is how long the store may fail before Stalled is reported.
	StallsAfter = 5 * time.Second

	firstPause = 20 * time.Millisecond // the first pause before a retry; it doubles up to lastPause
	lastPause  = HeartbeatInterval / 2
	maxWindow  = 16 // the maximum number of entries that are read at once
)

// Config holds a machine's settings.
type Config struct {
	Writer        string // this coordinator's address; at most MaxWriter bytes
	Nonce         Nonce  // a random ID for this process
	Fresh         Name   // a random name, used if the machine creates a new log
	Rename        bool   // use the name Fresh even if the log already exists
	SnapshotBytes int    // the minimum bytes of entries between two snapshots
}

// phase is what a machine is doing.
type phase int

const (
	restarting  phase = iota // looks for the newest snapshot
	loading                  // reads a snapshot
	following                // reads entries
	confirming               // checks that the log ends at a missing entry
	campaigning              // writes the entry that begins its term
	elected                  // checks that the entry that began its term is not stale
	leading                  // writes all entries
)

// Machine is the state machine that one coordinator runs to read and write the shared log.
type Machine struct {
	config Config
	now    Time
	phase  phase
	place  Place // the last entry that was read or written

	asked bool          // an order is outstanding, and the machine waits for its answer
	until Time          // the earliest time for the next order
	pause time.Duration // the length of the last backoff pause

	// awaiting means that the machine is waiting for a successful result from the store. The field since is when
	// that wait began.
	awaiting bool
	since    Time
	stalled  bool
	err      error // the store's last error

	reading      reading
	wantsLead    bool
	wantedTerm   Term   // the term that Lead asked for; 0 means the next term
	challengedAt Number // the last entry that was read before Challenge; 0 after Lead
	writing      writing
	keeping      keeping

	orders []Order
	news   []News
}

// New returns a machine that begins to read the log.
func New(c Config) *Machine { return &Machine{config: c} }

// Step advances the machine. The argument a is the store's answer to an order, or nil if only time has passed.
// Step returns new orders for the store, and events for the caller. Both slices are valid until the next step.
func (m *Machine) Step(at Time, a Answer) ([]Order, []News) {
	m.now = max(m.now, at)
	m.orders = m.orders[:0]
	m.news = m.news[:0]
	m.take(a)
	m.checkStall()
	m.next()
	return m.orders, m.news
}

// take handles an answer.
func (m *Machine) take(a Answer) {
	if s, ok := a.(Saved); ok {
		m.saved(s)
		return
	}
	m.asked = m.asked && a == nil
	switch a := a.(type) {
	case Created:
		m.created(a)
	case Fetched:
		if m.phase == campaigning || m.phase == leading {
			m.settle(a)
		} else {
			m.read(a)
		}
	case Looked:
		m.looked(a)
	case Loaded:
		m.loaded(a)
	}
}

// next issues the order for the current phase, unless an order is outstanding or the machine is backing off.
func (m *Machine) next() {
	if m.asked || m.now < m.until {
		return
	}
	switch m.phase {
	case restarting, confirming:
		m.ask(Look{m.place.Number})
	case elected:
		m.ask(Look{m.writing.sent.number})
	case loading:
		m.ask(Load{m.reading.load})
	case following:
		m.ask(Fetch{m.place.Number + 1, m.reading.window})
	case campaigning, leading:
		m.write()
	}
}

func (m *Machine) ask(o Order) {
	m.asked = true
	m.orders = append(m.orders, o)
	if !m.awaiting {
		m.awaiting = true
		m.since = m.now
	}
}

func (m *Machine) emit(n News) { m.news = append(m.news, n) }

// checkStall reports Stalled when a result from the store has been outstanding for too long.
func (m *Machine) checkStall() {
	if m.awaiting && !m.stalled && m.now >= m.since+StallsAfter {
		m.stalled = true
		err := fmt.Errorf("the store has not completed a request for %v", StallsAfter)
		if m.err != nil {
			err = fmt.Errorf("%w: %w", err, m.err)
		}
		m.emit(Stalled{err})
	}
}

// served records that the store has delivered a result.
func (m *Machine) served() {
	m.awaiting = false
	m.err = nil
	if m.stalled {
		m.stalled = false
		// The Resumed event below also cancels any earlier Damaged event. Reset blocked, so that remaining damage
		// is reported again.
		m.reading.blocked = 0
		m.emit(Resumed{})
	}
}

// rest delays the next order. Each pause is twice as long as the previous pause, up to lastPause.
func (m *Machine) rest(err error) {
	m.err = err
	m.pause = min(max(2*m.pause, firstPause), lastPause)
	m.until = m.now + m.pause
}

// Wake signals that another coordinator may have written. A leader checks by writing an empty
// entry, and a follower reads at once.
func (m *Machine) Wake() {
	m.pause = 0
	m.until = 0
	if m.phase == leading {
		m.draft(0)
	}
}

// Position returns the log's name, and the last entry that was read or written.
func (m *Machine) Position() (Name, Number) { return m.place.Log, m.place.Number }

// Due returns the time of the next step, or false if no timer is needed.
func (m *Machine) Due() (Time, bool) {
	due := Time(math.MaxInt64)
	if !m.asked && m.until > m.now {
		due = m.until
	}
	if m.awaiting && !m.stalled {
		due = min(due, m.since+StallsAfter)
	}
	if at, ok := m.keeping.reclaimAt(); ok && at > m.now {
		due = min(due, at)
	}
	if at, ok := m.nextHeartbeat(); ok {
		due = min(due, at)
	}
	return due, due != math.MaxInt64
}
