package bucket

import (
	"context"
	"slices"
	"sync"
)

// These are the upper and lower bounds on the number of concurrent requests that a budget allows.
const (
	maxRequests = 4 * Requests
	minRequests = 4
)

// budget limits the number of requests that are waiting for a response from one bucket. It works like TCP's
// congestion window. The limit halves when the server throttles a request. A limit of N grows by one after N
// responses without throttling. Each bucket has its own budget, so an outage of one bucket doesn't delay the
// others.
type budget struct {
	mu      sync.Mutex
	limit   float64
	running int
	// round counts how often the limit was halved. A request that was sent before the last halving doesn't halve
	// the limit again.
	round int
	// waiting has a channel for each queued request, oldest first. When a request may start, its channel receives
	// the current value of round.
	waiting []chan int
}

// acquire waits until the budget allows another request. The caller must later pass the returned round to release.
func (b *budget) acquire(ctx context.Context) (round int, err error) {
	turn := make(chan int, 1)
	b.mu.Lock()
	b.waiting = append(b.waiting, turn)
	b.admit()
	b.mu.Unlock()
	select {
	case round = <-turn:
		return round, nil
	case <-ctx.Done():
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if i := slices.Index(b.waiting, turn); i >= 0 {
		b.waiting = slices.Delete(b.waiting, i, i+1)
	} else {
		b.running--
		b.admit()
	}
	return 0, ctx.Err()
}

func (b *budget) release(round int, throttled bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch {
	case !throttled:
		b.limit = min(b.limit+1/b.limit, maxRequests)
	case round == b.round:
		b.limit = max(b.limit/2, minRequests)
		b.round++
	}
	b.running--
	b.admit()
}

func (b *budget) admit() {
	for len(b.waiting) > 0 && b.running < int(b.limit) {
		b.waiting[0] <- b.round
		b.waiting = b.waiting[1:]
		b.running++
	}
}
