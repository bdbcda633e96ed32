package admission

import (
	"context"
	"sync"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/rpc"
)

const (
	// maxWait is how long Take waits for room in a budget.
	maxWait = 10 * time.Second
	// maxWaiting is how many requests of one caller may wait at a time.
	maxWaiting = 1_000
)

// Budget is a limited amount of a resource, counted in bytes or in calls. Callers share it by the rule of
// [model.FairShareAllows]. It is safe for concurrent use.
type Budget struct {
	size     int64
	minimum  int64  // a caller gets this much even if the budget is used up
	shortage string // the start of the error message

	mu      sync.Mutex
	all     int64 // the total amount that all callers have taken
	taken   map[string]int64
	waiting []*waiter // oldest first
}

// waiter is a blocked call to Take.
type waiter struct {
	caller string
	n      int64
	ready  chan struct{} // closed when the amount is granted
}

// NewBudget returns a budget of the given size. The argument shortage is the start of the error message that
// callers get when the budget is used up.
func NewBudget(size int64, shortage string) *Budget {
	return &Budget{size: size, shortage: shortage, taken: make(map[string]int64)}
}

// Try takes n units of the budget for a caller if they are available now, and reports whether it did.
func (b *Budget) Try(caller string, n int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.take(caller, b.capped(n))
}

// Take waits until n units of the budget are available, and takes them for a caller. After maxWait, it gives up
// and returns an *api.Error with code Full.
func (b *Budget) Take(ctx context.Context, caller string, n int64) error {
	return b.wait(ctx, caller, n, maxWait)
}

// wait is like Take, but with the given time limit.
func (b *Budget) wait(ctx context.Context, caller string, n int64, limit time.Duration) error {
	a, err := b.ask(caller, b.capped(n))
	if a == nil {
		return err
	}
	select {
	case <-a.ready:
		return nil
	case <-time.After(limit):
		err = b.Full()
	case <-ctx.Done():
		err = context.Cause(ctx)
	}
	if b.leave(a) {
		return err
	}
	// The amount was granted just as the wait ended, so the call succeeds.
	return nil
}

// Give returns an amount to the budget.
func (b *Budget) Give(caller string, n int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.add(caller, -b.capped(n))
	still := b.waiting[:0]
	for _, a := range b.waiting {
		if b.take(a.caller, a.n) {
			close(a.ready)
		} else {
			still = append(still, a)
		}
	}
	clear(b.waiting[len(still):])
	b.waiting = still
}

// grow increases an amount that a caller has already taken, and reports whether the larger amount was available.
// It doesn't wait.
func (b *Budget) grow(caller string, from, to int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	from = b.capped(from)
	b.add(caller, -from)
	grown := b.take(caller, b.capped(to))
	if !grown {
		b.add(caller, from)
	}
	return grown
}

func (b *Budget) add(caller string, n int64) {
	b.all += n
	b.taken[caller] += n
	if b.taken[caller] == 0 {
		delete(b.taken, caller)
	}
}

// capped returns n, or the size of the whole budget if that is smaller. This lets a request that exceeds the
// budget still run when it is alone.
func (b *Budget) capped(n int64) int64 { return min(n, b.size) }

func (b *Budget) take(caller string, n int64) bool {
	fair := b.taken[caller]+n <= b.minimum || model.FairShareAllows(b.taken[caller], b.all, n, b.size)
	if fair {
		b.add(caller, n)
	}
	return fair
}

// ask takes n units of the budget if they are available. Otherwise it queues a waiter for them, and returns the
// waiter.
func (b *Budget) ask(caller string, n int64) (*waiter, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.take(caller, n) {
		return nil, nil
	}
	waiting := 0
	for _, a := range b.waiting {
		if a.caller == caller {
			waiting++
		}
	}
	if waiting >= maxWaiting {
		return nil, b.Full()
	}
	a := &waiter{caller, n, make(chan struct{})}
	b.waiting = append(b.waiting, a)
	return a, nil
}

// leave removes a waiter from the queue. It returns false if the waiter already has its amount.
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

// Full returns the error for a caller that has used its share.
func (b *Budget) Full() error {
	return rpc.Errorf(api.Full, "%s, and you have used your share: try again in a moment", b.shortage)
}
