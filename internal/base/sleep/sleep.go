// Package sleep waits for a duration or a condition, unless a context ends first. Its functions return the context's
// cause in that case, and nil otherwise.
package sleep

import (
	"context"
	"time"

	"github.com/millrace/millrace/internal/base/doubling"
)

// For waits until d has passed.
func For(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return context.Cause(ctx)
}

// Until calls isDone, at least once, until it returns true. The pauses between the calls double from first to limit.
func Until(ctx context.Context, first, limit time.Duration, isDone func() bool) error {
	for n := 0; !isDone(); n++ {
		if err := For(ctx, doubling.Delay(first, limit, n)); err != nil {
			return err
		}
	}
	return nil
}
