package admission

import (
	"context"
	"sync"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/ledger/plan"
)

const (
	// maxWait is how long somebody waits who gets nothing.
	maxWait = 10 * time.Second
	// maxWaiting is how many do so at a time.
	maxWaiting = 1_000
)

// Budget is what callers share by the rule of [plan.Fair]: memory in bytes, or places. It is
// safe for use by several goroutines.
type Budget struct {
	size     int64
	shortage string // what is wrong when there is nothing left, for people

	mu      sync.Mutex
	all     int64 // that was taken
	taken   map[string]int64
	waiting []*waiter // in the order in which they came
}

// waiter is somebody who waits.
type waiter struct {
	who   string
	n     int64
	ready chan struct{} // closed when he has it
}

// NewBudget makes a budget. Lacks begins the sentence that those hear who get nothing.
func NewBudget(size int64, shortage string) *Budget {
	return &Budget{size: size, shortage: shortage, taken: make(map[string]int64)}
}

// Try takes so much for somebody, if that is to be had.
func (b *Budget) Try(who string, n int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.take(who, b.capped(n))
}

// Take takes so much for somebody, once that is to be had. Who waits too long gets
// an *api.Error with code Full.
func (b *Budget) Take(ctx context.Context, who string, n int64) error {
	a, err := b.ask(who, b.capped(n))
	if a == nil {
		return err
	}
	enough := time.NewTimer(maxWait)
	defer enough.Stop()
	select {
	case <-a.ready:
		return nil
	case <-enough.C:
		err = b.Full()
	case <-ctx.Done():
		err = context.Cause(ctx)
	}
	if b.leave(a) {
		return err
	}
	return nil // it came just then
}

// Give gives back what was taken.
func (b *Budget) Give(who string, n int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	n = b.capped(n)
	b.all -= n
	if b.taken[who] -= n; b.taken[who] == 0 {
		delete(b.taken, who)
	}
	still := b.waiting[:0]
	for _, a := range b.waiting {
		if b.take(a.who, a.n) {
			close(a.ready)
		} else {
			still = append(still, a)
		}
	}
	clear(b.waiting[len(still):])
	b.waiting = still
}

// capped is what somebody takes who wants more than there is: all.
func (b *Budget) capped(n int64) int64 { return min(n, b.size) }

func (b *Budget) take(who string, n int64) bool {
	fair := plan.Fair(b.taken[who], b.all, n, b.size)
	if fair {
		b.all += n
		b.taken[who] += n
	}
	return fair
}

// ask takes something, or has somebody wait for it.
func (b *Budget) ask(who string, n int64) (*waiter, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.take(who, n) {
		return nil, nil
	}
	if len(b.waiting) >= maxWaiting {
		return nil, b.Full()
	}
	a := &waiter{who, n, make(chan struct{})}
	b.waiting = append(b.waiting, a)
	return a, nil
}

// leave ends somebody's waiting. It is false when he has what he waited for.
func (b *Budget) leave(a *waiter) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	for i, other := range b.waiting {
		if other == a {
			b.waiting = append(b.waiting[:i], b.waiting[i+1:]...)
			return true
		}
	}
	return false
}

// Full is what somebody is told who gets nothing.
func (b *Budget) Full() error {
	return api.Errorf(api.Full, "%s, and you have used your share: try again in a moment", b.shortage)
}
