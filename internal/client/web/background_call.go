package web

import (
	"context"
	"time"

	"github.com/millrace/millrace/api"
)

const (
	// pagePatience is how long a page waits for a call. An open page is fetched again after one second, so it shows an
	// outage within three seconds.
	pagePatience = 1500 * time.Millisecond
	// coordinatorTimeout limits a call to the coordinator.
	coordinatorTimeout = 20 * time.Second
	// callRetryTimeout is how long a failing call is repeated. That is long enough to follow a standby's redirection, and
	// short enough that the page can show the error.
	callRetryTimeout = pagePatience / 3
)

// backgroundCall is a call to the coordinator that outlives the request that started it. A request can therefore stop
// waiting for a coordinator that hangs, and the answer of one that is merely slow still serves the next request.
type backgroundCall struct {
	startedAt time.Time
	done      chan struct{}
}

func startCall(call func(context.Context)) *backgroundCall {
	c := &backgroundCall{startedAt: time.Now(), done: make(chan struct{})}
	go func() {
		defer close(c.done)
		ctx, cancel := context.WithTimeout(api.WithRetryTimeout(context.Background(), callRetryTimeout), coordinatorTimeout)
		defer cancel()
		call(ctx)
	}()
	return c
}

// isRunning reports whether the call has yet to end. It returns false for nil.
func (c *backgroundCall) isRunning() bool {
	if c == nil {
		return false
	}
	select {
	case <-c.done:
		return false
	default:
		return true
	}
}

// await waits for the call, and reports whether it has ended. The patience counts from the start of the call, so that
// later requests don't wait at all for a call that is overdue.
func (c *backgroundCall) await(ctx context.Context, patience time.Duration) bool {
	select {
	case <-c.done:
	case <-ctx.Done():
	case <-time.After(patience - time.Since(c.startedAt)):
	}
	return !c.isRunning()
}
