package sqlsplit

import (
	"context"
	"encoding/json"
	"sync"

	"google.golang.org/protobuf/proto"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// maxCacheBytes is the capacity of a Cache, in bytes. When it is exceeded, the Cache is emptied.
const maxCacheBytes = 16 << 20

// Cache remembers the results of Split, because for a small job, splitting a query takes longer than running it. It is
// safe for concurrent use. A nil Cache caches nothing.
type Cache struct {
	mu             sync.Mutex
	plansByRequest map[string]*SplitPlan
	usedBytes      int
}

// Split is like the function [Split], but the result is shared, so the caller must not modify it.
func (c *Cache) Split(ctx context.Context, q Querier, query string, table Input) (*SplitPlan, error) {
	// Don't cache a query that may read other tables. Their columns are known only to q, so they can't be part of
	// the cache key.
	if c == nil || len(table.OtherTables) > 0 {
		return Split(ctx, q, query, table)
	}

	key, err := json.Marshal([]any{query, table})
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	cached := c.plansByRequest[string(key)]
	c.mu.Unlock()
	if cached != nil {
		return cached, nil
	}

	// Copy the columns, because the caller may modify them later.
	table.Columns = proto.CloneOf(&workpb.Plan{Columns: table.Columns}).GetColumns()
	// Don't cache the result after an error or a cancellation, because it may be incomplete.
	plan, err := Split(ctx, q, query, table)
	if err != nil || ctx.Err() != nil {
		return plan, err
	}

	// The size is an estimate. The key counts twice, because the plan also holds the columns that are in the key.
	size := 2*len(key) + len(plan.PartialQuery) + len(plan.CombineQuery) + len(plan.MergeQuery) + len(plan.WholeQuery)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.usedBytes += size
	if c.plansByRequest == nil || c.usedBytes > maxCacheBytes {
		c.plansByRequest = map[string]*SplitPlan{}
		c.usedBytes = size
	}
	c.plansByRequest[string(key)] = plan
	return plan, nil
}

// maxMemoEntries is the capacity of a memoCache. When it is exceeded, the cache is emptied.
const maxMemoEntries = 32

// memoCache caches the latest results of a pure function. Distribute uses it because it prints and binds the same few
// trees again and again, which is slow. The zero value is ready for use.
type memoCache[V any] map[string]V

// getOrCompute returns the value for a key, computing it if necessary. Errors are not cached.
func (c *memoCache[V]) getOrCompute(key string, compute func() (V, error)) (V, error) {
	if value, known := (*c)[key]; known {
		return value, nil
	}

	value, err := compute()
	if err != nil {
		return value, err
	}
	if *c == nil || len(*c) == maxMemoEntries {
		*c = memoCache[V]{}
	}
	(*c)[key] = value
	return value, nil
}
