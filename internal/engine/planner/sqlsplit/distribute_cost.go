package sqlsplit

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
)

// This file has the cost model that chooses how a SELECT is divided among batches. A strategy says which tables are
// divided and by which key, and which clauses are left to a merge. Tables that it leaves undivided are broadcast: every
// batch reads all of them. A cost is the estimated time that one slot works, so work on a divided table is shared among
// the slots, whereas each slot pays in full for a broadcast. All strategies are valid, and so a wrong estimate can make
// a query slow, but can't change its result.

// mergeKind says which clauses of a SELECT are applied by the merge instead of the batches.
type mergeKind int

const (
	noMerge     mergeKind = iota // there is no merge: the batches' outputs are the result
	mergeRows                    // the merge applies DISTINCT, ORDER BY and LIMIT
	mergeGroups                  // the merge also finishes the aggregates
)

// divisionStrategy is a valid strategy to divide a SELECT.
type divisionStrategy struct {
	plan                 *logicalplan.Plan
	merge                mergeKind
	tableKeys            logicalplan.Partitioning
	keyBoundingTables    []int // see logicalplan.Plan.TablesRequiredForOutput
	skewSplittableTables []int // see logicalplan.Plan.SkewSplittableTables
	cost                 float64
	// oversizedBroadcast is the largest undivided table if the undivided tables don't fit in a slot's memory, and nil
	// otherwise. isExpensive means that oversizedBroadcast is set, or that a plan with several exchanges would cost
	// less.
	oversizedBroadcast *Relation
	isExpensive        bool
}

// These constants are used to estimate how long one slot works on a query. The unit is the time needed to read one
// byte. The values are rounded measurements from TPC-H runs over Parquet.
const (
	// joinCostPerByte is the cost of joining one byte. spillCostPerByte is the cost per byte of a hash table that
	// doesn't fit in memory.
	joinCostPerByte, spillCostPerByte = 2, 20
	// exchangeCostPerByte is the cost of sorting, writing and reading a byte in an exchange.
	exchangeCostPerByte = 8
	// maxDividedCostRatio is a cost ratio: a query is divided if that costs less than this fraction of running it as
	// one batch.
	maxDividedCostRatio = 0.9
)

// strategiesToTry returns the strategies to divide a SELECT, in the order in which they should be tried.
func (s *stagePlanner) strategiesToTry(ctx context.Context, query node) (strategies []divisionStrategy, whyNot error) {
	strategies, whyNot = s.strategiesByCost(ctx, query)
	if s.cluster.ForcedStrategies != nil {
		strategies = s.cluster.ForcedStrategies.skipTriedStrategies(ctx, s.querier, query, strategies)
	}
	return strategies, whyNot
}

// strategiesByCost returns the strategies to divide a SELECT that are better than running it as one batch, cheapest
// first. If the SELECT has only one table, it returns every valid strategy, because windows and groups cost far more
// than a join. The error explains why no other strategy is valid, for use if none of the returned strategies works.
func (s *stagePlanner) strategiesByCost(ctx context.Context, query node) (strategies []divisionStrategy, whyNot error) {
	plan, err := s.boundPlan(ctx, query)
	if err != nil {
		return nil, err
	}

	tables, bytes := s.tablesAndUsedBytes(query, plan)
	whyNot = unsplittableError("each batch would repeat most of the work")
	oneBatchCost := s.estimateCost(nil, tables, bytes, logicalplan.Partitioning{})
	multiStageCost := s.estimateMultiStageCost(tables, bytes)
	// spills means that the hash tables wouldn't fit in memory if the query ran as one batch.
	spills := sumBytes(bytes)-slices.Max(bytes) > s.cluster.maxBroadcastBytes()

	outer := plan.OutermostSelect()
	// For each kind of merge, part is the subplan below the merge, which the batches run.
	for t, part := range [...]*logicalplan.Plan{noMerge: plan, mergeRows: outer.ModifierInput, mergeGroups: outer.AggregateInput} {
		if part == nil {
			continue
		}
		err := part.CheckArbitrarySplit(slices.Index(bytes, slices.Max(bytes)))
		if err != nil && !errors.Is(err, logicalplan.ErrTableNotScanned) {
			whyNot = unsplittableError(err.Error())
		}

		for _, c := range part.ValidPartitionings(bytes) {
			strategy := divisionStrategy{
				plan: plan, merge: mergeKind(t), tableKeys: c,
				cost: s.estimateCost(part, tables, bytes, c), oversizedBroadcast: s.findOversizedBroadcast(tables, bytes, c),
			}
			isCheaper := strategy.cost < maxDividedCostRatio*oneBatchCost
			avoidsSpill := spills && strategy.oversizedBroadcast == nil
			if isCheaper || avoidsSpill || len(tables) == 1 || s.cluster.ForcedStrategies != nil {
				strategy.keyBoundingTables = part.TablesRequiredForOutput(c)
				strategy.skewSplittableTables = part.SkewSplittableTables(c)
				strategy.isExpensive = strategy.oversizedBroadcast != nil || strategy.cost > multiStageCost
				strategies = append(strategies, strategy)
			}
		}
	}

	slices.SortStableFunc(strategies, func(a, b divisionStrategy) int {
		return cmp.Or(cmp.Compare(a.oversizePenalty(), b.oversizePenalty()), cmp.Compare(a.cost, b.cost))
	})
	return strategies, whyNot
}

// oversizePenalty is the primary sort key for strategies: a strategy that leaves an oversized table undivided comes
// last, whatever its cost.
func (s divisionStrategy) oversizePenalty() int {
	if s.oversizedBroadcast != nil {
		return 1
	}
	return 0
}

