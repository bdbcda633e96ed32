// Package sleep waits for a duration or a condition, unless a context ends first. Its functions return the context's
// cause in that case, and nil otherwise.
package sleep

import (
	"context"
	"errors"
	"time"

	"github.com/cenkalti/backoff/v7"
)

// For waits until d has passed.
func For(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return context.Cause(ctx)
}

var errNotDone = errors.New("not done")

// Until calls isDone, at least once, until it returns true. The pauses between the calls double from first to limit.
func Until(ctx context.Context, first, limit time.Duration, isDone func() bool) error {
	schedule := &backoff.ExponentialBackOff{InitialInterval: first, MaxInterval: limit, Multiplier: 2}
	_, err := backoff.Retry(ctx, func() (any, error) {
		if isDone() {
			return nil, nil
		}
		return nil, errNotDone
	}, backoff.WithBackOff(schedule), backoff.WithMaxElapsedTime(0))
	if err != nil {
		return context.Cause(ctx)
	}
	return nil
}
