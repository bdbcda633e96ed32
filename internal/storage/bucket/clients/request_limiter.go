package clients

import (
	"context"
	"slices"
	"sync"

	"github.com/millrace/millrace/internal/storage/bucket"
)

// These are the upper and lower bounds on the number of concurrent requests that a requestLimiter allows.
const (
	maxConcurrentRequests = 4 * bucket.DefaultConcurrency
	minConcurrentRequests = 4
)

// requestLimiter limits the number of requests that are waiting for a response from one bucket. It works like TCP's
// congestion window. The limit halves when the server throttles a request. A limit of N grows by one after N responses
// without throttling. Each bucket has its own limiter, so an outage of one bucket doesn't delay the others.
type requestLimiter struct {
	mu       sync.Mutex
	limit    float64
	inFlight int
	// throttleGeneration counts how often the limit was halved. A request that was sent before the last halving doesn't
	// halve the limit again.
	throttleGeneration int
	// waiters has a channel for each queued request, oldest first. When a request may start, its channel receives the
	// current value of throttleGeneration.
	waiters []chan int
}

// acquire waits until the limit allows another request. The caller must later pass the returned generation to release.
func (l *requestLimiter) acquire(ctx context.Context) (generation int, err error) {
	turn := make(chan int, 1)
	l.mu.Lock()
	l.waiters = append(l.waiters, turn)
	l.admitWaiters()
	l.mu.Unlock()

	select {
	case generation = <-turn:
		return generation, nil
	case <-ctx.Done():
	}

	// The context has ended. Leave the queue or, if the request was admitted in the meantime, give its turn to another.
	l.mu.Lock()
	defer l.mu.Unlock()
	if i := slices.Index(l.waiters, turn); i >= 0 {
		l.waiters = slices.Delete(l.waiters, i, i+1)
	} else {
		l.inFlight--
		l.admitWaiters()
	}
	return 0, ctx.Err()
}

// release records that a request has ended, and adjusts the limit according to whether the server has throttled it.
func (l *requestLimiter) release(generation int, throttled bool) {
	l.mu.Lock()
	defer l.mu.Unlock()

	switch {
	case !throttled:
		l.limit = min(l.limit+1/l.limit, maxConcurrentRequests)
	case generation == l.throttleGeneration:
		l.limit = max(l.limit/2, minConcurrentRequests)
		l.throttleGeneration++
	}

	l.inFlight--
	l.admitWaiters()
}

// admitWaiters starts as many queued requests as the limit allows. The caller holds l.mu.
func (l *requestLimiter) admitWaiters() {
	for len(l.waiters) > 0 && l.inFlight < int(l.limit) {
		l.waiters[0] <- l.throttleGeneration
		l.waiters = l.waiters[1:]
		l.inFlight++
	}
}
