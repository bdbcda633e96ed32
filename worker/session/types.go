package session

import (
	"cmp"
	"time"
)

// Time is an instant on the worker's own monotonic clock, in nanoseconds.
type Time int64

// Add returns the instant d later.
func (t Time) Add(d time.Duration) Time {
	if d > 0 && t > never-Time(d) {
		return never
	}
	return t + Time(d)
}

// Sub returns how long t is after u.
func (t Time) Sub(u Time) time.Duration { return time.Duration(t - u) }

// Number numbers a worker's sessions; each attach has a higher one.
type Number uint64

// Fence names a lease, unique over all logs and terms.
type Fence struct {
	// Log is the name of the log of the coordinator that granted it.
	Log uint64
	// Term is the leader's.
	Term uint64
	// Lease is its number in the term.
	Lease uint64
}

// compare has the leases of one log in the order of their grants.
func (f Fence) compare(g Fence) int {
	return cmp.Or(cmp.Compare(f.Log, g.Log), cmp.Compare(f.Term, g.Term), cmp.Compare(f.Lease, g.Lease))
}

// Lease is the right to run one attempt of one batch.
type Lease struct {
	Fence Fence
	// Slots is how many it takes; at least 1, and at most all.
	Slots int
	// Work is what is to be done, for the shell alone.
	Work any
}

// Outcome is what became of a lease.
type Outcome struct {
	Lease Lease
	// Result is what Finished said, for the shell alone; nil for a lease that is given
	// back without having started.
	Result any
	// Bytes is what Result takes in memory.
	Bytes int64
}

// Held is a lease in the inventory.
type Held struct {
	Lease Lease
	// Started tells a lease that runs, or whose outcome follows, from one that waits for
	// a slot.
	Started bool
}

// Attach is the inventory that begins a session. Outcomes that nobody has acknowledged
// are told once it is answered.
type Attach struct {
	Session Number
	Leases  []Held
}

// Message is what goes to the coordinator. Its parts are independent.
type Message struct {
	// Attach is set in the first message of a session, and only there.
	Attach *Attach
	// Credit is how many leases more the coordinator may grant.
	Credit int
	// Ahead, with Credit, is how short a lease must be to wait for a slot here; none
	// may when it is 0.
	Ahead time.Duration
	// Outcomes are new ones.
	Outcomes []Outcome
	// Drain says that the worker leaves.
	Drain bool
}

// Merge adds what a later message of the same session says, so that what gathers
// while one is being written goes out together.
func (m *Message) Merge(next Message) {
	if next.Attach != nil {
		m.Attach = next.Attach
	}
	if next.Credit > 0 {
		m.Credit, m.Ahead = m.Credit+next.Credit, next.Ahead
	}
	m.Outcomes = append(m.Outcomes, next.Outcomes...)
	m.Drain = m.Drain || next.Drain
}

// Attached answers an attach.
type Attached struct {
	// Term is the leader's.
	Term uint64
	// Lease is how long a lease lasts from the sending of what won or renewed it.
	Lease time.Duration
	// Heartbeat is how often to send one.
	Heartbeat time.Duration
	// Keep are the leases of the inventory that go on; all others must stop.
	Keep []Fence
}

// Ack answers an outcome.
type Ack struct {
	Fence Fence
	// Refused says that the outcome changed nothing.
	Refused bool
}

// Revoke takes a lease back.
type Revoke struct {
	Fence Fence
	// IfWaiting spares a lease that has started.
	IfWaiting bool
}

// Response is what the coordinator says. Its parts are independent, and are acted
// upon in the order of the fields.
type Response struct {
	Attached *Attached
	Grants   []Lease
	Acks     []Ack
	Revokes  []Revoke
	// Heartbeat is the sequence of the last heartbeat that it heard; 0 for none.
	Heartbeat uint64
	Drain     bool
	// DrainWithin is, with Drain, how long running leases may still take; the worker's
	// own time when 0.
	DrainWithin time.Duration
}
