package sqlsplit

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file writes the SQL for a SELECT that aggregates, after groupby.go has found its keys and aggregates. Without
// their casts, the queries for SELECT k, avg(x) FROM input GROUP BY k look like this:
//
//	partial: SELECT k AS __k0, sum(x) AS __p0, count(x) AS __p1 FROM batch GROUP BY 1
//	combine: SELECT __k0, sum(__p0) AS __p0, sum(__p1) AS __p1 FROM batch GROUP BY 1
//	merge:   SELECT __k0, __p0 / __p1 AS __a0 FROM (the same grouping as in combine)
//
// Partials travel as Arrow data, so each query casts its output to wire types (wire_types.go), and the next casts it
// back.

// decomposeAggregates prepares every aggregate for splitting. It prints the arguments and the filter as SQL, determines
// the types, and adds the aggregate's columns to the partial result.
func (g *groupBySplitter) decomposeAggregates(ctx context.Context) error {
	var calls, args, filters []node
	for _, a := range g.aggregates {
		calls = append(calls, a.node)
		args = append(args, childNodes(a.node, "children")...)
		if filter := child(a.node, "filter"); filter != nil {
			filters = append(filters, filter)
		}
	}

	// Make each request to DuckDB once for all aggregates, because requests are slow.
	texts, err := printExpressions(ctx, g.querier, slices.Concat(args, filters))
	if err != nil {
		return err
	}
	types, err := g.inferExprTypes(ctx, slices.Concat(g.keys, args))
	if err != nil {
		return err
	}
	if g.groupingSets != nil && slices.ContainsFunc(types[:len(g.keys)], hasFixedSizeArray) {
		g.point.mergeMayBeLarge = false // expanding the grouping sets needs a CASE, which can't return such an array
	}
	results, err := g.inferExprTypes(ctx, calls)
	if err != nil {
		return err
	}

	// The results are in the order of the aggregates, so each aggregate takes its share from the front.
	argTexts := texts[:len(args)]
	argTypes := types[len(g.keys):]
	filterTexts := texts[len(args):]
	for i, a := range g.aggregates {
		a.resultType = results[i].GetType()
		if n := len(listField(a.node, "children")); n > 0 {
			a.args = argTexts[:n]
			a.argType = argTypes[0].GetType()
			argTexts = argTexts[n:]
			argTypes = argTypes[n:]
		}
		if child(a.node, "filter") != nil {
			a.filter = filterTexts[0]
			filterTexts = filterTexts[1:]
		}
	}
	return g.addPartialColumns()
}

// addPartialColumns extends the partial result with the columns that the aggregates need.
func (g *groupBySplitter) addPartialColumns() error {
	if err := g.collectDistinctArgs(); err != nil {
		return err
	}
	for i, a := range g.aggregates {
		if a.needsDistinctValues() {
			g.addDistinctAggregate(a, i)
			continue
		}
		if g.replicatesRecords {
			a.filter = a.withFilter(replicaIndexColumn + " = 0").filter
		}
		if err := g.partials.addAggregate(a); err != nil {
			return err
		}
	}
	return nil
}

// inferExprTypes returns the result columns of selecting the given expressions from the target's FROM clause.
func (g *groupBySplitter) inferExprTypes(ctx context.Context, items []node) ([]*workpb.Column, error) {
	if len(items) == 0 {
		return nil, nil
	}
	columns, err := g.resultColumns(ctx, g.selectFromSource(items), g.columns)
	if err != nil {
		return nil, unsplittableError("its aggregates do not bind alone: " + err.Error())
	}
	return columns, nil
}

// selectFromSource returns a SELECT of some items with the target's FROM and WHERE.
func (g *groupBySplitter) selectFromSource(items []node) node {
	alone := g.point.standaloneQuery()
	n := selectNode(toAnySlice(items), child(alone, "from_table"))
	n["cte_map"], n["where_clause"] = alone["cte_map"], alone["where_clause"]
	return n
}

