package activeclock

import (
	"context"
	"sync"
	"time"
)

// timeoutClock is the clock of a group of timeouts. It stands still while at least one caller has suspended it.
type timeoutClock struct {
	mu              sync.Mutex
	suspensionCount int
	suspendedAt     time.Time     // when the clock stopped, if it is suspended
	totalSuspended  time.Duration // the duration of all suspensions that have ended
}

type timeoutClockKey struct{}

// WithSuspendableTimeouts returns a context whose timeouts can be suspended together with [SuspendTimeouts].
func WithSuspendableTimeouts(ctx context.Context) context.Context {
	return context.WithValue(ctx, timeoutClockKey{}, &timeoutClock{})
}

// timeoutClockFromContext returns the context's clock, or else a new clock that nobody else can suspend.
func timeoutClockFromContext(ctx context.Context) *timeoutClock {
	if clock, ok := ctx.Value(timeoutClockKey{}).(*timeoutClock); ok {
		return clock
	}
	return &timeoutClock{}
}

// SuspendTimeouts suspends every [WithTimeout] that derives from the same call of [WithSuspendableTimeouts] as ctx,
// until the caller calls resume. Use it for a wait that the timed work is not responsible for. Without
// WithSuspendableTimeouts, it has no effect.
func SuspendTimeouts(ctx context.Context) (resume func()) {
	clock := timeoutClockFromContext(ctx)
	clock.mu.Lock()
	defer clock.mu.Unlock()

	if clock.suspensionCount == 0 {
		clock.suspendedAt = Now()
	}
	clock.suspensionCount++

	return func() {
		clock.mu.Lock()
		defer clock.mu.Unlock()
		clock.suspensionCount--
		if clock.suspensionCount == 0 {
			clock.totalSuspended += Since(clock.suspendedAt)
		}
	}
}

// now returns the result of Now, minus the time for which the clock has been suspended.
func (c *timeoutClock) now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.suspensionCount > 0 {
		return c.suspendedAt.Add(-c.totalSuspended)
	}
	return Now().Add(-c.totalSuspended)
}
