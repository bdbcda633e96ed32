package processor

import (
	"context"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Callable is a deployed function that serves calls. The worker passes it bundles as the leader sends them, outside
// any job or slot.
type Callable interface {
	// CallTraits returns the same on every call.
	CallTraits() CallTraits
	// RunBundle calls the function for the bundle's items, and reports exactly one outcome for each before it returns.
	// Up to CallTraits.Concurrency goroutines call it at once. The context ends only when the worker stops.
	RunBundle(ctx context.Context, bundle CallBundle)
}

// CallTraits describes the bundles that a Callable accepts.
type CallTraits struct {
	// Concurrency is the number of bundles that may run at once.
	Concurrency int
	// MaxItems is the most items in a bundle, or 0 if the function can't be called.
	MaxItems int
	// TakesBatches is true if the function receives all items of a bundle at once.
	TakesBatches bool
}

// CallBundle is a micro-batch of items from one user's calls.
type CallBundle struct {
	*workpb.CallBundle
	// IsCancelled reports whether an item's caller has gone. Such an item is not started, and is reported with only
	// its ID.
	IsCancelled func(id uint64) bool
	// Report passes outcomes on to their callers, and takes ownership of them. It doesn't block.
	Report func(outcomes ...*workpb.ItemOutcome)
}

// RunHalving finds the items that make a function over batches fail. It calls try with all items, and if that fails, with
// each half in turn, and so on. If try fails for a single item, RunHalving passes the item and the error to fail.
func RunHalving[T any](items []T, try func([]T) error, fail func(T, error)) {
	if len(items) == 0 {
		return
	}

	switch err := try(items); {
	case err == nil:
	case len(items) == 1:
		fail(items[0], err)
	default:
		RunHalving(items[:len(items)/2], try, fail)
		RunHalving(items[len(items)/2:], try, fail)
	}
}
