package awake

import (
	"context"
	"sync"
	"time"
)

// holds is the clock of a group of timeouts. It stands still while at least one hold is open.
type holds struct {
	mu    sync.Mutex
	open  int
	since time.Time     // when the clock stopped, if a hold is open
	total time.Duration // the length of all earlier stops
}

type holdsKey struct{}

// WithHolds returns a context whose timeouts can be suspended together with [Hold].
func WithHolds(ctx context.Context) context.Context {
	return context.WithValue(ctx, holdsKey{}, &holds{})
}

func holdsOf(ctx context.Context) *holds {
	if h, ok := ctx.Value(holdsKey{}).(*holds); ok {
		return h
	}
	return &holds{}
}

// Hold suspends every [WithTimeout] that derives from the same call of [WithHolds] as ctx, until the caller calls
// release. Use it for a wait that the timed work is not responsible for. Without WithHolds, it has no effect.
func Hold(ctx context.Context) (release func()) {
	h := holdsOf(ctx)
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.open == 0 {
		h.since = Now()
	}
	h.open++
	return func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.open--
		if h.open == 0 {
			h.total += Since(h.since)
		}
	}
}

func (h *holds) now() time.Time {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.open > 0 {
		return h.since.Add(-h.total)
	}
	return Now().Add(-h.total)
}
