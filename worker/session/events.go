package session

import "time"

// Event is an input of Step. It is one of the types below, passed by value.
type Event interface{ isEvent() }

// ConnectionOpened reports that the connection requested by OpenConnection is open. Nothing has been sent on it yet.
type ConnectionOpened struct{ Session Number }

// ConnectionBroken reports that a connection failed to open, or broke.
type ConnectionBroken struct {
	Session Number
	Reason  BreakReason
}

// BreakReason is the reason why a connection broke. It decides whether and when the worker reconnects.
type BreakReason uint8

const (
	// BreakTransient is a transient failure. The worker reconnects after a backoff.
	BreakTransient BreakReason = iota
	// BreakRedirected is a redirect to the leader. The worker reconnects at once.
	BreakRedirected
	// BreakRefusedTemporarily is a refusal that may be temporary. For example, a worker with the same name may exit.
	BreakRefusedTemporarily
	// BreakRefusedPermanently is a permanent refusal.
	BreakRefusedPermanently
	// BreakTimedOut means that a coordinator accepted the connection, but didn't finish the handshake in time. It may be
	// overloaded, so the worker reconnects after a longer backoff.
	BreakTimedOut
)

// LeaderElected reports that a leader was elected for a term. If the worker's last session had an earlier term, the
// worker reconnects at once.
//
// The leader must have the same log as the last session, because the terms of different logs are not comparable.
type LeaderElected struct{ Term uint64 }

// ResponseReceived carries a message from the coordinator.
type ResponseReceived struct {
	Session  Number
	Response CoordinatorResponse
}

// BytesReceived reports when bytes last arrived from the coordinator, even if they were only a part of a message. The
// caller of Step sends this event before each Ticked.
type BytesReceived struct {
	Session Number
	// SessionLastByteAt is the time of the last arrival on the session's own connection.
	SessionLastByteAt Time
	// AnyConnLastByteAt is the time of the last arrival on any of the worker's connections.
	AnyConnLastByteAt Time
}

// LeaseFinished reports that a started lease has ended or was killed. Exactly one follows each StartLease.
type LeaseFinished struct {
	Fence Fence
	// Result is the report for the coordinator; never nil. For a killed lease it reports the kill,
	// unless the lease finished first.
	Result any
	// ResultBytes is the size of Result in memory.
	ResultBytes int64
}

// DrainRequested reports a local request to drain, such as a signal.
type DrainRequested struct {
	// GracePeriod is the grace period for running leases; 0 means Config.DrainGracePeriod. A later event may
	// shorten it.
	GracePeriod time.Duration
}

// UrgentProgressMade reports progress that the coordinator should learn before the next heartbeat is due.
type UrgentProgressMade struct{}

// LocalOutputsChanged reports whether the worker keeps outputs for other workers. While it does, the worker doesn't
// count as idle, and a drain doesn't finish.
type LocalOutputsChanged struct{ HasLocalOutputs bool }

// CallsServed reports that the worker has been running calls since the previous event, so it isn't idle. The caller of
// Step sends this event directly before another one. It causes no orders, because the other event may postpone a deadline.
type CallsServed struct{}

// CallsDrained reports that a draining worker has finished its calls, and has delivered their outcomes. If
// Config.ServesCalls is set, a drain waits for this event.
type CallsDrained struct{}

// Ticked reports that time has passed. It is the first event, and the answer to each ScheduleWake.
type Ticked struct{}

func (ConnectionOpened) isEvent()    {}
func (ConnectionBroken) isEvent()    {}
func (LeaderElected) isEvent()       {}
func (ResponseReceived) isEvent()    {}
func (BytesReceived) isEvent()       {}
func (LeaseFinished) isEvent()       {}
func (DrainRequested) isEvent()      {}
func (UrgentProgressMade) isEvent()  {}
func (LocalOutputsChanged) isEvent() {}
func (CallsServed) isEvent()         {}
func (CallsDrained) isEvent()        {}
func (Ticked) isEvent()              {}

// Order is an action for the shell, which is the code that calls Step. It is one of the types below, passed by value.
// The shell executes the orders in the sequence in which Step returns them.
type Order interface{ isOrder() }

// OpenConnection opens a new connection. It closes any earlier one, and drops that connection's unsent and unread
// messages. The shell responds with ConnectionOpened or ConnectionBroken for the same number.
type OpenConnection struct{ Session Number }

// SendRequest sends a request to the coordinator. The shell should merge requests that queue up during a write.
type SendRequest struct {
	Session Number
	Request WorkerRequest
}

// SendHeartbeat sends a heartbeat. It must not queue behind any SendRequest.
type SendHeartbeat struct {
	Session  Number
	Sequence uint64
	// IncludeProgress asks to include the progress of the running leases.
	IncludeProgress bool
}

// StartLease runs a lease. The shell responds with LeaseFinished.
type StartLease struct{ Lease Lease }

// KillLease ends a running lease and all its processes. The shell responds with the usual LeaseFinished. If
// that event is already in flight, KillLease does nothing.
type KillLease struct {
	Fence Fence
	// IsDrainTimeout means that the lease is killed because the drain's grace period is over, so it goes back to the
	// coordinator. If it is false, the coordinator has revoked the lease.
	IsDrainTimeout bool
}

// HurryLease asks a running lease to finish soon, because the coordinator wants it back. Only a lease that chooses its
// own end, such as that of a stream's driver, can comply.
type HurryLease struct{ Fence Fence }

// DiscardOutput deletes the output, if any, of an outcome that the coordinator refused.
type DiscardOutput struct{ Outcome Outcome }

// ExitAfterDrain closes the connection and ends the worker, after a drain.
type ExitAfterDrain struct{ Reason ExitReason }

// ExitAfterAttachRefused closes the connection, stops the running leases and ends the worker, because the coordinator
// refuses it.
type ExitAfterAttachRefused struct{}

// ScheduleWake sets the timer for the next Ticked. It replaces the previous ScheduleWake.
type ScheduleWake struct{ At Time }

func (OpenConnection) isOrder()         {}
func (SendRequest) isOrder()            {}
func (SendHeartbeat) isOrder()          {}
func (StartLease) isOrder()             {}
func (HurryLease) isOrder()             {}
func (KillLease) isOrder()              {}
func (DiscardOutput) isOrder()          {}
func (ExitAfterDrain) isOrder()         {}
func (ExitAfterAttachRefused) isOrder() {}
func (ScheduleWake) isOrder()           {}
