package derive

import (
	"context"
	"encoding/json"
	"sync"

	"google.golang.org/protobuf/proto"

	workpb "github.com/millrace/millrace/internal/workv1"
)

// maxRemembered is how many bytes a Memo holds. Beyond that it forgets everything.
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
	// Don't cache a query that may read other tables: only q knows their columns.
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
	if d, err = Derive(ctx, q, query, table); err != nil || ctx.Err() != nil { // a cancelled derivation may be incomplete
		return d, err
	}
	size := 2*len(key) + len(d.Partial) + len(d.Combine) + len(d.Merge) + len(d.Whole)
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.bytes += size; m.known == nil || m.bytes > maxRemembered {
		m.known, m.bytes = map[string]*Derivation{}, size
	}
	m.known[string(key)] = d
	return d, nil
}

// maxRecent is the capacity of a `recent` cache. When it is exceeded, the cache is emptied.
const maxRecent = 32

// recent caches the latest results of a pure function. The steps that spread a query keep asking about the same
// few trees, which are slow to print and to bind. The zero value is ready for use.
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
