package derive

import (
	"context"
	"encoding/json"
	"sync"

	"google.golang.org/protobuf/proto"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// maxRemembered is the capacity of a Memo, in bytes. When it is exceeded, the Memo is emptied.
const maxRemembered = 16 << 20

// Memo caches derivations, because for a small job, deriving a query takes longer than running it. It is safe for
// concurrent use. A nil Memo caches nothing.
type Memo struct {
	mu    sync.Mutex
	known map[string]*Derivation
	bytes int
}

// Derive is like [Derive], but the result is shared, so the caller must not modify it.
func (m *Memo) Derive(ctx context.Context, q Querier, query string, table Table) (*Derivation, error) {
	// Don't cache a query that may read other tables. Their columns are known only to q, so they can't be part of
	// the cache key.
	if m == nil || len(table.Others) > 0 {
		return Derive(ctx, q, query, table)
	}
	key, err := json.Marshal([]any{query, table})
	m.mu.Lock()
	d := m.known[string(key)]
	m.mu.Unlock()
	if d != nil || err != nil {
		return d, err
	}
	// Copy the columns, because the caller may modify them later.
	table.Columns = proto.CloneOf(&workpb.Plan{Columns: table.Columns}).GetColumns()
	// Don't cache the result after an error or a cancellation, because it may be incomplete.
	if d, err = Derive(ctx, q, query, table); err != nil || ctx.Err() != nil {
		return d, err
	}
	size := 2*len(key) + len(d.Partial) + len(d.Combine) + len(d.Merge) + len(d.Whole)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.bytes += size
	if m.known == nil || m.bytes > maxRemembered {
		m.known = map[string]*Derivation{}
		m.bytes = size
	}
	m.known[string(key)] = d
	return d, nil
}

// maxRecent is the capacity of a `recent` cache. When it is exceeded, the cache is emptied.
const maxRecent = 32

// recent caches the latest results of a pure function. Spread uses it because it prints and binds the same few
// trees again and again, which is slow. The zero value is ready for use.
type recent[V any] map[string]V

// get returns the value for a key, computing it if necessary. Errors are not cached.
func (r *recent[V]) get(key string, compute func() (V, error)) (V, error) {
	if value, known := (*r)[key]; known {
		return value, nil
	}
	value, err := compute()
	if err == nil {
		if *r == nil || len(*r) == maxRecent {
			*r = recent[V]{}
		}
		(*r)[key] = value
	}
	return value, err
}
