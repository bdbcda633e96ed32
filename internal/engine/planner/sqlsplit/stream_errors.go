package sqlsplit

import (
	"cmp"
	"context"
	"errors"
	"strings"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
)

// This file explains why a stream can't run a query. A stream has no end, so it can't run a clause that needs all
// records, such as ORDER BY. The bound plan says which clause is the obstacle. Each QueryError begins with that clause,
// and its Advice lists only the alternatives to that clause.

// Advice that several errors share. The Python package replaces statefulFunctionFlags with the equivalent in its own
// API.
const (
	statefulFunctionFlags = "--python f.py:FUNCTION --state-by COLUMN"
	adviceUseState        = "or use a function that keeps a state for each key: " + statefulFunctionFlags
	// A stream with such a function has no other state, so it can't also group.
	adviceUseStateInSecondJob = "or write the groups to a topic, and give them to a function with state in a second job: " + statefulFunctionFlags
	adviceUseSameWindow       = "put the same window into each GROUP BY and PARTITION BY, such as time_bucket(INTERVAL '1 minute', ts)"
	adviceTopRowsPerWindow    = "for the top rows of each window, write QUALIFY row_number() OVER (PARTITION BY time_bucket(INTERVAL '1 minute', ts) ORDER BY v DESC) <= 3"
	adviceTopGroupsPerWindow  = "for the top groups of each window w, group by w too, and write QUALIFY row_number() OVER (PARTITION BY w ORDER BY n DESC) <= 3"
	adviceAggregatePerColumn  = "write an aggregate for each column, as in sum(v) FILTER (k = 'a')"
	adviceRunWithoutFollow    = "or query the records that exist now, without --follow (for a topic, with --until now)"
)

func streamQueryError(reason string, advice ...string) error {
	return &QueryError{Message: reason, Position: -1, Advice: advice}
}

// NotStreamableError returns the *QueryError for a query that a stream can run neither by records, by groups nor by
// windows. The argument grouped means that the query's input is the result of an earlier stage's GROUP BY.
func (p *SplitPlan) NotStreamableError(ctx context.Context, q Querier, grouped bool) error {
	reason := strings.TrimPrefix(p.Reason, protocol.SingleBatchReasonPrefix)
	switch {
	case grouped:
		return streamQueryError("the query combines the groups of an earlier stage, which a stream can do only within a window",
			"let that stage be a query that groups by a time_bucket or time_buckets, and selects it", adviceUseStateInSecondJob)
	case p.StreamGrouping != nil:
		return streamQueryError(reason+", so a stream can't keep a running total",
			"group by a window too, such as time_bucket(INTERVAL '1 minute', ts)", adviceUseState)
	case p.rewritableSQL == "":
		return streamQueryError(reason+", but a stream has no end", adviceAggregatePerColumn, adviceRunWithoutFollow)
	}

	root, err := parseQuery(ctx, q, p.rewritableSQL)
	if err != nil {
		return err
	}
	sp := &splitter{querier: q, columns: p.BatchColumns}
	plan, err := sp.boundPlan(ctx, root)
	if err == nil {
		err = plan.CheckUnboundedInput(inputTableIndex(root))
	}

	obstacle, known := errors.AsType[*logicalplan.CrossBatchError](err)
	// PIVOT and SUMMARIZE appear in the plan as aggregates, which the user didn't write.
	hidesAggregates := containsNodeType(root, "PIVOT") || containsNodeType(root, "SHOW_REF")
	if known && obstacle.Clause == logicalplan.AggregateClause && hidesAggregates {
		return streamQueryError("PIVOT and SUMMARIZE need all records at once, but a stream has no end", adviceAggregatePerColumn, adviceRunWithoutFollow)
	}
	return cmp.Or(ctx.Err(), streamClauseError(cmp.Or(err, errors.New(reason)), false))
}

// crossWindowError turns an error of checkPartitionedByKey into a *QueryError, for a query that has windows and
// combines the rows of several.
func crossWindowError(err error) error { return streamClauseError(err, true) }

