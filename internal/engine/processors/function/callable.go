package function

import (
	"context"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/callspec"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file offers Go functions to calls. Unlike a job, a call attributes each value to its item, and retries nothing.

// bundleRunner reports one outcome for each item of a bundle.
type bundleRunner func(ctx context.Context, bundle processor.CallBundle)

// Callables returns all functions, by name. Each runs up to the given number of bundles at once, and creates any temporary
// folders in tempDir.
func (r *Registry) Callables(concurrency int, tempDir string) map[string]processor.Callable {
	callables := map[string]processor.Callable{}
	for name, f := range r.functionsByName {
		c := &callable{traits: processor.CallTraits{Concurrency: concurrency, TakesBatches: f.info.TakesWholeBatch}}
		if f.newBundleRunner != nil {
			c.traits.MaxItems = callspec.MaxItems
			c.run = f.newBundleRunner(tempDir)
		}
		callables[name] = c
	}
	return callables
}

// callable is a Go function that serves calls.
type callable struct {
	traits processor.CallTraits
	run    bundleRunner
}

// CallTraits describes the bundles that the function accepts.
func (c *callable) CallTraits() processor.CallTraits { return c.traits }

// RunBundle calls the function for a bundle's items, and reports an outcome for each.
func (c *callable) RunBundle(ctx context.Context, bundle processor.CallBundle) { c.run(ctx, bundle) }

// mapCallable calls a Map function for each item.
type mapCallable[R, O any] struct {
	*itemCodec[R, O]
	userFunc func(ctx context.Context, record R, emit func(O)) error
}

func (c mapCallable[R, O]) runBundle(ctx context.Context, bundle processor.CallBundle) {
	for _, item := range bundle.GetItems() {
		outcome := &workpb.ItemOutcome{Id: item.GetId()}
		if !bundle.IsCancelled(item.GetId()) {
			outcome.Outcome = c.runItem(ctx, item)
		}
		bundle.Report(outcome)
	}
}

// minValueBytes is the least that a value adds to the size of an outcome, beyond its own bytes.
const minValueBytes = 2

func (c mapCallable[R, O]) runItem(ctx context.Context, item *workpb.CallItem) *pb.CallOutcome {
	record, err := c.decodeItem(item.GetData(), item.GetEncoding())
	if err != nil {
		return newFailedOutcome(err)
	}

	var emitted struct {
		sync.Mutex
		values [][]byte
		bytes  int
		err    error
	}
	emit := func(value O) {
		emitted.Lock()
		defer emitted.Unlock()
		// Beyond the limit, the worker fails the item anyway, so further values would only use memory.
		if emitted.err != nil || emitted.bytes > callspec.MaxBytes {
			return
		}
		var data []byte
		data, emitted.err = c.encodeValue(value)
		emitted.values = append(emitted.values, data)
		emitted.bytes += len(data) + minValueBytes
	}
	if err := c.callUserCode(func() error { return c.userFunc(ctx, record, emit) }); err != nil {
		return newFailedOutcome(err)
	}

	emitted.Lock()
	defer emitted.Unlock()
	if emitted.err != nil {
		return newFailedOutcome(emitted.err)
	}
	return &pb.CallOutcome{Values: emitted.values, Encoding: c.valueEncoding}
}
