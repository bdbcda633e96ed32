package admission

import (
	"container/list"
	"context"
	"errors"
	"slices"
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
	// maxWaitersPerCaller is how many requests of one caller may wait at a time, apart from calls that wait for a job.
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
	// waiters has a queue for each caller that waits, in the order in which the callers get their next turn. With separate
	// queues, a release doesn't visit each of the thousands of calls that one caller may have waiting after a failover.
	waiters []*callerQueue
}

// callerQueue holds the blocked calls of one caller.
type callerQueue struct {
	caller       string
	waiters      list.List     // of *budgetWaiter, oldest first
	limitedCount int           // the waiters that count toward maxWaitersPerCaller
	releaseCount atomic.Uint64 // how often the caller's other calls have released their amounts
}

// budgetWaiter is a blocked call to Acquire.
type budgetWaiter struct {
	amount    int64
	isLimited bool          // it counts toward maxWaitersPerCaller
	granted   chan struct{} // closed when the amount is granted
	queue     *callerQueue
	element   *list.Element // nil once the waiter has left its queue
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

// Acquire waits until an amount is available, and takes it for a caller. After acquireTimeout, or if the caller has too
// many waiters, it gives up and returns an *api.Error with code Full.
//
// A call that waits for a job is not turned away from a queue that advances. All such calls return together after a
// failover, and their memory is charged already.
func (b *Budget) Acquire(ctx context.Context, caller string, amount int64) error {
	return b.acquireWithTimeout(ctx, caller, amount, acquireTimeout)
}

// acquireWithTimeout is like Acquire, but with the given time limit.
func (b *Budget) acquireWithTimeout(ctx context.Context, caller string, amount int64, timeout time.Duration) error {
	err := b.acquire(ctx, caller, amount, timeout, !MayWaitForJob(ctx))
	if err == errNotGranted {
		return b.ExhaustedError()
	}
	return err
}

// AcquireUnlessStalled is like Acquire, for calls whose number is limited elsewhere. It waits for as long as the
// caller's other calls keep releasing their amounts. It gives up if they have stalled, because a client that doesn't
// read from them while it waits for this call would otherwise wait forever. For the same reason, its error doesn't ask
// the client to try again.
func (b *Budget) AcquireUnlessStalled(ctx context.Context, caller string, amount int64) error {
	err := b.acquire(ctx, caller, amount, stallTimeout, false)
	if err == errNotGranted {
		return rpc.Errorf(api.Full, "%s, and none of your other calls has made room for a minute: keep reading from them, or close them", b.exhaustedMessage)
	}
	return err
}

var errNotGranted = errors.New("the amount was not granted")

// acquire waits for an amount. A limited call gives up after the timeout, and any other call when none of its caller's
// calls has released an amount for that long. The error is then errNotGranted.
func (b *Budget) acquire(ctx context.Context, caller string, amount int64, timeout time.Duration, isLimited bool) error {
	w, err := b.acquireOrEnqueue(caller, b.clampToCapacity(amount), isLimited)
	if w == nil {
		return err
	}

	for err == nil {
		releasesBefore := w.queue.releaseCount.Load()
		select {
		case <-w.granted:
			return nil
		case <-time.After(timeout):
			if isLimited || w.queue.releaseCount.Load() == releasesBefore {
				err = errNotGranted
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

// Release returns an amount to the budget, and grants every waiting request that now fits. Callers take turns, and each
// caller's oldest request comes first.
func (b *Budget) Release(caller string, amount int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.addUsage(caller, -b.clampToCapacity(amount))

	var served []*callerQueue
	unserved := b.waiters[:0]
	for _, q := range b.waiters {
		if q.caller == caller {
			q.releaseCount.Add(1)
		}
		if wasServed := b.grantWaiters(q); !wasServed {
			unserved = append(unserved, q)
		} else if q.waiters.Len() > 0 {
			served = append(served, q)
		}
	}
	clear(b.waiters[len(unserved):])
	b.waiters = append(unserved, served...)
}

// grantWaiters grants the requests of a queue that fit, and reports whether there were any.
func (b *Budget) grantWaiters(q *callerQueue) (hasGranted bool) {
	for next := q.waiters.Front(); next != nil && b.fits(q.caller, 1); {
		w := next.Value.(*budgetWaiter)
		next = next.Next()
		if acquired := b.tryAcquireLocked(q.caller, w.amount); acquired {
			w.leaveQueue()
			close(w.granted)
			hasGranted = true
		}
	}
	return hasGranted
}

func (w *budgetWaiter) leaveQueue() {
	w.queue.waiters.Remove(w.element)
	w.element = nil
	if w.isLimited {
		w.queue.limitedCount--
	}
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

// fits reports whether a caller may take an amount now.
func (b *Budget) fits(caller string, amount int64) bool {
	used := b.usedByCaller[caller]
	isGuaranteed := used+amount <= b.guaranteedPerCaller
	return isGuaranteed || model.FairShareAllows(used, b.totalUsed, amount, b.capacity)
}

func (b *Budget) tryAcquireLocked(caller string, amount int64) bool {
	if !b.fits(caller, amount) {
		return false
	}
	b.addUsage(caller, amount)
	return true
}

// acquireOrEnqueue takes an amount of the budget if it is available, and then returns nothing. Otherwise it queues and
// returns a waiter, or fails if the call is limited and its caller already has maxWaitersPerCaller such waiters.
func (b *Budget) acquireOrEnqueue(caller string, amount int64, isLimited bool) (*budgetWaiter, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.tryAcquireLocked(caller, amount) {
		return nil, nil
	}

	i := slices.IndexFunc(b.waiters, func(q *callerQueue) bool { return q.caller == caller })
	if i < 0 {
		i = len(b.waiters)
		b.waiters = append(b.waiters, &callerQueue{caller: caller})
	}
	q := b.waiters[i]
	if isLimited {
		if q.limitedCount >= maxWaitersPerCaller {
			return nil, errNotGranted
		}
		q.limitedCount++
	}

	w := &budgetWaiter{amount: amount, isLimited: isLimited, granted: make(chan struct{}), queue: q}
	w.element = q.waiters.PushBack(w)
	return w, nil
}

// removeWaiter removes a waiter from its queue. It returns false if the waiter already has its amount.
func (b *Budget) removeWaiter(w *budgetWaiter) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if w.element == nil {
		return false
	}
	w.leaveQueue()
	if w.queue.waiters.Len() == 0 {
		b.waiters = slices.DeleteFunc(b.waiters, func(q *callerQueue) bool { return q == w.queue })
	}
	return true
}

// ExhaustedError returns the error for a caller that has used its share.
func (b *Budget) ExhaustedError() error {
	return rpc.TryAgainErrorf("%s, and you have used your share", b.exhaustedMessage)
}
