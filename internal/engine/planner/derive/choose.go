package derive

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/bound"
)

// top is the part of a SELECT that is left for a merge.
type top int

const (
	noMerge     top = iota // the batches' answers are the answer
	mergeRows              // DISTINCT, ORDER BY and LIMIT
	mergeGroups            // these, and the aggregates
)

// way is a valid way to divide a SELECT.
type way struct {
	plan   *bound.Plan
	top    top
	choice bound.Choice
	needed []int // see bound.Plan.Needed
	splits []int // see bound.Plan.Splittable
	cost   float64
}

// The cost of a way is the time of one slot. Its unit is the time to read a byte. The ratios are
// rounded from TPC-H over Parquet.
const (
	// workCost is the cost of joining a byte, and spillCost that of a hash table that doesn't fit in memory.
	workCost, spillCost = 2, 20
	// exchangeCost is the cost of sorting, writing and reading a byte in an exchange.
	exchangeCost = 8
	// worthwhile is the share of one batch's cost below which several batches are better.
	worthwhile = 0.9
)

// ways returns the ways to divide a SELECT that are better than one batch, the cheapest first. For
// one table that is every way, since windows and groups cost far more than a join. The error says why
// there are no more.
func (s *spreader) ways(ctx context.Context, query node) (ways []way, cannot error) {
	plan, err := s.boundPlan(ctx, query)
	if err != nil {
		return nil, err
	}
	var tables []*Relation
	var bytes []int64
	uses := plan.Uses()
	for i, t := range tablesBelow(query) {
		r := s.relations[tableName(t)]
		tables, bytes = append(tables, r), append(bytes, r.sizeOf(uses.Read(i)))
	}
	cannot = unsplittable("each batch would repeat most of the work")
	alone, force := s.cost(tables, bytes, bound.Choice{}), s.fleet.Force
	outer := plan.Select()
	for t, part := range [...]*bound.Plan{noMerge: plan, mergeRows: outer.Rows, mergeGroups: outer.Records} { // what the batches run
		if part == nil {
			continue
		}
		if err := part.CheckSplit(slices.Index(bytes, slices.Max(bytes))); err != nil && !errors.Is(err, bound.ErrUnread) {
			cannot = unsplittable(err.Error())
		}
		for _, c := range part.Choices(bytes) {
			if cost := s.cost(tables, bytes, c); cost < worthwhile*alone || len(tables) == 1 || force != nil {
				ways = append(ways, way{plan, top(t), c, part.Needed(c), part.Splittable(c), cost})
			}
		}
	}
	slices.SortStableFunc(ways, func(a, b way) int { return cmp.Compare(a.cost, b.cost) })
	if force != nil {
		ways = force.skip(ctx, s.q, query, ways)
	}
	return ways, cannot
}

// sizeOf estimates the bytes in some of a table's columns.
func (r *Relation) sizeOf(columns []int) int64 {
	return int64(float64(r.Bytes)*float64(max(len(columns), 1))/float64(len(r.Columns))) + 1
}

// cost returns the cost of a choice. Bytes are the sizes of the columns that the query uses.
func (s *spreader) cost(tables []*Relation, bytes []int64, c bound.Choice) (cost float64) {
	slots, largest := float64(max(s.fleet.Slots, 2)), slices.Index(bytes, slices.Max(bytes))
	for i, r := range tables {
		used := float64(bytes[i])
		read := max(float64(r.Bytes), used)
		if r.Columnar {
			read = used
		}
		work, exchanged := workCost*used, (read+exchangeCost*used)/slots
		key, divided := c.Tables[i]
		if !divided && i != largest && bytes[i] > s.fleet.MemoryBytes { // a join builds on its smaller side
			work = spillCost * used
		}
		switch {
		case divided && (len(key) == 0 || r.partial):
			cost += (read + work) / slots
		case divided:
			cost += exchanged + work/slots
		case r.Whole || len(c.Tables) == 0:
			cost += read + work
		default:
			cost += exchanged + work
		}
	}
	return cost
}
