package session

import "time"

// Event is an input of Step. It is one of the types below, passed by value.
type Event interface{ event() }

// Opened reports that the link requested by Connect is open. Nothing has been sent on it yet.
type Opened struct{ Session Number }

// Broken reports that a link failed to open, or broke.
type Broken struct {
	Session Number
	Why     Break
}

// Break is the reason why a link broke. It decides whether and when the worker reconnects.
type Break uint8

const (
	// Lost is a transient failure. The worker reconnects after a backoff.
	Lost Break = iota
	// Elsewhere is a redirect to the leader. The worker reconnects at once.
	Elsewhere
	// Refused is a refusal that may be temporary. For example, another worker with the same name may exit.
	Refused
	// RefusedPermanently is a permanent refusal.
	RefusedPermanently
)

// Led reports that a leader was elected for a term. If the worker's last session had an earlier term, the worker
// reconnects at once.
//
// The leader must have the same log as the last session, because the terms of different logs are not comparable.
type Led struct{ Term uint64 }

// Received carries a message from the coordinator.
type Received struct {
	Session  Number
	Response Response
}

// Heard reports when bytes last arrived from the coordinator, even if they were only a part of a message. The
// caller of Step sends this event before each Ticked.
type Heard struct {
	Session Number
	// At is the time of the last arrival on the session's own connection. AnyAt is the time of the last arrival on
	// any of the worker's connections.
	At, AnyAt Time
}

// Finished reports that a started lease has ended or was killed. Each Start is followed by exactly one Finished.
type Finished struct {
	Fence Fence
	// Result is the report for the coordinator; never nil. For a killed lease it reports the kill,
	// unless the lease finished first.
	Result any
	// Bytes is the size of Result in memory.
	Bytes int64
}

// DrainAsked reports a local request to drain, such as a signal.
type DrainAsked struct {
	// Within is the grace period for running leases; 0 means Config.Drain. A later event may
	// shorten it.
	Within time.Duration
}

// Progressed reports progress that the coordinator should learn before the next heartbeat is due.
type Progressed struct{}

// Holding reports whether the worker keeps outputs for other workers. While it does, the worker doesn't count as
// idle, and a drain doesn't finish.
type Holding struct{ Outputs bool }

// Ticked reports that time has passed. It is the first event, and the answer to each WakeAt.
type Ticked struct{}

func (Opened) event()     {}
func (Broken) event()     {}
func (Led) event()        {}
func (Received) event()   {}
func (Heard) event()      {}
func (Finished) event()   {}
func (DrainAsked) event() {}
func (Progressed) event() {}
func (Holding) event()    {}
func (Ticked) event()     {}

// Effect is an order for the shell, the code that calls Step. It is one of the types below, passed by value. The
// shell executes effects in order.
type Effect interface{ effect() }

// Connect opens a new link. It closes any earlier link, and drops that link's unsent and unread
// messages. The shell answers with Opened or Broken for the same number.
type Connect struct{ Session Number }

// Send sends a message. The shell should merge messages that queue up during a write.
type Send struct {
	Session Number
	Message Message
}

// SendHeartbeat sends a heartbeat. It must not queue behind any Send.
type SendHeartbeat struct {
	Session  Number
	Sequence uint64
	// Progress asks to include the progress of the running leases.
	Progress bool
}

// Start runs a lease. The shell answers with Finished.
type Start struct{ Lease Lease }

// Kill ends a running lease and all its processes. The shell answers with the usual Finished. If
// that Finished is already in flight, Kill does nothing.
type Kill struct {
	Fence Fence
	// Leaving means that the lease is killed because the drain's grace period is over, so it goes back to the
	// coordinator. If Leaving is false, the coordinator has revoked the lease.
	Leaving bool
}

// Discard deletes the output, if any, of an outcome that the coordinator refused.
type Discard struct{ Outcome Outcome }

// Leave closes the link and ends the worker, after a drain.
type Leave struct{ Why Reason }

// GiveUp closes the link, stops the running leases and ends the worker, because the coordinator
// refuses it.
type GiveUp struct{}

// WakeAt sets the timer for the next Ticked. It replaces the previous WakeAt.
type WakeAt struct{ At Time }

func (Connect) effect()       {}
func (Send) effect()          {}
func (SendHeartbeat) effect() {}
func (Start) effect()         {}
func (Kill) effect()          {}
func (Discard) effect()       {}
func (Leave) effect()         {}
func (GiveUp) effect()        {}
func (WakeAt) effect()        {}
