package derive

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/bound"
)

// top says which clauses of a SELECT are applied by the merge instead of the batches.
type top int

const (
	noMerge     top = iota // there is no merge: the batches' outputs are the answer
	mergeRows              // the merge applies DISTINCT, ORDER BY and LIMIT
	mergeGroups            // the merge also finishes the aggregates
)

// way is a valid way to divide a SELECT.
type way struct {
	plan   *bound.Plan
	top    top
	choice bound.Choice
	needed []int // see bound.Plan.Needed
	splits []int // see bound.Plan.Splittable
	cost   float64
	// oversized is the largest undivided table if the undivided tables don't fit in a slot's memory, and nil
	// otherwise. heavy means that oversized is set, or that a plan with several exchanges would cost less.
	oversized *Relation
	heavy     bool
}

// These constants are used to estimate how long one slot works on a query. The unit is the time needed to read one
// byte. The values are rounded measurements from TPC-H runs over Parquet.
const (
	// workCost is the cost of joining one byte. spillCost is the cost per byte of a hash table that doesn't fit in
	// memory.
	workCost, spillCost = 2, 20
	// exchangeCost is the cost of sorting, writing and reading a byte in an exchange.
	exchangeCost = 8
	// worthwhile is a cost ratio: a query is divided if that costs less than this fraction of running it as one
	// batch.
	worthwhile = 0.9
)

// ways returns the ways to divide a SELECT, in the order in which they should be tried.
func (s *spreader) ways(ctx context.Context, query node) (ways []way, cannot error) {
	ways, cannot = s.sortedWays(ctx, query)
	if s.fleet.Force != nil {
		ways = s.fleet.Force.skip(ctx, s.q, query, ways)
	}
	return ways, cannot
}

// sortedWays returns the ways to divide a SELECT that are better than running it as one batch, cheapest first. If
// the SELECT has only one table, it returns every valid way, because windows and groups cost far more than a join.
// The error explains why no other way is possible, for use if none of the returned ways works.
func (s *spreader) sortedWays(ctx context.Context, query node) (ways []way, cannot error) {
	plan, err := s.boundPlan(ctx, query)
	if err != nil {
		return nil, err
	}
	tables, bytes := s.sizes(query, plan)
	cannot = unsplittable("each batch would repeat most of the work")
	alone := s.cost(nil, tables, bytes, bound.Choice{})
	inSteps := s.costInSteps(tables, bytes)
	// spills means that the hash tables wouldn't fit in memory if the query ran as one batch.
	spills := total(bytes)-slices.Max(bytes) > s.fleet.room()
	outer := plan.Select()
	// For each kind of merge, part is the subplan below the merge, which the batches run.
	for t, part := range [...]*bound.Plan{noMerge: plan, mergeRows: outer.Rows, mergeGroups: outer.Records} {
		if part == nil {
			continue
		}
		if err := part.CheckSplit(slices.Index(bytes, slices.Max(bytes))); err != nil && !errors.Is(err, bound.ErrUnread) {
			cannot = unsplittable(err.Error())
		}
		for _, c := range part.Choices(bytes) {
			w := way{plan: plan, top: top(t), choice: c, cost: s.cost(part, tables, bytes, c), oversized: s.oversized(tables, bytes, c)}
			if better := w.cost < worthwhile*alone || spills && w.oversized == nil; better || len(tables) == 1 || s.fleet.Force != nil {
				w.needed, w.splits = part.Needed(c), part.Splittable(c)
				w.heavy = w.oversized != nil || w.cost > inSteps
				ways = append(ways, w)
			}
		}
	}
	slices.SortStableFunc(ways, func(a, b way) int { return cmp.Or(cmp.Compare(a.rank(), b.rank()), cmp.Compare(a.cost, b.cost)) })
	return ways, cannot
}

// rank is the primary sort key for ways: a way that leaves an oversized table undivided comes last, whatever its
// cost.
func (w way) rank() int {
	if w.oversized != nil {
		return 1
	}
	return 0
}

// isLight reports whether the best way to divide a query is light: its undivided tables fit in memory, and several
// exchanges wouldn't be cheaper.
func (s *spreader) isLight(ctx context.Context, query node) bool {
	ways, _ := s.sortedWays(ctx, query)
	return len(ways) > 0 && !ways[0].heavy
}

