package session

import (
	"cmp"
	"time"
)

// Time is an instant on the worker's own monotonic clock, in nanoseconds.
type Time int64

// Add returns the time t+d, or the latest possible time if the sum would overflow.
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
	// LogID is the ID of the granting coordinator's log.
	LogID uint64
	// Term is the leader's term.
	Term uint64
	// LeaseNumber is the lease's number in the term.
	LeaseNumber uint64
}

// compare sorts the leases of one log in grant order.
func (f Fence) compare(g Fence) int {
	return cmp.Or(cmp.Compare(f.LogID, g.LogID), cmp.Compare(f.Term, g.Term), cmp.Compare(f.LeaseNumber, g.LeaseNumber))
}

// Lease is the right to run one attempt of one batch.
type Lease struct {
	Fence Fence
	// Slots is the number of slots that the lease uses, from 1 to Config.Slots.
	Slots int
	// SharesSlot means that the lease shares another lease's process. It uses no slot and no credit, and starts at
	// once. Slots is then 0.
	SharesSlot bool
	// IsStream means that the lease belongs to a stream.
	IsStream bool
	// Payload describes the batch. Only the shell reads it.
	Payload any
}

// Outcome is the report of a lease that has ended.
type Outcome struct {
	Lease Lease
	// Result is the report from the event LeaseFinished. Only the caller of Step reads it. It is nil for a lease that
	// was given back before it started.
	Result any
	// ResultBytes is the size of Result in memory.
	ResultBytes int64
}

// HeldLease describes a lease that the worker holds when it attaches.
type HeldLease struct {
	Lease Lease
	// HasStarted is true for a running or finished lease, and false for one that waits for a slot.
	HasStarted bool
}

// AttachRequest begins a session, and lists the leases that the worker holds. The worker sends its unacknowledged
// outcomes only after the coordinator has answered.
type AttachRequest struct {
	Session Number
	Leases  []HeldLease
	// RemainingRunTime is how long leases may still run; 0 means no limit.
	RemainingRunTime time.Duration
}

// WorkerRequest is a message to the coordinator. Its fields are independent.
type WorkerRequest struct {
	// Attach is set in the first message of a session, and only there.
	Attach *AttachRequest
	// LeaseCredit is the number of additional leases that the coordinator may grant.
	LeaseCredit int
	// MaxPrefetchDuration limits prefetching: the coordinator may grant a lease in advance only if it expects the lease
	// to take at most this long. With 0, no lease is prefetched. It is set together with LeaseCredit.
	MaxPrefetchDuration time.Duration
	// Outcomes are the outcomes not yet sent in this session.
	Outcomes []Outcome
	// IsDraining announces that the worker is draining.
	IsDraining bool
}

func (m *WorkerRequest) isEmpty() bool {
	return m.Attach == nil && m.LeaseCredit <= 0 && len(m.Outcomes) == 0 && !m.IsDraining
}

// AttachResponse is the coordinator's acceptance of an AttachRequest.
type AttachResponse struct {
	// LeaderTerm is the leader's term.
	LeaderTerm uint64
	// LeaseDuration is how long the coordinator keeps the leases of a worker from which it receives nothing.
	LeaseDuration time.Duration
	// HeartbeatInterval is how often the worker should send a heartbeat, which renews all its leases.
	HeartbeatInterval time.Duration
	// LeasesToKeep lists the leases from the AttachRequest that may continue. All others must stop.
	LeasesToKeep []Fence
}

// OutcomeAck acknowledges an outcome, so that the worker can forget it.
type OutcomeAck struct {
	Fence Fence
	// WasRefused means that the coordinator ignored the outcome.
	WasRefused bool
}

// Revocation takes a lease back.
type Revocation struct {
	Fence Fence
	// OnlyIfQueued revokes the lease only if it has not started.
	OnlyIfQueued bool
}

// CoordinatorResponse is a message from the coordinator. Its fields are independent, and are handled in order.
type CoordinatorResponse struct {
	Attached    *AttachResponse
	Grants      []Lease
	Acks        []OutcomeAck
	Revocations []Revocation
	// AckedHeartbeat is the sequence number of the last heartbeat received; 0 for none.
	AckedHeartbeat uint64
	ShouldDrain    bool
	// DrainGracePeriod, set with ShouldDrain, is the grace period for running leases; 0 means Config.DrainGracePeriod,
	// and the largest duration means no deadline.
	DrainGracePeriod time.Duration
}