// streamClauseError turns the error of a plan's check into a *QueryError. The argument windowed means that the stream
// groups by windows.
func streamClauseError(err error, windowed bool) error {
	obstacle, known := errors.AsType[*logicalplan.CrossBatchError](err)
	if !known {
		obstacle = &logicalplan.CrossBatchError{}
	}
	ofGroups := obstacle.ReadsAggregateResult || windowed // the clause reads groups rather than records

	switch obstacle.Clause {
	case logicalplan.WindowClause:
		return windowFunctionError(strings.Join(obstacle.WindowFunctions, "() or "), ofGroups)
	case logicalplan.TopNClause:
		const reason = "ORDER BY with LIMIT knows its rows only at the end of the input, but a stream has no end"
		if ofGroups {
			return streamQueryError(reason, adviceTopGroupsPerWindow, adviceUseStateInSecondJob)
		}
		return streamQueryError(reason, adviceTopRowsPerWindow, "or keep the top rows so far in a function with state, by a key or a constant column: "+statefulFunctionFlags)
	case logicalplan.LimitClause:
		return streamQueryError("LIMIT and OFFSET count the rows of a whole result, but a stream doesn't number its rows",
			"to see the first rows, leave them out and add | head", adviceRunWithoutFollow)
	case logicalplan.OrderByClause:
		return streamQueryError("ORDER BY knows its first row only at the end of the input, but a stream has no end",
			"leave it out, and sort the output when you read it", adviceRunWithoutFollow)
	case logicalplan.AggregateClause:
		if ofGroups {
			return streamQueryError("an aggregate combines groups again, which a stream can do only within a window", adviceUseSameWindow, adviceUseStateInSecondJob)
		}
		return streamQueryError("an aggregate without a window is in a subquery, but a stream keeps running totals only for the outermost SELECT",
			"end the query with the aggregate, and move the rest to a later stage", "or "+adviceUseSameWindow)
	case logicalplan.GroupingSetsClause:
		return streamQueryError("ROLLUP, CUBE and GROUPING SETS need a window in each of their sets, because a stream has no end",
			"write the window before them, as in GROUP BY time_bucket(INTERVAL '1 minute', ts), ROLLUP (k)")
	case logicalplan.DistinctClause:
		if ofGroups {
			return streamQueryError("DISTINCT compares groups, which a stream can do only within a window",
				"leave it out", "or put the same window into the GROUP BY and the DISTINCT, such as time_bucket(INTERVAL '1 minute', ts)")
		}
		return streamQueryError("DISTINCT is part of a larger query, but a stream removes duplicates only in a stage of its own",
			"end the query with the SELECT DISTINCT, and move the rest to a later stage")
	case logicalplan.SampleClause:
		return streamQueryError("a sample is drawn from all rows, but a stream has no end", "for a share of the rows, write WHERE random() < 0.01")
	case logicalplan.UnionClause:
		return streamQueryError("UNION adds a table's rows once, but a stream runs its query again for each batch",
			"write the table's rows with a job of their own", adviceRunWithoutFollow)
	case logicalplan.IntersectClause:
		return streamQueryError("INTERSECT and EXCEPT compare whole tables, but a stream has no end",
			"for the records that a table has or lacks, write FROM input SEMI JOIN t USING (k), or ANTI JOIN", adviceRunWithoutFollow)
	case logicalplan.OuterJoinClause:
		return streamQueryError("an outer join or a subquery needs all of a table row's matches in the input, but a stream has no end",
			"begin with the input, as in FROM input JOIN t or FROM input LEFT JOIN t", adviceRunWithoutFollow)
	}
	return streamQueryError(err.Error()+", but a stream has no end", "leave that part out", adviceRunWithoutFollow)
}

// windowFunctionError rejects a call with OVER whose PARTITION BY lacks the time window. The argument ofGroups means
// that the call reads groups rather than records.
func windowFunctionError(name string, ofGroups bool) error {
	reason := name + "() OVER needs the other rows of its partition, but a stream keeps rows only for one window at a time"
	if ofGroups {
		return streamQueryError(reason, adviceUseSameWindow, adviceUseStateInSecondJob)
	}

	const inWindow = "put a window into PARTITION BY, such as time_bucket(INTERVAL '1 minute', ts)"
	switch name {
	case "row_number", "rank", "dense_rank":
		return streamQueryError(reason, "for the first row of each key, write SELECT DISTINCT ON (id) * FROM input",
			"for the latest value, write GROUP BY id with arg_max(value, ts)", "or "+inWindow, adviceUseState)
	case "sum", "count", "avg", "min", "max":
		return streamQueryError(reason, "for the total of each key so far, write GROUP BY id in place of OVER", "or "+inWindow, adviceUseState)
	}
	return streamQueryError(reason, inWindow, adviceUseState)
}

// streamReadTwiceError rejects a query that reads a stream more than once.
func streamReadTwiceError(root node) error {
	const inOneWindow = "to compare the rows of one window, use QUALIFY, or aggregates that have a FILTER"
	inSubquery := anyNode(root, func(n node) bool { return nodeClass(n) == "SUBQUERY" && anyNode(n, isInputTable) })
	switch {
	case inSubquery: // reported below, even if the query also has a join
	case containsNodeType(root, "JOIN"):
		return streamQueryError("the query reads the stream twice, but a stream can be joined only with tables",
			location.TopicJoinAdvice, inOneWindow, adviceUseState)
	case containsNodeType(root, "SET_OPERATION_NODE"):
		return streamQueryError("UNION, INTERSECT or EXCEPT reads the stream twice, but a stream can be read only once",
			"write one SELECT, with OR for several conditions, and unnest([a, b]) for several rows from a record", adviceRunWithoutFollow)
	}
	return streamQueryError("a subquery reads the stream a second time, but a stream can be read only once", inOneWindow, adviceUseState)
}

func containsNodeType(root node, name string) bool {
	return anyNode(root, func(n node) bool { return nodeType(n) == name })
}
