package session

import (
	"cmp"
	"time"
)

// Time is an instant on the worker's own monotonic clock, in nanoseconds.
type Time int64

// Add returns the time t+d.
func (t Time) Add(d time.Duration) Time {
	if d > 0 && t > never-Time(d) {
		return never
	}
	return t + Time(d)
}

// Sub returns how long t is after u.
func (t Time) Sub(u Time) time.Duration { return time.Duration(t - u) }

// Number is the sequence number of a worker's session. Each attach has a higher number.
type Number uint64

// Fence identifies a lease uniquely across all logs and terms.
type Fence struct {
	// Log is the ID of the granting coordinator's log.
	Log uint64
	// Term is the leader's term.
	Term uint64
	// Lease is the lease's number in the term.
	Lease uint64
}

// compare sorts the leases of one log in grant order.
func (f Fence) compare(g Fence) int {
	return cmp.Or(cmp.Compare(f.Log, g.Log), cmp.Compare(f.Term, g.Term), cmp.Compare(f.Lease, g.Lease))
}

// Lease is the right to run one attempt of one batch.
type Lease struct {
	Fence Fence
	// Slots is the number of slots that the lease uses, from 1 to Config.Slots.
	Slots int
	// SlotSharer means that the lease shares another lease's process. It uses no slot and no credit, and starts at
	// once. Slots is then 0.
	SlotSharer bool
	// Stream means that the lease belongs to a stream.
	Stream bool
	// Work describes the batch. Only the shell reads it.
	Work any
}

// Outcome is the report of a lease that has ended.
type Outcome struct {
	Lease Lease
	// Result is the report from the event Finished. Only the caller of Step reads it. It is nil for a lease that
	// was given back before it started.
	Result any
	// Bytes is the size of Result in memory.
	Bytes int64
}

// Held describes a lease that the worker holds when it attaches.
type Held struct {
	Lease Lease
	// Started is true for a running or finished lease, and false for one that waits for a slot.
	Started bool
}

// Attach begins a session, and lists the leases that the worker holds. The worker sends its unacknowledged
// outcomes only after the coordinator has answered.
type Attach struct {
	Session Number
	Leases  []Held
	// TimeLeft is how long leases may still run; 0 means no limit.
	TimeLeft time.Duration
}

// Message is a message to the coordinator. Its fields are independent.
type Message struct {
	// Attach is set in the first message of a session, and only there.
	Attach *Attach
	// Credit is the number of additional leases that the coordinator may grant.
	Credit int
	// Ahead limits prefetching: the coordinator may grant a lease in advance only if it expects the lease to take
	// at most this long. With 0, no lease is prefetched. Ahead is set together with Credit.
	Ahead time.Duration
	// Outcomes are the outcomes not yet sent in this session.
	Outcomes []Outcome
	// Drain announces that the worker is draining.
	Drain bool
}

// Attached answers an attach.
type Attached struct {
	// Term is the leader's term.
	Term uint64
	// Lease is the lease duration.
	Lease time.Duration
	// Heartbeat is the heartbeat interval.
	Heartbeat time.Duration
	// Keep lists the leases from the Attach message that may continue. All others must stop.
	Keep []Fence
}

// Ack answers an outcome.
type Ack struct {
	Fence Fence
	// Refused means that the coordinator ignored the outcome.
	Refused bool
}

// Revoke takes a lease back.
type Revoke struct {
	Fence Fence
	// IfWaiting revokes the lease only if it has not started.
	IfWaiting bool
}

// Response is a message from the coordinator. Its fields are independent, and are handled in order.
type Response struct {
	Attached *Attached
	Grants   []Lease
	Acks     []Ack
	Revokes  []Revoke
	// Heartbeat is the sequence number of the last heartbeat received; 0 for none.
	Heartbeat uint64
	Drain     bool
	// DrainWithin, set with Drain, is the grace period for running leases; 0 means Config.Drain, and the largest
	// duration means no deadline.
	DrainWithin time.Duration
}