// buildQueries builds the partial query and the combine query. It also replaces the original SELECT in the parse tree
// with the merge query.
func (g *groupBySplitter) buildQueries(ctx context.Context, top node) (*SplitPlan, error) {
	partial, err := g.buildPartialQuery(ctx)
	if err != nil {
		return nil, err
	}
	partialColumns, err := g.resultColumnsOfSQL(ctx, partial, g.columns)
	if err != nil {
		return nil, unsplittableError("its parts do not bind: " + err.Error())
	}

	// Choose the types in which the partials travel. The aggregates' states are the last columns.
	wire, err := withWireTypes(partialColumns)
	if err != nil {
		return nil, unsplittableError(err.Error())
	}
	mergeInput := slices.Clone(partialColumns)
	for i, p := range g.partials.columns {
		at := len(partialColumns) - len(g.partials.columns) + i
		p.partialType = partialColumns[at].GetType()
		if p.wireType != "" && p.partialType == "HUGEINT" {
			wire[at].Type = p.wireType
			// Casting a decimal to HUGEINT costs a 128-bit division, so the merge casts only each group's total.
			mergeInput[at] = wire[at]
		}
	}

	// Write the merge, and put it in the place of the user's SELECT.
	var keys, groupings []string
	for i := range g.keys {
		keys = append(keys, quoteName(keyColumnName(i)))
	}
	for i := range g.groupingCallArgs {
		groupings = append(groupings, groupingCallColumnName(i))
	}
	restored := fmt.Sprintf("(SELECT %s FROM batch)", castSelectList(wire, partialColumns))
	partials := fmt.Sprintf("(SELECT %s FROM batch)", castSelectList(wire, mergeInput))
	groups := g.mergeGroupsQuery(partials, keys)
	if g.shouldExpandGroupingSets() {
		groups = g.mergeGroupingSetsQuery(partials, partialColumns[:len(keys)])
	}
	merged, err := g.parseMerge(ctx, g.finalValuesQuery(slices.Concat(keys, groupings), groups))
	top["from_table"] = subqueryRef(merged, "merged")
	overwriteNode(g.point.selectNode, top)

	reason := "partial aggregates of each batch, merged once"
	if len(g.distinctArgs) > 0 {
		keys = slices.Concat(keys, g.distinctColumnNames())
		reason = "distinct values and " + reason
	}
	// A stream's checkpoint records a digest of PartialQuery and CombineQuery, so a change to their text invalidates
	// saved state.
	combine := g.combineStatesQueryWith((*partialColumn).combineExpr, restored, keys, nil) + groupByClause(len(keys))
	return &SplitPlan{
		PartialQuery:   fmt.Sprintf("SELECT %s FROM (%s)", castSelectList(partialColumns, wire), partial),
		CombineQuery:   fmt.Sprintf("SELECT %s FROM (%s)", castSelectList(partialColumns, wire), combine),
		PartialColumns: wire, Reason: reason,
		mergeInfo: mergeInfo{
			originalTypeColumns: partialColumns,
			mergeInputColumns:   mergeInput,
			uncastPartialQuery:  partial,
			mergesByKey:         len(g.keys) > 0,
			aggregatesSubquery:  g.deduplicatesInSubquery(),
			expandsGroupingSets: g.shouldExpandGroupingSets(),
			hasSmallPartials:    len(keys) == 0,
		},
	}, err
}

// mergeGroupsQuery returns the query that merges the partials by group. It selects the keys, the combined aggregate
// states and the values of the GROUPING calls.
func (g *groupBySplitter) mergeGroupsQuery(partials string, keys []string) string {
	more := slices.Clone(g.distinctMergeItems)
	by := groupByClause(len(keys))
	for i, arguments := range g.groupingCallArgs {
		more = append(more, "GROUPING"+formatKeyColumns(arguments)+" AS "+groupingCallColumnName(i))
	}
	if g.groupingSets != nil {
		var sets []string
		for _, set := range g.groupingSets {
			sets = append(sets, formatKeyColumns(set))
		}
		by = " GROUP BY GROUPING SETS (" + strings.Join(sets, ", ") + ")"
	}
	return g.combineStatesQuery(g.deduplicatedPartials(partials, keys), keys, more) + by
}