// isCheapToDivide reports whether the best strategy to divide a query is cheap: its undivided tables fit in memory, and
// several exchanges wouldn't be cheaper.
func (s *stagePlanner) isCheapToDivide(ctx context.Context, query node) bool {
	strategies, _ := s.strategiesByCost(ctx, query)
	return len(strategies) > 0 && !strategies[0].isExpensive
}

// tablesAndUsedBytes returns the tables of a query and, for each table, the size of the columns that the query uses.
func (s *stagePlanner) tablesAndUsedBytes(query node, plan *logicalplan.Plan) (tables []*Relation, bytes []int64) {
	uses := plan.ColumnUses()
	for i, t := range allTableRefs(query) {
		r := s.relationsByName[tableName(t)]
		tables = append(tables, r)
		bytes = append(bytes, r.estimateColumnBytes(uses.UsedColumnIndexes(i)))
	}
	return tables, bytes
}

func sumBytes(bytes []int64) (sum int64) {
	for _, b := range bytes {
		sum += b
	}
	return sum
}

// slotsForCosting returns the number of slots that share the work on a divided table. It is at least 2.
func (c ClusterConfig) slotsForCosting() float64 { return float64(max(c.Slots, 2)) }

// maxBroadcastBytes returns how many bytes of undivided tables fit in a batch's memory.
func (c ClusterConfig) maxBroadcastBytes() int64 { return max(c.SlotMemoryBytes, c.LargeTableBytes) }

// findOversizedBroadcast returns nil if the tables that a partitioning leaves undivided fit in a slot's memory
// together. Otherwise it returns the largest of these tables.
func (s *stagePlanner) findOversizedBroadcast(tables []*Relation, bytes []int64, c logicalplan.Partitioning) *Relation {
	whole := slices.Clone(bytes)
	for i := range c.KeyColumnsByTable {
		whole[i] = 0
	}
	if sumBytes(whole) <= s.cluster.maxBroadcastBytes() {
		return nil
	}
	return tables[slices.Index(whole, slices.Max(whole))]
}

// broadcastBreakEvenBytes returns the table size up to which a broadcast is cheaper than exchanging the query's tables
// once more.
func (s *stagePlanner) broadcastBreakEvenBytes(bytes []int64) int64 {
	// Broadcasting n bytes costs each slot n * (1 + joinCostPerByte), for reading and joining them. Solve for the n at
	// which that equals a slot's share of exchanging and joining all tables.
	even := float64(sumBytes(bytes)) * (exchangeCostPerByte + joinCostPerByte) / (1 + joinCostPerByte) / s.cluster.slotsForCosting()
	return min(max(int64(even), s.cluster.LargeTableBytes), s.cluster.maxBroadcastBytes())
}

// estimateMultiStageCost estimates the cost of running a query in several stages with different hash keys. It assumes
// that all rows are exchanged twice, and that one small table is broadcast.
func (s *stagePlanner) estimateMultiStageCost(tables []*Relation, bytes []int64) (cost float64) {
	for i, r := range tables {
		cost += r.readCost(bytes[i]) + 2*(exchangeCostPerByte+joinCostPerByte)*float64(bytes[i])
	}
	return cost/s.cluster.slotsForCosting() + (1+joinCostPerByte)*float64(s.cluster.LargeTableBytes)
}

// mayNeedMultipleStages reports whether running a query in several stages with exchanges may be better than running it
// as one batch.
func (s *stagePlanner) mayNeedMultipleStages(tables []*Relation, bytes []int64) bool {
	return len(tables) == 1 || sumBytes(bytes) > s.cluster.maxBroadcastBytes() ||
		s.estimateCost(nil, tables, bytes, logicalplan.Partitioning{}) > s.estimateMultiStageCost(tables, bytes)
}

// readCost returns the cost of reading a table, given the size of the columns that are used.
func (r *Relation) readCost(used int64) float64 {
	if r.IsColumnar {
		return float64(used)
	}
	return float64(max(r.EstimatedBytes, used))
}

// estimateColumnBytes estimates the bytes in some of a table's columns.
func (r *Relation) estimateColumnBytes(columns []int) int64 {
	return int64(float64(r.EstimatedBytes)*float64(max(len(columns), 1))/float64(len(r.Columns))) + 1
}

// estimateCost returns the cost of a partitioning. For each table, bytes has the size of the columns that the query
// uses. The plan may be nil if the partitioning divides no table.
func (s *stagePlanner) estimateCost(
	plan *logicalplan.Plan, tables []*Relation, bytes []int64, c logicalplan.Partitioning,
) (cost float64) {
	slots := s.cluster.slotsForCosting()
	largest := slices.Index(bytes, slices.Max(bytes))
	for i, r := range tables {
		used := float64(bytes[i])
		read := r.readCost(bytes[i])
		work := joinCostPerByte * used
		exchanged := (read + exchangeCostPerByte*used) / slots
		key, divided := c.KeyColumnsByTable[i]

		// A single batch builds its hash tables from the smaller tables, and streams the largest.
		streamed := divided || i == largest && len(c.KeyColumnsByTable) == 0
		if !streamed && bytes[i] > s.cluster.SlotMemoryBytes {
			work = spillCostPerByte * used
		}

		switch {
		case divided && (len(key) == 0 || r.holdsPartials): // divided without a stage that copies the table
			cost += (read + work) / slots
		case divided:
			cost += exchanged + work/slots
		case r.CanBroadcast && bytes[i] <= s.cluster.SlotMemoryBytes: // broadcast, and fits in memory
			cost += s.broadcastCost(plan, tables, bytes, c, i)
		case r.CanBroadcast || len(c.KeyColumnsByTable) == 0: // read in full by each batch
			cost += read + work
		default: // copied by a stage of its own, and then broadcast
			cost += exchanged + work
		}
	}
	return cost
}
