package logicalplan

import (
	"cmp"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// Clause is a part of a query that combines rows.
type Clause int

// The clauses that a CrossBatchError distinguishes.
const (
	OtherClause        Clause = iota
	AggregateClause           // with or without GROUP BY
	GroupingSetsClause        // also ROLLUP and CUBE
	WindowClause              // a call with OVER
	DistinctClause
	OrderByClause
	LimitClause // also OFFSET
	TopNClause  // a LIMIT after an ORDER BY
	SampleClause
	UnionClause
	IntersectClause // also EXCEPT
	OuterJoinClause // also a subquery in an expression
)

var clausesByOperator = map[string]Clause{
	opAggregate: AggregateClause, opWindow: WindowClause, opDistinct: DistinctClause, opOrderBy: OrderByClause, opLimit: LimitClause,
	"SAMPLE": SampleClause, "UNION": UnionClause, "INTERSECT": IntersectClause, "EXCEPT": IntersectClause,
	"COMPARISON_JOIN": OuterJoinClause, "ANY_JOIN": OuterJoinClause, "ASOF_JOIN": OuterJoinClause, "DELIM_JOIN": OuterJoinClause,
}

// CrossBatchError is the error for a clause that needs rows from several batches.
type CrossBatchError struct {
	Clause Clause
	// WindowFunctions are the names of a WindowClause's calls that need other batches, such as lag or sum.
	WindowFunctions []string
	// ReadsAggregateResult means that the clause reads the result of an aggregate, and not the table's own rows.
	ReadsAggregateResult bool

	message string
}

// Error names the clause, and says what it needs.
func (e *CrossBatchError) Error() string { return e.message }

// newCrossBatchError describes an operator that needs rows from several batches.
func (c *partitionChecker) newCrossBatchError(o *operator, message string) *CrossBatchError {
	found := &CrossBatchError{Clause: clausesByOperator[o.name], message: message}
	isDivided := func(o *operator) bool { return c.tablePartitioning(o.scannedTable) != nil }
	groupsRows := func(below *operator) bool {
		return below != o && below.name == opAggregate && below.anyInSubtree(isDivided)
	}
	isOrderBy := func(below *operator) bool { return below.name == opOrderBy && below.anyInSubtree(isDivided) }

	found.ReadsAggregateResult = o.anyInSubtree(groupsRows)
	switch {
	case o.name == opAggregate && len(o.groupingSets) > 1:
		found.Clause = GroupingSetsClause
	case o.name == opLimit && o.anyInSubtree(isOrderBy):
		found.Clause = TopNClause
	case o.name == opWindow:
		found.WindowFunctions = c.crossBatchWindowFunctions(o)
	}
	return found
}

// crossBatchWindowFunctions names the functions of a window operator whose partitions span batches.
func (c *partitionChecker) crossBatchWindowFunctions(o *operator) (names []string) {
	calls := objectsField(o.planJSON, "expressions")
	for i, partition := range o.groupingSets {
		builtIn := sqlname.FoldCase(strings.TrimPrefix(stringField(calls[i], "type"), "WINDOW_"))
		name := cmp.Or(stringField(calls[i], "name"), strings.Replace(builtIn, "rank_dense", "dense_rank", 1))
		if !c.isGroupColocated(o, nil, partition) && !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	return names
}

// CheckUnboundedInput is like CheckArbitrarySplit, but reports the clause that best explains why the table can't be
// unbounded. It reports an ORDER BY or the first aggregate only if no other clause needs several batches, because a
// stream can keep the running totals of one aggregate, and an ORDER BY often just serves a LIMIT.
func (p *Plan) CheckUnboundedInput(table int) error {
	c := &partitionChecker{Plan: p, partitioning: Partitioning{KeyColumnsByTable: map[int][]int{table: nil}}}
	var totals *operator
	c.isGroupInOneBatch = func(o *operator, _ []columnID) bool {
		if totals == nil && o.name == opAggregate && len(o.groupingSets) == 1 {
			totals = o
		}
		return o == totals || o.name == opOrderBy
	}
	if err := c.check(); err != nil {
		return err
	}

	return p.CheckArbitrarySplit(table)
}