// deduplicatedPartials returns a subquery that reduces the partials to one row for each combination of group and
// distinct value. If deduplicatesInSubquery is false, it returns the partials unchanged.
func (g *groupBySplitter) deduplicatedPartials(partials string, keys []string) string {
	if !g.deduplicatesInSubquery() {
		return partials
	}
	keys = slices.Concat(keys, g.distinctColumnNames())
	return "(" + g.combineStatesQuery(partials, keys, nil) + groupByClause(len(keys)) + ")"
}

// formatKeyColumns returns the column names of the keys at the given indexes, as a list in parentheses.
func formatKeyColumns(indexes []int) string {
	names := make([]string, len(indexes))
	for i, index := range indexes {
		names[i] = quoteName(keyColumnName(index))
	}
	return "(" + strings.Join(names, ", ") + ")"
}

// buildPartialQuery returns the partial query, which aggregates one batch. Its columns are not yet cast to types that
// Arrow can store.
func (g *groupBySplitter) buildPartialQuery(ctx context.Context) (string, error) {
	// The aggregates' states exist only as SQL text. Print the query with a marker in their place, and then substitute
	// them.
	const marker = "__parts"
	partial := g.selectFromSource(append(g.keySelectItems(), columnRef(marker)))
	values := g.distinctSelectItems()
	if g.replicatesRecords {
		if err := g.replicateRecords(ctx, partial); err != nil {
			return "", err
		}
	}
	query, err := printQuery(ctx, g.querier, renameInputToBatch(partial))
	if err != nil {
		return "", err
	}

	var exprs []string
	for _, p := range g.partials.columns {
		exprs = append(exprs, p.partialExpr+" AS "+p.name)
	}
	// A query without aggregate states still needs a column here.
	if len(exprs) == 0 {
		exprs = append(exprs, "count(*) AS __n")
	}
	head, rest, found := strings.Cut(query, marker)
	if !found || strings.Contains(rest, marker) {
		return "", unsplittableError("it uses the name " + marker)
	}
	return head + strings.Join(slices.Concat(values, exprs), ", ") + rest + groupByClause(len(g.keys)+len(values)), nil
}

// groupByClause returns a GROUP BY clause for the first n columns, by position.
func groupByClause(n int) string {
	if n == 0 {
		return ""
	}
	terms := make([]string, n)
	for i := range terms {
		terms[i] = fmt.Sprint(i + 1)
	}
	return " GROUP BY " + strings.Join(terms, ", ")
}

// combineStatesQuery returns a query that combines the aggregate states in the partials. It selects the keys, the
// combined states, and the extra items in `more`. The caller must append the GROUP BY clause.
func (g *groupBySplitter) combineStatesQuery(partials string, keys, more []string) string {
	return g.combineStatesQueryWith((*partialColumn).combineExprFromWireType, partials, keys, more)
}

// combineStatesQueryWith is like combineStatesQuery, but calls total for the expression that combines each state.
func (g *groupBySplitter) combineStatesQueryWith(total func(*partialColumn) string, partials string, keys, more []string) string {
	items := slices.Clone(keys)
	for _, p := range g.partials.columns {
		items = append(items, fmt.Sprintf("CAST(%s AS %s) AS %s", total(p), p.partialType, p.name))
	}
	if len(g.partials.columns) == 0 {
		items = append(items, "CAST(coalesce(sum(__n), 0) AS BIGINT) AS __n") // see buildPartialQuery
	}
	return "SELECT " + strings.Join(append(items, more...), ", ") + " FROM " + partials
}

// finalValuesQuery returns a query that selects the keys and computes each aggregate's final value from its combined
// state.
func (g *groupBySplitter) finalValuesQuery(keys []string, combined string) string {
	items := slices.Clone(keys)
	for i, a := range g.aggregates {
		items = append(items, fmt.Sprintf("CAST(%s AS %s) AS %s", a.finalExpr, a.resultType, quoteName(aggregateColumnName(i))))
	}
	return fmt.Sprintf("SELECT %s FROM (%s)", cmp.Or(strings.Join(items, ", "), "__n"), combined)
}
