// Package consensus decides who writes the coordinator's log, what is read of
// it, and what may be deleted. It is pure: time and random names are arguments,
// and what it wants of the store are orders that somebody else carries out. It
// doesn't know what facts mean, nor how a store works.
//
// Entries have numbers, and the store makes each once: whoever made it has
// written it, and everybody else learns so. The rest follows from that:
//   - Leading begins with an entry that begins a term. The leader before finds
//     it under the number that it wants to write next, and is deposed.
//   - Nothing else is written until it is known who made an entry. An answer that
//     was lost, or says "it exists", is settled by reading and comparing bytes.
//   - Entries that a snapshot covers are deleted, but for those that begin terms:
//     a leader that slept for long must find the one that deposed it.
//   - Who wants to lead may have slept, too, and begin its term where entries were
//     deleted. So it looks for the newest snapshot after it made that entry. If
//     that is past the entry, it follows. If it is of other entries than those it
//     has read, it leads from the snapshot.
//   - Such an entry in the past misleads only those who slept as well. Each entry
//     with facts has a checksum of all before it, and they find that they strayed.
//
// Of the store it needs that a list holds all that was there when it was asked
// for, and that an object is read whole or not at all.
package consensus

import (
	"fmt"
	"math"
	"time"
)

// Time is how long the machine has lived. It never runs backwards.
type Time = time.Duration

const (
	// StallsAfter is how long the store may fail before that is news.
	StallsAfter = 5 * time.Second

	firstPause = 20 * time.Millisecond // before something is tried again; doubled up to
	lastPause  = 2 * time.Second
	maxWindow  = 16 // entries that are read at once
)

// Config is what a machine is given at its start.
type Config struct {
	Writer        string // this coordinator, as others are told; at most MaxWriter bytes
	Nonce         Nonce  // random
	Fresh         Name   // random: the name of a log that begins
	Rename        bool   // take the fresh name for a log that is there, too
	SnapshotBytes int    // entries of less than this are never worth a snapshot
}

// phase is what a machine is about.
type phase int

const (
	restarting  phase = iota // looks for the newest snapshot
	loading                  // reads a snapshot
	following                // reads entries
	confirming               // makes sure that the log ends where an entry is missing
	campaigning              // makes the entry that begins its term
	elected                  // made it, and finds out whether it had slept
	leading                  // makes all entries
)

// Machine is one coordinator's part in the log.
type Machine struct {
	config Config
	now    Time
	phase  phase
	place  Place // what the owner's ledger holds, but for drafts

	asked bool          // an order is out that the phase waits for
	until Time          // nothing is ordered before
	pause time.Duration // the last one

	awaiting bool // the store owes something since
	since    Time
	stalled  bool
	err      error // the last one

	reading    reading
	wantsLead  bool // to lead
	wantedTerm Term // which term, or 0 for any
	writing    writing
	keeping    keeping

	orders []Order
	news   []News
}

// New returns a machine that begins to read the log.
func New(c Config) *Machine { return &Machine{config: c} }

// Step takes an answer, or nil when only time has passed, and returns what is
// to be done in the store and what is new. Both are valid until the next step.
func (m *Machine) Step(at Time, a Answer) ([]Order, []News) {
	m.now = max(m.now, at)
	m.orders, m.news = m.orders[:0], m.news[:0]
	m.take(a)
	m.checkStall()
	m.next()
	return m.orders, m.news
}

// take looks at an answer.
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

// next orders what the phase needs, unless that is out, or a pause has to pass.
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

// checkStall says that the store has owed an answer for too long.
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

// served notes that the store gave what it owed.
func (m *Machine) served() {
	m.awaiting, m.err = false, nil
	if m.stalled {
		m.stalled = false
		m.emit(Resumed{})
	}
}

// rest lets a while pass before the next order, each time a longer one.
func (m *Machine) rest(err error) {
	m.err = err
	m.pause = min(max(2*m.pause, firstPause), lastPause)
	m.until = m.now + m.pause
}

// Wake says that somebody else may have written. A leader finds out by writing
// an empty entry, the others by reading before their pause is over.
func (m *Machine) Wake() {
	m.pause, m.until = 0, 0
	if m.phase == leading {
		m.draft(0)
	}
}

// Due is when the next step is due, if nothing else causes one before. It is
// false if time alone changes nothing.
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
