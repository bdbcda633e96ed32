package derive

import (
	"context"
	"fmt"
	"regexp"
	"sync"
)

// Force replaces the cost model in tests, which run one query again and again until Next returns false. In
// each plan, every SELECT takes its cheapest valid way that has not run yet. The zero value is ready for use.
type Force struct {
	mu     sync.Mutex
	ran    map[string]bool // by the SELECT's text and the way
	latest []string        // the new ways in the latest plan
}

// tableNumbers matches the part of a new table's name that depends on the ways of other SELECTs.
var tableNumbers = regexp.MustCompile(`__t[0-9_]+`)

// begin starts a plan, which replaces the latest one. Nil does nothing.
func (f *Force) begin() {
	if f != nil {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.latest = nil
	}
}

// skip drops the ways before the first new one. It drops none if all have run.
func (f *Force) skip(ctx context.Context, q Querier, query node, ways []way) []way {
	text, _ := printOne(ctx, q, query) // bind has printed the query before
	text = tableNumbers.ReplaceAllString(text, "")
	f.mu.Lock()
	defer f.mu.Unlock()
	for i, w := range ways {
		if name := fmt.Sprint(text, w.top, w.choice); !f.ran[name] {
			f.latest = append(f.latest, name)
			return ways[i:]
		}
	}
	return ways
}

// Next notes that the latest plan has run, and reports whether that plan had a new way.
func (f *Force) Next() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.ran == nil {
		f.ran = map[string]bool{}
	}
	before := len(f.ran)
	for _, name := range f.latest {
		f.ran[name] = true
	}
	return len(f.ran) > before
}

// Ways returns the number of ways that have run.
func (f *Force) Ways() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return len(f.ran)
}
