package derive

import (
	"context"
	"fmt"
	"regexp"
	"slices"
)

// Force replaces the cost model in tests, which run one query again and again until Next returns false. In
// each plan, every SELECT takes its cheapest valid way that has not run yet. The zero value is ready for
// use, by one planner at a time.
type Force struct {
	ran    map[string]bool // for each way that was seen, by its SELECT's text and its choice
	latest []string        // the new ways in the latest plan
}

// tableNumbers matches the part of a new table's name that depends on the ways of other SELECTs.
var tableNumbers = regexp.MustCompile(`__t[0-9_]+`)

// begin starts a plan, which replaces the latest one. Nil does nothing.
func (f *Force) begin() {
	if f != nil {
		f.latest = nil
	}
}

// skip drops the ways before the first new one. It drops none if all have run.
func (f *Force) skip(ctx context.Context, q Querier, query node, ways []way) []way {
	text, _ := printOne(ctx, q, query) // boundPlan has printed the query before
	text = tableNumbers.ReplaceAllString(text, "")
	if f.ran == nil {
		f.ran = map[string]bool{}
	}
	names := make([]string, len(ways))
	for i, w := range ways {
		if names[i] = fmt.Sprint(text, w.top, w.choice); !f.ran[names[i]] {
			f.ran[names[i]] = false
		}
	}
	first := slices.IndexFunc(names, func(name string) bool { return !f.ran[name] })
	if first < 0 {
		return ways
	}
	f.latest = append(f.latest, names[first])
	return ways[first:]
}

// tries reports whether a feature takes its way for large data. That way runs once, and then the usual one.
func (f *Force) tries(feature string) bool {
	if f.ran[feature] {
		return false
	}
	if f.ran == nil {
		f.ran = map[string]bool{}
	}
	large := "large " + feature
	if f.ran[large] {
		f.latest = append(f.latest, feature)
		return false
	}
	f.ran[feature], f.latest = false, append(f.latest, large)
	return true
}

// Next notes that the latest plan has run, and reports whether another plan may have a new way.
func (f *Force) Next() bool {
	for _, name := range f.latest {
		f.ran[name] = true
	}
	_, left := f.Ways()
	return len(f.latest) > 0 && left > 0
}

// Ways counts the ways that have run, and the ways that are left. In the end, a way is left only if its
// SELECT is a merge that the cheapest ways don't have.
func (f *Force) Ways() (ran, left int) {
	for _, done := range f.ran {
		if done {
			ran++
		}
	}
	return ran, len(f.ran) - ran
}
