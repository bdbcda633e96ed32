package derive

import (
	"context"
	"fmt"
	"regexp"
	"slices"
)

// Force replaces the cost model in tests, so that every valid way to divide a query gets run. A test plans and
// runs one query repeatedly until Next returns false. In each plan, every SELECT uses the cheapest way that has
// not run yet. The zero value is ready for use, by one planner at a time.
type Force struct {
	// ran records whether each known way has run. The key consists of the SELECT's text and the way's choice.
	ran    map[string]bool
	latest []string // the ways that the latest plan uses for the first time
}

// tableNumbers matches the numbered part of a generated table name. The number depends on how other SELECTs were
// divided, so it is left out of the keys of Force.ran.
var tableNumbers = regexp.MustCompile(`__t[0-9_]+`)

// begin prepares f for a new plan by clearing f.latest. It does nothing if f is nil.
func (f *Force) begin() {
	if f != nil {
		f.latest = nil
	}
}

// skip drops the leading ways that have already run, and returns the rest. If all ways have run, it returns the
// whole list.
func (f *Force) skip(ctx context.Context, q Querier, query node, ways []way) []way {
	text, _ := printOne(ctx, q, query) // can't fail: boundPlan has already printed the query
	text = tableNumbers.ReplaceAllString(text, "")
	if f.ran == nil {
		f.ran = map[string]bool{}
	}
	names := make([]string, len(ways))
	for i, w := range ways {
		names[i] = fmt.Sprint(text, w.top, w.choice)
		if !f.ran[names[i]] {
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

// tries reports whether a feature, such as NOT IN, should be planned as if the data were large. It returns true
// until such a plan has run, and false afterwards, so that the usual plan is tested too.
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
	f.ran[feature] = false
	f.latest = append(f.latest, large)
	return true
}

// Next records that the latest plan has run. It reports whether planning the query again may use a way that has
// not run yet.
func (f *Force) Next() bool {
	for _, name := range f.latest {
		f.ran[name] = true
	}
	_, left := f.Ways()
	return len(f.latest) > 0 && left > 0
}

// Ways returns how many ways have run, and how many have not. A way can be left over after the last plan, but only
// if it belongs to a merge query that the cheapest ways never produce.
func (f *Force) Ways() (ran, left int) {
	for _, done := range f.ran {
		if done {
			ran++
		}
	}
	return ran, len(f.ran) - ran
}
