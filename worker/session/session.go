// Package session is the worker's side of leases, as a pure state machine. It decides when leases
// start, how many more to request, and when to report, reconnect and leave. Time and randomness are
// arguments of Step, and I/O is returned as effects. The shell, which calls Step, runs the batches and
// handles their timeouts and the wire format. Batches pass through the machine as opaque payloads.
//
// All leases of a session are renewed together. The coordinator counts as alive while its bytes arrive.
// If it falls silent, the worker drops the link well before the leases expire, and reports nothing until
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
	// MaxSlots is the most batches that a worker can run at once.
	MaxSlots = 4096
	// DefaultDrain is the default grace period of a drain.
	DefaultDrain = 30 * time.Second
	// LeaveAfter is how long the worker still waits after a drain's deadline. In this time, killed leases can end
	// and outcomes can be acknowledged.
	LeaveAfter = 2 * time.Second
	// GiveUpAfter is how long a worker keeps retrying after a temporary refusal. If the lease duration is longer,
	// the worker retries for that long instead.
	GiveUpAfter = 15 * time.Second

	// maxAhead is the most leases that are prefetched.
	maxAhead = 4096
	// maxKept limits the total size of unacknowledged outcomes, in bytes. At this size, no more leases start.
	maxKept = 64 << 20
	// firstPause and longestPause are the initial and the maximum reconnect backoff.
	firstPause, longestPause = 100 * time.Millisecond, time.Second
	// attachWithin is how long a link may take from Connect to Attached.
	attachWithin = 5 * time.Second
	// missedHeartbeats is how many heartbeat intervals the coordinator may be silent before the worker drops the
	// link.
	missedHeartbeats = 4
)

// Config configures a Machine.
type Config struct {
	// Session is the first session's number minus one. It must exceed the numbers of all earlier sessions. The
	// start time in nanoseconds is a suitable value.
	Session Number
	// Slots is how many batches run at once, 1 to MaxSlots.
	Slots int
	// Drain is the default grace period of a drain; 0 means DefaultDrain.
	Drain time.Duration
	// IdleExit is how long the worker may be without a batch before it exits; 0 means forever. The idle time
	// starts at time 0.
	IdleExit time.Duration
	// Until is the time by which the worker must exit; 0 means never.
	Until Time
}

// Check returns all errors in the configuration.
func (c Config) Check() error {
	var faults []error
	if c.Slots < 1 || c.Slots > MaxSlots {
		faults = append(faults, fmt.Errorf("slots are %d; give 1 to %d", c.Slots, MaxSlots))
	}
	if c.Drain < 0 {
		faults = append(faults, fmt.Errorf("a drain may take %v; it can't be negative", c.Drain))
	}
	return errors.Join(faults...)
}
