package sqlsplit

import (
	"context"
	"encoding/json"
	"sync"

	"google.golang.org/protobuf/proto"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// maxCacheBytes is the capacity of a Memo, in bytes. When it is exceeded, the Memo is emptied.
const maxCacheBytes = 16 << 20

// Cache caches derivations, because for a small job, deriving a query takes longer than running it. It is safe for
// concurrent use. A nil Memo caches nothing.
type Cache struct {
	mu             sync.Mutex
	plansByRequest map[string]*SplitPlan
	usedBytes      int
}

// Split is like [Derive], but the result is shared, so the caller must not modify it.
func (c *Cache) Split(ctx context.Context, q Querier, query string, table Input) (*SplitPlan, error) {
	// Don't cache a query that may read other tables. Their columns are known only to q, so they can't be part of
	// the cache key.
	if c == nil || len(table.OtherTables) > 0 {
		return Split(ctx, q, query, table)
	}
	key, err := json.Marshal([]any{query, table})
	c.mu.Lock()
	d := c.plansByRequest[string(key)]
	c.mu.Unlock()
	if d != nil || err != nil {
		return d, err
	}
	// Copy the columns, because the caller may modify them later.
	table.Columns = proto.CloneOf(&workpb.Plan{Columns: table.Columns}).GetColumns()
	// Don't cache the result after an error or a cancellation, because it may be incomplete.
	if d, err = Split(ctx, q, query, table); err != nil || ctx.Err() != nil {
		return d, err
	}
	size := 2*len(key) + len(d.PartialQuery) + len(d.CombineQuery) + len(d.MergeQuery) + len(d.WholeQuery)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.usedBytes += size
	if c.plansByRequest == nil || c.usedBytes > maxCacheBytes {
		c.plansByRequest = map[string]*SplitPlan{}
		c.usedBytes = size
	}
	c.plansByRequest[string(key)] = d
	return d, nil
}

// maxMemoEntries is the capacity of a `recent` cache. When it is exceeded, the cache is emptied.
const maxMemoEntries = 32

// memoCache caches the latest results of a pure function. Spread uses it because it prints and binds the same few
// trees again and again, which is slow. The zero value is ready for use.
type memoCache[V any] map[string]V

// getOrCompute returns the value for a key, computing it if necessary. Errors are not cached.
func (c *memoCache[V]) getOrCompute(key string, compute func() (V, error)) (V, error) {
	if value, known := (*c)[key]; known {
		return value, nil
	}
	value, err := compute()
	if err == nil {
		if *c == nil || len(*c) == maxMemoEntries {
			*c = memoCache[V]{}
		}
		(*c)[key] = value
	}
	return value, err
}
