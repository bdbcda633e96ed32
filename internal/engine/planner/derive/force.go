package derive

import (
	"context"
	"fmt"
	"regexp"
	"slices"
)

// Force replaces the cost model in tests. A test runs one query repeatedly until Next returns false. In each plan,
// every SELECT takes its cheapest valid way that has not run yet. The zero value is ready for use, by one planner
// at a time.
type Force struct {
	// ran records whether each known way has run. The key consists of the SELECT's text and the way's choice.
	ran    map[string]bool
	latest []string // the new ways in the latest plan
}

// tableNumbers matches the part of a new table's name that depends on the ways of other SELECTs.
var tableNumbers = regexp.MustCompile(`__t[0-9_]+`)

// begin starts a new plan, and forgets the latest one. It does nothing if f is nil.
func (f *Force) begin() {
	if f != nil {
		f.latest = nil
	}
}

// skip returns the ways starting from the first one that has not run yet. If all have run, it returns all of them.
func (f *Force) skip(ctx context.Context, q Querier, query node, ways []way) []way {
	text, _ := printOne(ctx, q, query) // can't fail: boundPlan has already printed the query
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

// tries reports whether a feature should use its plan for large data. That plan runs once, and the usual plan runs
// afterwards.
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

// Ways returns how many ways have run, and how many are left. After the last plan, a way is left only if it
// belongs to a merge that doesn't occur when the cheapest ways are taken.
func (f *Force) Ways() (ran, left int) {
	for _, done := range f.ran {
		if done {
			ran++
		}
	}
	return ran, len(f.ran) - ran
}
