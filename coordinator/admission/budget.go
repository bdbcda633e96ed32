package admission

import (
	"context"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/rpc"
)

const (
	// acquireTimeout is how long Acquire waits for capacity in a budget.
	acquireTimeout = 10 * time.Second
	// stallTimeout is how long AcquireUnlessStalled waits while none of the caller's other calls makes room.
	stallTimeout = time.Minute
	// maxWaitersPerCaller is how many requests of one caller may wait at a time.
	maxWaitersPerCaller = 1_000
)

// Budget is a limited amount of a resource, counted in bytes or in calls. Callers share it by the rule of
// [model.FairShareAllows]. It is safe for concurrent use.
type Budget struct {
	capacity            int64
	guaranteedPerCaller int64  // a caller gets this much even if the budget is used up
	exhaustedMessage    string // the start of the error message

	mu           sync.Mutex
	totalUsed    int64 // the total amount that all callers have taken
	usedByCaller map[string]int64
	waiters      []*budgetWaiter // oldest first
}

// budgetWaiter is a blocked call to Acquire.
type budgetWaiter struct {
	caller  string
	amount  int64
	granted chan struct{} // closed when the amount is granted
	// hasQueueAdvanced is set whenever another call of the same caller releases its amount.
	hasQueueAdvanced atomic.Bool
}

// NewBudget returns a budget of the given capacity. exhaustedMessage is the start of the error message that
// callers get when the budget is used up.
func NewBudget(capacity int64, exhaustedMessage string) *Budget {
	return &Budget{capacity: capacity, exhaustedMessage: exhaustedMessage, usedByCaller: make(map[string]int64)}
}

// TryAcquire takes an amount of the budget for a caller if it is available now, and reports whether it did.
func (b *Budget) TryAcquire(caller string, amount int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.tryAcquireLocked(caller, b.clampToCapacity(amount))
}

// Acquire waits until an amount is available, and takes it for a caller. After acquireTimeout, it gives up
// and returns an *api.Error with code Full.
func (b *Budget) Acquire(ctx context.Context, caller string, amount int64) error {
	return b.acquireWithTimeout(ctx, caller, amount, acquireTimeout)
}

// acquireWithTimeout is like Acquire, but with the given time limit.
func (b *Budget) acquireWithTimeout(ctx context.Context, caller string, amount int64, timeout time.Duration) error {
	w, acquired, err := b.acquireOrEnqueue(caller, b.clampToCapacity(amount), maxWaitersPerCaller)
	if acquired || err != nil {
		return err
	}
	return b.awaitGrant(ctx, w, timeout, func() bool { return false })
}

// AcquireUnlessStalled is like Acquire, for calls whose number is limited elsewhere. It waits for as long as the
// caller's other calls keep releasing their amounts. It gives up if they have stalled, because a client that doesn't
// read from them while it waits for this call would otherwise wait forever.
func (b *Budget) AcquireUnlessStalled(ctx context.Context, caller string, amount int64) error {
	w, acquired, err := b.acquireOrEnqueue(caller, b.clampToCapacity(amount), math.MaxInt)
	if acquired || err != nil {
		return err
	}
	return b.awaitGrant(ctx, w, stallTimeout, func() bool { return w.hasQueueAdvanced.Swap(false) })
}

// awaitGrant waits until a waiter has its amount. Whenever the timeout passes, it gives up unless keepsWaiting returns
// true.
func (b *Budget) awaitGrant(ctx context.Context, w *budgetWaiter, timeout time.Duration, keepsWaiting func() bool) (err error) {
	for err == nil {
		select {
		case <-w.granted:
			return nil
		case <-time.After(timeout):
			if !keepsWaiting() {
				err = b.ExhaustedError()
			}
		case <-ctx.Done():
			err = context.Cause(ctx)
		}
	}

	if wasWaiting := b.removeWaiter(w); !wasWaiting {
		return nil // the amount was granted just as the wait ended
	}
	return err
}

// Release returns an amount to the budget, and grants every waiting request that now fits, oldest first.
func (b *Budget) Release(caller string, amount int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.addUsage(caller, -b.clampToCapacity(amount))

	stillWaiting := b.waiters[:0]
	for _, w := range b.waiters {
		if acquired := b.tryAcquireLocked(w.caller, w.amount); acquired {
			close(w.granted)
			continue
		}
		if w.caller == caller {
			w.hasQueueAdvanced.Store(true)
		}
		stillWaiting = append(stillWaiting, w)
	}
	clear(b.waiters[len(stillWaiting):])
	b.waiters = stillWaiting
}

// tryGrowReservation increases an amount that a caller has already taken, and reports whether the larger amount was
// available. It doesn't wait.
func (b *Budget) tryGrowReservation(caller string, oldAmount, newAmount int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()

	oldAmount = b.clampToCapacity(oldAmount)
	b.addUsage(caller, -oldAmount)
	grown := b.tryAcquireLocked(caller, b.clampToCapacity(newAmount))
	if !grown {
		b.addUsage(caller, oldAmount)
	}
	return grown
}

func (b *Budget) addUsage(caller string, delta int64) {
	b.totalUsed += delta
	b.usedByCaller[caller] += delta
	if b.usedByCaller[caller] == 0 {
		delete(b.usedByCaller, caller)
	}
}

// clampToCapacity returns the amount, or the capacity of the whole budget if that is smaller. This lets a request that
// exceeds the budget still run when it is alone.
func (b *Budget) clampToCapacity(amount int64) int64 { return min(amount, b.capacity) }

func (b *Budget) tryAcquireLocked(caller string, amount int64) bool {
	used := b.usedByCaller[caller]
	isGuaranteed := used+amount <= b.guaranteedPerCaller
	if !isGuaranteed && !model.FairShareAllows(used, b.totalUsed, amount, b.capacity) {
		return false
	}
	b.addUsage(caller, amount)
	return true
}

// acquireOrEnqueue takes an amount of the budget if it is available. Otherwise it queues and returns a waiter, or fails
// if the caller already has maxWaiters.
func (b *Budget) acquireOrEnqueue(caller string, amount int64, maxWaiters int) (w *budgetWaiter, acquired bool, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.tryAcquireLocked(caller, amount) {
		return nil, true, nil
	}

	callerWaiters := 0
	for _, other := range b.waiters {
		if other.caller == caller {
			callerWaiters++
		}
	}
	if callerWaiters >= maxWaiters {
		return nil, false, b.ExhaustedError()
	}

	w = &budgetWaiter{caller: caller, amount: amount, granted: make(chan struct{})}
	b.waiters = append(b.waiters, w)
	return w, false, nil
}

// removeWaiter removes a waiter from the queue. It returns false if the waiter already has its amount.
func (b *Budget) removeWaiter(w *budgetWaiter) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	for i, other := range b.waiters {
		if other == w {
			b.waiters = append(b.waiters[:i], b.waiters[i+1:]...)
			return true
		}
	}
	return false
}

// ExhaustedError returns the error for a caller that has used its share.
func (b *Budget) ExhaustedError() error {
	return rpc.TryAgainErrorf("%s, and you have used your share", b.exhaustedMessage)
}
