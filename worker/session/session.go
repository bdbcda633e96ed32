// Package session is the worker's side of leases, as a pure state machine. It decides when leases
// start, how many more to request, and when to report, reconnect and leave. Time and randomness are
// arguments of Step, and I/O is returned as orders. The shell, which calls Step, runs the batches and
// handles their timeouts and the wire format. Batches pass through the machine as opaque payloads.
//
// All leases of a session are renewed together. The coordinator counts as alive while its bytes arrive.
// If it falls silent, the worker drops the connection well before the leases expire, and reports nothing until
// a coordinator has answered a new attach. Meanwhile the leases keep running, and their outcomes are
// kept. The ledger decides whether those outcomes still count.
//
// This package is not part of the public API, and makes no compatibility promise.
package session

import (
	"errors"
	"fmt"
	"time"
)

// Limits and times.
const (
	// MaxSlots is the maximum number of batches that a worker can run at once.
	MaxSlots = 4096
	// DefaultDrainGracePeriod is the default grace period of a drain.
	DefaultDrainGracePeriod = 30 * time.Second
	// PostDrainTimeout is how long the worker still waits after a drain's deadline. In this time, killed leases can end
	// and outcomes can be acknowledged.
	PostDrainTimeout = 2 * time.Second
	// RefusalRetryTimeout is how long a worker keeps retrying after a temporary refusal. If the lease duration is
	// longer, the worker retries for that long instead.
	RefusalRetryTimeout = 15 * time.Second

	// maxPrefetchDepth is the maximum number of prefetched leases.
	maxPrefetchDepth = 4096
	// maxUnackedOutcomeBytes limits the total size of unacknowledged outcomes. At this size, no more leases start.
	maxUnackedOutcomeBytes = 64 << 20
	// minReconnectBackoff and maxReconnectBackoff are the initial and the maximum reconnect backoff.
	minReconnectBackoff, maxReconnectBackoff = 100 * time.Millisecond, time.Second
	// maxOverloadBackoff is the maximum reconnect backoff after attempts that timed out.
	maxOverloadBackoff = 4 * time.Second
	// attachTimeout is how long a connection may take from OpenConnection to the response to its attach.
	attachTimeout = 5 * time.Second
	// maxMissedHeartbeats is how many heartbeat intervals the coordinator may be silent before the worker drops the
	// connection.
	maxMissedHeartbeats = 4
)

// Config configures a Machine.
type Config struct {
	// SessionNumberBase is the first session's number minus one. It must exceed the numbers of all earlier sessions.
	// The start time in nanoseconds is a suitable value.
	SessionNumberBase Number
	// Slots is how many batches run at once, 1 to MaxSlots.
	Slots int
	// DrainGracePeriod is the default grace period of a drain; 0 means DefaultDrainGracePeriod.
	DrainGracePeriod time.Duration
	// IdleTimeout is how long the worker may be without a batch or a call before it exits; 0 means forever. The idle
	// time starts at time 0.
	IdleTimeout time.Duration
	// ExitDeadline is the time by which the worker must exit; 0 means never.
	ExitDeadline Time
	// ServesCalls means that the worker offers functions to calls, which use no leases. See CallsDrained.
	ServesCalls bool
}

// Validate returns all errors in the configuration.
func (c Config) Validate() error {
	var errs []error
	if c.Slots < 1 || c.Slots > MaxSlots {
		errs = append(errs, fmt.Errorf("slots are %d; give 1 to %d", c.Slots, MaxSlots))
	}
	if c.DrainGracePeriod < 0 {
		errs = append(errs, fmt.Errorf("the drain timeout is %v; it can't be negative", c.DrainGracePeriod))
	}
	return errors.Join(errs...)
}
