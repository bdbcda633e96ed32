// Package activeclock is a clock that stands still while the user has suspended this process with Ctrl-Z. Leases and
// the time limits of programs use this clock, so that they don't expire during the pause.
package activeclock

import (
	"context"
	"sync"
	"time"

	"github.com/millrace/millrace/internal/base/sleep"
)

var (
	pauseMu     sync.RWMutex // held during a pause
	totalPaused time.Duration
)

// Pause stops the clock while a function runs.
func Pause(during func()) {
	pauseMu.Lock()
	defer pauseMu.Unlock()
	began := time.Now()
	during()
	totalPaused += time.Since(began)
}

// Now returns the clock's time. Only the difference between two such times has a meaning.
func Now() time.Time {
	pauseMu.RLock()
	defer pauseMu.RUnlock()
	return time.Now().Add(-totalPaused)
}

// Since returns the time that has passed since a result of Now.
func Since(t time.Time) time.Duration { return Now().Sub(t) }

// WithTimeout returns a context that is cancelled with a cause when the clock has advanced by limit. Time during
// [SuspendTimeouts] doesn't count.
func WithTimeout(parent context.Context, limit time.Duration, cause error) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(parent)
	clock := timeoutClockFromContext(parent)

	// A timer can't be paused, so sleep for the remaining time, and then check how far the clock has really advanced.
	go func(began time.Time) {
		for left := limit; left > 0; left = limit - clock.now().Sub(began) {
			if err := sleep.For(ctx, max(left, time.Millisecond)); err != nil { // don't spin while the timeout is suspended
				return
			}
		}
		cancel(cause)
	}(clock.now())
	return ctx, func() { cancel(nil) }
}