// sizes returns the tables of a query and, for each table, the size of the columns that the query uses.
func (s *spreader) sizes(query node, plan *bound.Plan) (tables []*Relation, bytes []int64) {
	uses := plan.Uses()
	for i, t := range tablesBelow(query) {
		r := s.relations[tableName(t)]
		tables = append(tables, r)
		bytes = append(bytes, r.sizeOf(uses.Read(i)))
	}
	return tables, bytes
}

func total(bytes []int64) (sum int64) {
	for _, b := range bytes {
		sum += b
	}
	return sum
}

func (f Fleet) slots() float64 { return float64(max(f.Slots, 2)) }

// room returns how many bytes of undivided tables fit in a batch's memory.
func (f Fleet) room() int64 { return max(f.MemoryBytes, f.Large) }

// oversized returns nil if the tables that a choice leaves undivided fit in a slot's memory together. Otherwise it
// returns the largest of these tables.
func (s *spreader) oversized(tables []*Relation, bytes []int64, c bound.Choice) *Relation {
	whole := slices.Clone(bytes)
	for i := range c.Tables {
		whole[i] = 0
	}
	if total(whole) <= s.fleet.room() {
		return nil
	}
	return tables[slices.Index(whole, slices.Max(whole))]
}

// broadcastLimit returns the table size up to which a broadcast is cheaper than exchanging the query's tables once
// more.
func (s *spreader) broadcastLimit(bytes []int64) int64 {
	even := float64(total(bytes)) * (exchangeCost + workCost) / (1 + workCost) / s.fleet.slots()
	return min(max(int64(even), s.fleet.Large), s.fleet.room())
}

// costInSteps estimates the cost of running a query in several stages with different hash keys. It assumes that
// all rows are exchanged twice, and that one small table is broadcast.
func (s *spreader) costInSteps(tables []*Relation, bytes []int64) (cost float64) {
	for i, r := range tables {
		cost += r.readCost(bytes[i]) + 2*(exchangeCost+workCost)*float64(bytes[i])
	}
	return cost/s.fleet.slots() + (1+workCost)*float64(s.fleet.Large)
}

// needsSteps reports whether running a query in several stages with exchanges may be better than running it as one
// batch.
func (s *spreader) needsSteps(tables []*Relation, bytes []int64) bool {
	return len(tables) == 1 || total(bytes) > s.fleet.room() || s.cost(nil, tables, bytes, bound.Choice{}) > s.costInSteps(tables, bytes)
}

// readCost returns the cost of reading a table, given the size of the columns that are used.
func (r *Relation) readCost(used int64) float64 {
	if r.Columnar {
		return float64(used)
	}
	return float64(max(r.Bytes, used))
}

// sizeOf estimates the bytes in some of a table's columns.
func (r *Relation) sizeOf(columns []int) int64 {
	return int64(float64(r.Bytes)*float64(max(len(columns), 1))/float64(len(r.Columns))) + 1
}

// cost returns the cost of a choice. For each table, bytes has the size of the columns that the query uses. The plan
// may be nil if the choice divides no table.
func (s *spreader) cost(plan *bound.Plan, tables []*Relation, bytes []int64, c bound.Choice) (cost float64) {
	slots := s.fleet.slots()
	largest := slices.Index(bytes, slices.Max(bytes))
	for i, r := range tables {
		used := float64(bytes[i])
		read := r.readCost(bytes[i])
		work := workCost * used
		exchanged := (read + exchangeCost*used) / slots
		key, divided := c.Tables[i]
		// A single batch builds its hash tables from the smaller tables, and streams the largest.
		streamed := divided || i == largest && len(c.Tables) == 0
		if !streamed && bytes[i] > s.fleet.MemoryBytes {
			work = spillCost * used
		}
		switch {
		case divided && (len(key) == 0 || r.partial):
			cost += (read + work) / slots
		case divided:
			cost += exchanged + work/slots
		case r.Whole && bytes[i] <= s.fleet.MemoryBytes:
			cost += s.broadcastCost(plan, tables, bytes, c, i)
		case r.Whole || len(c.Tables) == 0:
			cost += read + work
		default:
			cost += exchanged + work
		}
	}
	return cost
}
