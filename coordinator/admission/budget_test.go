package admission

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// Greedy callers never exceed the budget, and they leave a share for a new caller.
func TestBudget_OneCallerCannotTakeAllCapacity(t *testing.T) {
	for seed := range uint64(200) {
		r := rand.New(rand.NewPCG(seed, 0))
		b, held := NewBudget(1000, ""), map[string]int64{}
		greedy := 1 + r.IntN(5)
		for range 500 {
			caller, n := fmt.Sprint("greedy", r.IntN(greedy)), int64(1+r.IntN(20))
			if r.IntN(3) == 0 && held[caller] >= n {
				b.Release(caller, n)
				held[caller] -= n
			} else if b.TryAcquire(caller, n) {
				held[caller] += n
			}
		}
		all := int64(0)
		for _, n := range held {
			all += n
		}
		if least := int64(1000/(greedy+1) - 20); all > 1000 || 1000-all < least || !b.TryAcquire("new", least) {
			t.Fatalf("seed %d: %d greedy callers hold %d of 1000", seed, greedy, all)
		}
	}
}

// A caller that has used up its share doesn't block other callers. A wait that times out returns an error with
// code Full.
func TestBudget_AcquireWaitsForReleaseOrTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := NewBudget(100, "")
		take := func(caller string, n int64) <-chan error {
			done := make(chan error, 1)
			go func() { done <- b.Acquire(t.Context(), caller, n) }()
			synctest.Wait()
			return done
		}
		if err := <-take("a", 90); err != nil {
			t.Fatal(err)
		}
		more, other, large := take("a", 5), take("b", 20), take("c", 1000)
		b.Release("a", 40)
		synctest.Wait()
		if err := <-other; err != nil {
			t.Errorf("b is blocked by a, which has used its share: %v", err)
		}
		if err := <-more; api.CodeOf(err) != api.Full {
			t.Errorf("a, beyond its share: got %v, want Full", err)
		}
		if err := <-large; api.CodeOf(err) != api.Full {
			t.Errorf("c, beyond the free memory: got %v, want Full", err)
		}
		b.Release("a", 50)
		b.Release("b", 20)
		if err := <-take("c", 1000); err != nil {
			t.Errorf("c does not get the whole budget: %v", err)
		}
		ctx, cancel := context.WithCancelCause(t.Context())
		cause := errors.New("cancelled")
		cancel(cause)
		if err := b.Acquire(ctx, "d", 1); !errors.Is(err, cause) {
			t.Errorf("a cancelled Take: got %v, want the context's cause", err)
		}
		b.Release("c", 1000)
		if b.totalUsed != 0 || len(b.usedByCaller) != 0 || len(b.waiters) != 0 {
			t.Errorf("got %+v, want an empty budget", b)
		}
	})
}

func TestBudget_LimitsWaitersPerCaller(t *testing.T) {
	b := NewBudget(1, "")
	b.TryAcquire("mallory", 1)
	for range maxWaitersPerCaller {
		if a, err := b.acquireOrEnqueue("mallory", 1, true); a == nil {
			t.Fatalf("no place in the queue: %v", err)
		}
	}
	if _, err := b.acquireOrEnqueue("mallory", 1, true); err == nil {
		t.Error("the queue has no limit")
	}
	if a, err := b.acquireOrEnqueue("anna", 1, true); a == nil {
		t.Errorf("another caller has no place in the queue: %v", err)
	}
	if a, err := b.acquireOrEnqueue("mallory", 1, false); a == nil {
		t.Errorf("a call that waits for a job has no place in the queue: %v", err)
	}
}

// A caller with a long queue doesn't keep the others waiting until that queue is empty.
func TestBudget_CallersTakeTurns(t *testing.T) {
	b := NewBudget(1, "")
	b.TryAcquire("ann", 1)
	for range 100 {
		must.Get(b.acquireOrEnqueue("ann", 1, false))
	}
	ben := must.Get(b.acquireOrEnqueue("ben", 1, false))
	b.Release("ann", 1)
	b.Release("ann", 1)
	select {
	case <-ben.granted:
	default:
		t.Error("ben is still waiting after ann's turn")
	}
}

// All calls get their turn, even more than Acquire would queue, and although the last one waits for much longer than stallTimeout.
func TestBudget_AcquireUnlessStalledLastsWhileQueueAdvances(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := NewBudget(1, "full")
		var calls sync.WaitGroup
		for range longtest.Size(100, maxWaitersPerCaller+10) {
			calls.Go(func() {
				if err := b.AcquireUnlessStalled(t.Context(), "ann", 1); err != nil {
					t.Error(err)
					return
				}
				time.Sleep(time.Second)
				b.Release("ann", 1)
			})
		}
		calls.Wait()
	})
}
