package storetest

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"iter"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/millrace/millrace/internal/storage/store"
)

// ErrInjected is the injected error.
var ErrInjected = errors.New("injected fault")

// FaultRates configures fault injection. Probabilities are from 0 to 1.
type FaultRates struct {
	FailedCall   float64       // a call fails without effect, or a read or list fails midway
	LostResponse float64       // a create or delete takes effect, but returns an error
	MaxDelay     time.Duration // the maximum latency of a call; half of it precedes the effect
}

// FaultyStore is a store that injects random faults. A call's fault depends only on the seed, the method, the object's
// name, and how often that method was called for that name before. So it doesn't depend on how goroutines are
// scheduled.
type FaultyStore struct {
	store.Store
	seed uint64

	mu         sync.Mutex
	rates      FaultRates
	callCounts map[string]uint64
}

// NewFaultyStore wraps a store.
func NewFaultyStore(s store.Store, seed uint64, rates FaultRates) *FaultyStore {
	return &FaultyStore{Store: s, seed: seed, rates: rates, callCounts: map[string]uint64{}}
}

// SetRates changes the fault rates. The zero value ends all faults.
func (f *FaultyStore) SetRates(rates FaultRates) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.rates = rates
}

// callFault is the fault drawn for one call.
type callFault struct {
	shouldFail, losesResponse bool
	oneWayDelay               time.Duration
	failAfterCount            int // how many bytes or objects a call delivers before it fails
}

func (f *FaultyStore) drawFault(call, name string) callFault {
	f.mu.Lock()
	defer f.mu.Unlock()
	key := call + " " + name
	f.callCounts[key]++
	hash := fnv.New64a()
	fmt.Fprint(hash, key, f.callCounts[key])
	random := rand.New(rand.NewPCG(f.seed, hash.Sum64()))
	return callFault{
		shouldFail:     random.Float64() < f.rates.FailedCall,
		losesResponse:  random.Float64() < f.rates.LostResponse,
		oneWayDelay:    time.Duration(random.Float64() * float64(f.rates.MaxDelay) / 2),
		failAfterCount: random.IntN(4),
	}
}

// simulateLatency simulates the latency of one direction of a call.
func (f callFault) simulateLatency(ctx context.Context) error {
	if f.oneWayDelay == 0 {
		return ctx.Err()
	}
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(f.oneWayDelay):
		return nil
	}
}

// applyToMutation applies the fault to a create or delete.
func (f callFault) applyToMutation(ctx context.Context, do func() error) error {
	if err := f.simulateLatency(ctx); err != nil {
		return err
	}
	if f.shouldFail {
		return ErrInjected
	}

	err := do()
	if lost := f.simulateLatency(ctx); lost != nil {
		return lost
	}
	if f.losesResponse {
		return ErrInjected
	}
	return err
}

// Create implements Store, with faults.
func (f *FaultyStore) Create(ctx context.Context, name string, content io.Reader) error {
	return f.drawFault("create", name).applyToMutation(ctx, func() error { return f.Store.Create(ctx, name, content) })
}

// Delete implements Store, with faults.
func (f *FaultyStore) Delete(ctx context.Context, name string) error {
	return f.drawFault("delete", name).applyToMutation(ctx, func() error { return f.Store.Delete(ctx, name) })
}

// Read implements Store, with faults.
func (f *FaultyStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	fault := f.drawFault("read", name)
	if err := fault.simulateLatency(ctx); err != nil {
		return nil, err
	}
	if fault.shouldFail && fault.failAfterCount == 0 {
		return nil, ErrInjected
	}

	r, err := f.Store.Read(ctx, name, offset, length)
	if err != nil || !fault.shouldFail {
		return r, err
	}

	return struct {
		io.Reader
		io.Closer
	}{io.MultiReader(io.LimitReader(r, int64(fault.failAfterCount)), failingReader{ErrInjected}), r}, nil
}

// List implements Store, with faults.
func (f *FaultyStore) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		fault := f.drawFault("list", prefix)
		if err := fault.simulateLatency(ctx); err != nil {
			yield(store.Object{}, err)
			return
		}
		n := 0
		for o, err := range f.Store.List(ctx, prefix, after) {
			if fault.shouldFail && n == fault.failAfterCount {
				break
			}
			n++
			if !yield(o, err) {
				return
			}
		}
		if fault.shouldFail {
			yield(store.Object{}, ErrInjected)
		}
	}
}
