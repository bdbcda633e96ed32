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

// Memo remembers derivations, because deriving a query costs a small job more than running it. It
// is safe for use by several goroutines. Nil remembers nothing.
type Memo struct {
	mu    sync.Mutex
	known map[string]*Derivation
	bytes int
}

// Derive is [Derive] with a shared result, which the caller must not change.
func (m *Memo) Derive(ctx context.Context, q Querier, query string, table Table) (*Derivation, error) {
	if m == nil || len(table.Others) > 0 { // only q knows their columns
		return Derive(ctx, q, query, table)
	}
	key, err := json.Marshal([]any{query, table})
	m.mu.Lock()
	d := m.known[string(key)]
	m.mu.Unlock()
	if d != nil || err != nil {
		return d, err
	}
	table.Columns = proto.CloneOf(&workpb.Plan{Columns: table.Columns}).GetColumns() // the caller may change its own
	if d, err = Derive(ctx, q, query, table); err != nil || ctx.Err() != nil {       // a cancelled derivation may be incomplete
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

// maxRecent is how many values a recent holds. Beyond that it forgets them all.
const maxRecent = 32

// recent remembers the latest results of a pure function. The steps that spread a query each ask about the
// same few trees, which are slow to print and to bind. Its zero value is ready.
type recent[V any] map[string]V

// get returns the value of a key, and computes it if necessary. It remembers no result that has an error.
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
