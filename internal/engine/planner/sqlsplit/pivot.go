package sqlsplit

import (
	"context"
	"fmt"
	"slices"

	"github.com/millrace/millrace/internal/contract/protocol"
)

// A dynamic PIVOT has no list of values, so its columns depend on the data. It runs as several statements: for each
// pivoted column, a setup statement stores the column's distinct values in an ENUM type, and the query then pivots on
// that type. This file generates those statements.

// PivotValuesFunction is the name of a placeholder function for PIVOT values that come from the data. ON k IN
// (__values()) means ON k, and ON k IN (__values((query))) means ON k IN (query). Package sqlscript inserts the
// placeholder, because DuckDB can't serialize the parse tree of the standard syntax. As in DuckDB, the values become an
// ENUM type before the query runs.
const PivotValuesFunction = "__values"

// maxPivots limits the calls of PivotValuesFunction in a query, because each call needs a copy of a part of the query.
const maxPivots = 64

func pivotEnumName(i int) string { return fmt.Sprint("__pivot_enum_", i) }

// parseWithPivotQueries parses a query into a list of trees. The last tree is the user's query. The trees before it
// find the values of its PIVOTs.
func (sp *splitter) parseWithPivotQueries(ctx context.Context, query string) ([]any, error) {
	parsed, err := parseStatements(ctx, sp.querier, query)
	if err != nil {
		return nil, err
	}
	if len(parsed) > 1 {
		return nil, queryErrorf("%d statements, but only one SELECT is allowed: remove all but one", len(parsed))
	}

	open := findNodes(parsed, isDynamicPivotColumn)
	if len(open) > maxPivots {
		return nil, queryErrorf("more than %d PIVOT columns have no list of values: add the lists, as in ON k IN ('a', 'b')", maxPivots)
	}

	var queries []any
	// Handle one PIVOT column per iteration, innermost first. The values of an outer PIVOT can be queried only
	// after the inner PIVOT has its ENUM type.
	for len(open) > 0 {
		next := slices.IndexFunc(open, func(at *nodePath) bool {
			return !anyNode(pivotValuesQuery(at), isDynamicPivotColumn)
		})
		at := open[next]
		name := pivotEnumName(len(queries))
		values := pivotValuesQuery(at)
		at.node["pivot_enum"] = name
		at.node["entries"] = []any{}
		queries = append(queries, values)
		open = slices.Delete(open, next, next+1)
	}
	return append(queries, parsed[0]), nil
}

func isDynamicPivotColumn(n node) bool { return pivotValuesCall(n) != nil }

// pivotValuesCall returns the call of PivotValuesFunction in a column of a PIVOT; nil for any other node.
func pivotValuesCall(n node) node {
	if entries := childNodes(n, "entries"); len(entries) == 1 && len(listField(n, "pivot_expressions")) == 1 {
		if e := child(entries[0], "star_expr"); functionName(e) == PivotValuesFunction {
			return e
		}
	}
	return nil
}

// pivotValuesQuery builds the query that finds the values of a PIVOT's column.
func pivotValuesQuery(at *nodePath) node {
	if given := childNodes(pivotValuesCall(at.node), "children"); len(given) == 1 && nodeClass(given[0]) == "SUBQUERY" {
		return at.withVisibleCTEs(child(child(given[0], "subquery"), "node"))
	}

	// Build SELECT DISTINCT CAST(e AS VARCHAR) FROM source WHERE e IS NOT NULL ORDER BY 1.
	e := childNodes(at.node, "pivot_expressions")[0]
	query := selectNode([]any{castNode(e, "VARCHAR")}, child(at.parent.node, "source"))
	query["where_clause"] = node{"class": "OPERATOR", "type": "OPERATOR_IS_NOT_NULL", "alias": "", "children": []any{e}}
	query["modifiers"] = []any{
		node{"type": "DISTINCT_MODIFIER", "distinct_on_targets": []any{}},
		node{"type": "ORDER_MODIFIER", "orders": []any{node{"type": "ASCENDING", "null_order": "ORDER_DEFAULT", "expression": integerNode(1)}}},
	}
	return at.withVisibleCTEs(query)
}

// withVisibleCTEs returns a copy of a query, extended by the WITH queries that are visible at p.
func (p *nodePath) withVisibleCTEs(query node) node {
	query = cloneNode(query)
	for clause := range p.visibleWithClauses() {
		// Nest the query, because its own WITH clause may define the same names.
		if len(cteEntries(query)) > 0 {
			query = selectNode([]any{starNode()}, subqueryRef(query, ""))
		}
		prependCTEs(query, clause)
	}
	return query
}

func hasPivotEnum(n node) bool { return stringField(n, "pivot_enum") != "" }

// dummyPivotValue is unusual enough to be recognized in the names of the columns that it gives a PIVOT.
const dummyPivotValue = 1_618_033_988

// setDummyPivotValues replaces the ENUM type of each PIVOT column with a single dummy value, because the type doesn't
// exist during planning.
func setDummyPivotValues(v any) {
	for n := range allNodes(v) {
		if hasPivotEnum(n) {
			n["pivot_enum"] = ""
			n["entries"] = []any{node{"values": []any{}, "star_expr": integerNode(dummyPivotValue), "alias": ""}}
		}
	}
}

// checkPivots binds each PIVOT whose source has known columns, so that errors are reported before the job does any
// work.
func (sp *splitter) checkPivots(ctx context.Context, root node) error {
	for _, at := range findNodes(root, hasPivotEnum) {
		pivot := at.parent
		source := pivot.withVisibleCTEs(selectNode(nil, child(pivot.node, "source")))
		if anyNode(source, hasPivotEnum) {
			continue // the source's columns depend on another dynamic PIVOT
		}

		alone := pivot.withVisibleCTEs(selectNode([]any{starNode()}, pivot.node))
		setDummyPivotValues(alone)
		if _, err := sp.resultColumns(ctx, alone, sp.columns); err != nil {
			return err
		}
	}
	return nil
}

// planDynamicPivot plans a query with a PIVOT whose values come from the data. Such a query runs as several statements.
// It can't be split, because its columns depend on all records.
func (sp *splitter) planDynamicPivot(ctx context.Context, queries []any) (*SplitPlan, error) {
	last := len(queries) - 1
	if len(sp.columns) > 0 {
		if err := sp.checkPivots(ctx, queries[last].(node)); err != nil {
			return nil, err
		}
	}

	var roots []node
	for _, query := range queries {
		roots = append(roots, renameInputToBatch(query.(node)))
	}
	texts, err := printQueries(ctx, sp.querier, roots...)
	if err != nil {
		return nil, err
	}

	for i, values := range texts[:last] {
		texts[i] = fmt.Sprintf("CREATE OR REPLACE TEMP TYPE %s AS ENUM (%s)", pivotEnumName(i), values)
	}
	return &SplitPlan{
		Kind: OneBatch, SetupStatements: texts[:last], WholeQuery: texts[last],
		Reason: protocol.SingleBatchReasonPrefix + "the columns of a PIVOT depend on all records",
	}, nil
}
