package derive

import "sync/atomic"

// Forced makes all queries of this process take the way that it names. Only tests set it.
var Forced atomic.Pointer[Force]

// Force names one valid way of one SELECT in a query. The other SELECTs take their cheapest way, as all
// do with the zero value.
type Force struct {
	turn, way int
	counts    []int // of the ways of each SELECT in the latest plan
}

// pick returns the index of the way that the next SELECT takes.
func (f *Force) pick(ways int) int {
	if f.counts = append(f.counts, ways); len(f.counts) == f.turn+1 {
		return min(f.way, ways-1)
	}
	return 0
}

// Next returns the way after f, whose query must have been planned; nil after the last one.
func (f *Force) Next() *Force {
	for turn, way := f.turn, f.way+1; turn < len(f.counts); turn, way = turn+1, 1 {
		if way < f.counts[turn] {
			return &Force{turn: turn, way: way}
		}
	}
	return nil
}
