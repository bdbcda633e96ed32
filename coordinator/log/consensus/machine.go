// Package consensus decides which coordinator writes the log, which objects are read, and which may
// be deleted. It is pure: time and random names are arguments, and store operations are orders for
// its caller. It doesn't know what facts mean, or how a store works.
//
// Entries have numbers, and the store creates each number only once. The rest follows from that:
//   - A leader starts with an entry that begins a term. The old leader finds that entry under
//     the next number that it wants to write, and is deposed.
//   - A machine writes nothing more until it knows who wrote its last entry. After a lost
//     answer or "it exists", it reads the entry and compares the bytes.
//   - Entries that a snapshot covers are deleted, but each term's first entry stays. A leader
//     that was paused for long must find the entry that deposed it.
//   - A paused candidate may begin its term in the place of a deleted entry. So it then looks
//     for the newest snapshot. If that is past its entry, it follows. If that has another
//     history than its replica, it leads from the snapshot.
//   - Such a stale entry misleads only other paused replicas. Each entry with facts has a
//     checksum of all earlier entries, so they notice that they diverged.
//
// The store must list every object that existed when the listing began, and must return whole
// objects only.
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

	firstPause = 20 * time.Millisecond // before a retry; doubles up to lastPause
	lastPause  = 2 * time.Second
	maxWindow  = 16 // entries that are read at once
)

// Config holds a machine's settings.
type Config struct {
	Writer        string // this coordinator's address; at most MaxWriter bytes
	Nonce         Nonce  // random
	Fresh         Name   // random; the name for a new log
	Rename        bool   // give an existing log the fresh name, too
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
	elected                  // checks that this entry is part of the history
	leading                  // writes all entries
)

// Machine is one coordinator's part in the log.
type Machine struct {
	config Config
	now    Time
	phase  phase
	place  Place // the last entry that was read or written

	asked bool          // the phase waits for the answer to an order
	until Time          // the earliest time for the next order
	pause time.Duration // the last pause

	awaiting bool // a result from the store has been outstanding from the time since
	since    Time
	stalled  bool
	err      error // the store's last error

	reading    reading
	wantsLead  bool
	wantedTerm Term // 0 for any
	writing    writing
	keeping    keeping

	orders []Order
	news   []News
}

// New returns a machine that begins to read the log.
func New(c Config) *Machine { return &Machine{config: c} }

// Step takes an answer, or nil if only time has passed. It returns orders for the store, and news.
// Both are valid until the next step.
func (m *Machine) Step(at Time, a Answer) ([]Order, []News) {
	m.now = max(m.now, at)
	m.orders, m.news = m.orders[:0], m.news[:0]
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
		m.awaiting, m.since = true, m.now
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
	m.awaiting, m.err = false, nil
	if m.stalled {
		m.stalled = false
		// Resumed also clears a report of damage, so the damage must be reported again.
		m.reading.blocked = 0
		m.emit(Resumed{})
	}
}

// rest pauses before the next order, twice as long as the last time.
func (m *Machine) rest(err error) {
	m.err = err
	m.pause = min(max(2*m.pause, firstPause), lastPause)
	m.until = m.now + m.pause
}

// Wake signals that another coordinator may have written. A leader checks by writing an empty
// entry, and a follower reads at once.
func (m *Machine) Wake() {
	m.pause, m.until = 0, 0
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
	return due, due != math.MaxInt64
}
