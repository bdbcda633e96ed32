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

// ErrFault is the injected error.
var ErrFault = errors.New("injected fault")

// Odds configures fault injection. Probabilities are from 0 to 1.
type Odds struct {
	Fail  float64       // a call fails without effect, or a read or list fails midway
	Lose  float64       // a create or delete takes effect, but returns an error
	Delay time.Duration // the maximum latency of a call; half of it precedes the effect
}

// Faults is a store that injects random faults. A call's fault depends only on the seed, the method, the object's
// name, and how often that method was called for that name before. So it doesn't depend on how goroutines are
// scheduled.
type Faults struct {
	store.Store
	seed uint64

	mu    sync.Mutex
	odds  Odds
	calls map[string]uint64
}

// NewFaults wraps a store.
func NewFaults(s store.Store, seed uint64, odds Odds) *Faults {
	return &Faults{Store: s, seed: seed, odds: odds, calls: map[string]uint64{}}
}

// Set changes the odds; Odds{} ends all faults.
func (f *Faults) Set(odds Odds) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.odds = odds
}

// fault is the fault drawn for one call.
type fault struct {
	fails, loses bool
	pause        time.Duration
	after        int // how many bytes or objects a call delivers before it fails
}

func (f *Faults) draw(call, name string) fault {
	f.mu.Lock()
	defer f.mu.Unlock()
	key := call + " " + name
	f.calls[key]++
	hash := fnv.New64a()
	fmt.Fprint(hash, key, f.calls[key])
	random := rand.New(rand.NewPCG(f.seed, hash.Sum64()))
	return fault{
		fails: random.Float64() < f.odds.Fail,
		loses: random.Float64() < f.odds.Lose,
		pause: time.Duration(random.Float64() * float64(f.odds.Delay) / 2),
		after: random.IntN(4),
	}
}

// wait simulates the latency of one direction of a call.
func (f fault) wait(ctx context.Context) error {
	if f.pause == 0 {
		return ctx.Err()
	}
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(f.pause):
		return nil
	}
}

// change applies the fault to a create or delete.
func (f fault) change(ctx context.Context, do func() error) error {
	if err := f.wait(ctx); err != nil {
		return err
	}
	if f.fails {
		return ErrFault
	}
	err := do()
	if lost := f.wait(ctx); lost != nil {
		return lost
	}
	if f.loses {
		return ErrFault
	}
	return err
}

// Create implements Store, with faults.
func (f *Faults) Create(ctx context.Context, name string, content io.Reader) error {
	return f.draw("create", name).change(ctx, func() error { return f.Store.Create(ctx, name, content) })
}

// Delete implements Store, with faults.
func (f *Faults) Delete(ctx context.Context, name string) error {
	return f.draw("delete", name).change(ctx, func() error { return f.Store.Delete(ctx, name) })
}

// Read implements Store, with faults.
func (f *Faults) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	fault := f.draw("read", name)
	if err := fault.wait(ctx); err != nil {
		return nil, err
	}
	if fault.fails && fault.after == 0 {
		return nil, ErrFault
	}
	r, err := f.Store.Read(ctx, name, offset, length)
	if err != nil || !fault.fails {
		return r, err
	}
	return struct {
		io.Reader
		io.Closer
	}{io.MultiReader(io.LimitReader(r, int64(fault.after)), failing{ErrFault}), r}, nil
}

// List implements Store, with faults.
func (f *Faults) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		fault := f.draw("list", prefix)
		if err := fault.wait(ctx); err != nil {
			yield(store.Object{}, err)
			return
		}
		n := 0
		for o, err := range f.Store.List(ctx, prefix, after) {
			if fault.fails && n == fault.after {
				break
			}
			n++
			if !yield(o, err) {
				return
			}
		}
		if fault.fails {
			yield(store.Object{}, ErrFault)
		}
	}
}
