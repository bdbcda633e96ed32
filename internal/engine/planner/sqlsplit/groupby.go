package sqlsplit

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A SELECT that aggregates is split in three steps:
//
//  1. Its keys and aggregates are cut out of the parse tree, and the rest of the SELECT is rewritten to read them.
//  2. The two parts are put together again, and must have the same plan as the user's query (checkSamePlan). So a
//     mistake in step 1 can prevent the split, but can't produce a wrong result.
//  3. Each aggregate is decomposed (aggregates.go), and the queries are written (groupby_queries.go).
//
// For example, step 1 turns SELECT k, sum(x) / 2 FROM input GROUP BY k HAVING count(*) > 1 into the key k, the
// aggregates sum(x) and count(*), and the outer query SELECT __k0, __a0 / 2 WHERE __a1 > 1.

// groupBySplitter holds the state that is needed to split a SELECT with aggregates into a partial query and a merge.
type groupBySplitter struct {
	*splitter
	*selectScope
	point *splitPoint

	keys                 []node           // the expressions by which the SELECT groups
	keyIndexByExpr       map[string]int   // maps a key's canonical text to its index in keys
	aggregates           []*aggregateCall // the aggregate calls, without duplicates
	aggregateIndexByExpr map[string]int   // maps a call's canonical text to its index in aggregates

	partials          partialColumnSet
	distinctArgs      []distinctArgument
	replicatesRecords bool // the partial query makes several copies of each record; see groupby_distinct.go

	// The following fields are used only by the merge, because the partial query always groups by all keys. The
	// ints are indexes into keys.
	groupingSets       [][]int  // the grouping sets; nil for a plain GROUP BY
	groupingCallArgs   [][]int  // the arguments of each call of GROUPING
	distinctMergeItems []string // the merge's select items for aggregates with DISTINCT
}

// newGroupBySplitter returns a groupBySplitter for a SELECT that aggregates, and finds the SELECT's keys.
func (sp *splitter) newGroupBySplitter(ctx context.Context, s *splitPoint) (*groupBySplitter, error) {
	n := s.standaloneQuery()
	base := sp.columns
	if from := child(n, "from_table"); !isInputTable(from) || len(listField(from, "column_name_alias")) > 0 {
		var err error
		if base, err = sp.resultColumns(ctx, prependCTEs(selectNode([]any{starNode()}, from), cteEntries(n)), sp.columns); err != nil {
			return nil, unsplittableError("its FROM can't stand alone")
		}
	}

	g := &groupBySplitter{
		splitter: sp, selectScope: newSelectScope(s.selectNode, base), point: s,
		keyIndexByExpr: map[string]int{}, aggregateIndexByExpr: map[string]int{},
		partials: partialColumnSet{columnsByExpr: map[string]*partialColumn{}},
	}
	g.collectKeys()
	return g, nil
}

// splitGroupBy splits a SELECT that aggregates.
func (sp *splitter) splitGroupBy(ctx context.Context, s *splitPoint, results []*workpb.Column) (*SplitPlan, error) {
	g, top, err := sp.separateAggregates(ctx, s, results)
	if err != nil {
		return nil, err
	}
	if err := g.decomposeAggregates(ctx); err != nil {
		return nil, err
	}
	return g.buildQueries(ctx, top)
}

// separateAggregates separates a SELECT's keys and aggregates from the rest, and confirms the result (steps 1 and 2 at
// the top of this file). It returns the rest as a SELECT that refers to the keys and aggregates as columns, and
// has no FROM yet.
func (sp *splitter) separateAggregates(ctx context.Context, s *splitPoint, results []*workpb.Column) (*groupBySplitter, node, error) {
	m, err := s.boundSelect.Modifiers()
	if err != nil {
		return nil, nil, toUnsplittableError(err)
	}
	if err := sp.checkGroupBySplittable(s, len(results)); err != nil {
		return nil, nil, err
	}

	g, err := sp.newGroupBySplitter(ctx, s)
	if err != nil {
		return nil, nil, err
	}
	top := g.buildOuterSelect(results, m.SortKeys)
	return g, top, g.checkSamePlan(ctx, top)
}

// checkGroupBySplittable returns an error if a SELECT that aggregates can't be split.
func (sp *splitter) checkGroupBySplittable(s *splitPoint, columns int) error {
	keepsRunningTotals := sp.input.IsStream && !sp.mergesCompleteWindows
	switch n := s.selectNode; {
	case keepsRunningTotals && s.boundSelect.HasGroupingSets():
		return unsplittableError("grouping sets need all records at once")
	case keepsRunningTotals && s.boundSelect.HasWindowFunction:
		return unsplittableError("a window function needs all records at once")
	case len(listField(n, "select_list")) != columns || anyOutsideSubqueries([]any{n["select_list"], n["having"]}, isClass("STAR")):
		return unsplittableError("it selects aggregates without listing its other columns")
	}
	return toUnsplittableError(s.boundSelect.CheckPartialAggregation())
}

// buildOuterSelect returns a copy of the SELECT that refers to its keys and aggregates as columns, and has no FROM
// yet. It adds the aggregates that it finds to g.
func (g *groupBySplitter) buildOuterSelect(results []*workpb.Column, orders []logicalplan.SortKey) node {
	items := make([]any, len(g.selectItems))
	for i := range items {
		items[i] = setAlias(g.replaceKeysAndAggregates(g.resolvedItem(i)), results[i].GetName())
	}
	top := selectNode(items, nil)

	target := g.point.selectNode
	if having := child(target, "having"); having != nil {
		top["where_clause"] = g.replaceKeysAndAggregates(g.resolveAliases(g.expandHavingAliases(having)))
	}
	if qualify := child(target, "qualify"); qualify != nil {
		top["qualify"] = g.replaceKeysAndAggregates(g.resolveAliases(qualify))
	}
	top["cte_map"], top["modifiers"] = target["cte_map"], cloneValue(target["modifiers"])
	for _, m := range childNodes(top, "modifiers") {
		if terms := childNodes(m, "orders"); len(terms) > 0 {
			m["orders"] = g.rewriteOrderBy(terms, orders)
		}
	}
	return top
}

// checkSamePlan returns an unsplittableError unless the rewritten SELECT has the same plan as the original one.
func (g *groupBySplitter) checkSamePlan(ctx context.Context, top node) error {
	whole := cloneNode(top)
	inner := g.unsplitAggregateQuery()
	whole["cte_map"] = inner["cte_map"]
	inner["cte_map"] = node{"map": []any{}}
	whole["from_table"] = subqueryRef(inner, "merged")

	// With grouping sets, the tree and the plan must have the same number of keys. If the plan treats two of the
	// tree's keys as one, the merge would wrongly distinguish them.
	sameKeys := g.groupingSets == nil || len(g.keys) == g.point.boundSelect.GroupingKeyCount()
	if plan, err := g.boundPlan(ctx, whole); err == nil && sameKeys && plan.IsEquivalent(g.point.plan) {
		return nil
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}

	// The plans differ. Name the cause if it is an aggregate that the parse tree doesn't show.
	for _, name := range g.point.boundSelect.AggregateFunctionNames() {
		if !slices.ContainsFunc(g.aggregates, func(a *aggregateCall) bool { return a.name == name }) {
			return unsplittableError(name + " is called through a macro, a subquery or another name, and so can't be computed in parts")
		}
	}
	return unsplittableError("its keys and aggregates can't be separated from the rest without changing its meaning")
}

// unsplitAggregateQuery returns a query that computes the keys and aggregates over all records at once. Its columns
// have the same names as in the merge.
func (g *groupBySplitter) unsplitAggregateQuery() node {
	items := g.keySelectItems()
	terms := []any{}
	for i := range g.keys {
		terms = append(terms, integerNode(i+1))
	}
	for i, a := range g.aggregates {
		items = append(items, setAlias(cloneNode(a.node), aggregateColumnName(i)))
	}
	for i, keys := range g.groupingCallArgs {
		var arguments []any
		for _, key := range keys {
			arguments = append(arguments, setAlias(cloneNode(g.keys[key]), ""))
		}
		items = append(items, node{"class": "OPERATOR", "type": "GROUPING_FUNCTION", "alias": groupingCallColumnName(i), "children": arguments})
	}
	query := g.selectFromSource(append(items, setAlias(callNode("count_star"), "__n")))

	// In the parse tree, a plain GROUP BY is a single grouping set that lists all keys.
	sets := g.groupingSets
	if sets == nil && len(terms) > 0 {
		sets = [][]int{make([]int, len(terms))}
		for i := range terms {
			sets[0][i] = i
		}
	}
	query["group_expressions"] = terms
	query["group_sets"] = []any{}
	for _, set := range sets {
		query["group_sets"] = append(listField(query, "group_sets"), toAnySlice(set))
	}
	return query
}

// keySelectItems returns a select item for each key, with an alias such as __k0.
func (g *groupBySplitter) keySelectItems() (items []node) {
	for i, key := range g.keys {
		items = append(items, setAlias(cloneNode(key), keyColumnName(i)))
	}
	return items
}

// groupsByAll reports whether a SELECT has GROUP BY ALL.
func groupsByAll(n node) bool { return stringField(n, "aggregate_handling") == "FORCE_AGGREGATES" }

// collectKeys collects the SELECT's grouping keys, as expressions over the columns of its FROM clause.
func (g *groupBySplitter) collectKeys() {
	if groupsByAll(g.point.selectNode) {
		for i := range g.selectItems {
			if g.point.boundSelect.IsGroupingKey(i) {
				g.addKey(g.resolvedItem(i))
			}
		}
		return
	}

	var keys []int // for each GROUP BY term, its index in g.keys
	for _, e := range childNodes(g.point.selectNode, "group_expressions") {
		if n := toInt(child(e, "value")["value"]); nodeClass(e) == "CONSTANT" && n >= 1 && n <= len(g.selectItems) { // as in GROUP BY 2
			keys = append(keys, g.addKey(g.resolvedItem(n-1)))
		} else {
			keys = append(keys, g.addKey(g.resolveAliases(e)))
		}
	}

	if !g.point.boundSelect.HasGroupingSets() {
		return
	}
	for _, terms := range listFieldOf[[]any](g.point.selectNode, "group_sets") {
		set := []int{}
		for _, term := range terms {
			set = append(set, keys[toInt(term)])
		}
		g.groupingSets = append(g.groupingSets, set)
	}
}

// addKey returns the index of a key, adding the key if it is new.
func (g *groupBySplitter) addKey(e node) int {
	name := canonicalText(e)
	if _, known := g.keyIndexByExpr[name]; !known {
		g.keyIndexByExpr[name] = len(g.keys)
		g.keys = append(g.keys, e)
	}
	return g.keyIndexByExpr[name]
}

// replaceKeysAndAggregates replaces the keys and aggregate calls in an expression with references to their columns,
// such as __k0 and __a0. The expression's aliases must already be resolved.
func (g *groupBySplitter) replaceKeysAndAggregates(e node) node {
	return rewriteNode(e, func(n node) (node, bool) {
		if nodeClass(n) == "" {
			return n, false
		}
		switch key, isKey := g.keyIndexByExpr[canonicalText(n)]; {
		case isKey:
			n = setAlias(columnRef(keyColumnName(key)), n["alias"])
		case g.isAggregate(n):
			n = setAlias(columnRef(aggregateColumnName(g.addAggregate(n))), n["alias"])
		case nodeType(n) == "GROUPING_FUNCTION" && g.groupingSets != nil:
			n = setAlias(columnRef(groupingCallColumnName(g.addGroupingCall(n))), n["alias"])
		case nodeClass(n) == "SUBQUERY":
			if operand := child(n, "child"); operand != nil {
				n["child"] = g.replaceKeysAndAggregates(operand)
			}
		default:
			return n, false
		}
		return n, true
	})
}

// These functions name the generated columns of a grouping key, an aggregate and a call of GROUPING.
func keyColumnName(i int) string { return fmt.Sprintf("__k%d", i) }

func aggregateColumnName(i int) string { return fmt.Sprintf("__a%d", i) }

func groupingCallColumnName(i int) string { return fmt.Sprintf("__g%d", i) }

// aggregateSynonyms lists the aggregates that have several names. If a query makes the same call under two names,
// DuckDB's plan shows only one of them.
var aggregateSynonyms = strings.Fields(`count count_if countif avg mean fsum kahan_sum sumkahan var_samp variance stddev stddev_samp
	arg_min argmin min_by arg_max argmax max_by`)

// isAggregate reports whether n calls one of the aggregates in the plan.
func (g *groupBySplitter) isAggregate(n node) bool {
	name := functionName(n)
	return nodeClass(n) == "FUNCTION" && (slices.Contains(aggregateSynonyms, name) || slices.Contains(g.point.boundSelect.AggregateFunctionNames(), name))
}

// addAggregate returns the index of an aggregate call, and adds the call if it is new. Of the call, only the name,
// the arguments, DISTINCT and FILTER are kept.
func (g *groupBySplitter) addAggregate(n node) int {
	a := &aggregateCall{node: callNode(functionName(n), cloneValue(listField(n, "children")).([]any)...), name: functionName(n)}
	a.node["distinct"], a.node["filter"] = n["distinct"], cloneValue(n["filter"])
	same := canonicalText(a.node)
	if _, known := g.aggregateIndexByExpr[same]; !known {
		g.aggregateIndexByExpr[same] = len(g.aggregates)
		g.aggregates = append(g.aggregates, a)
	}
	return g.aggregateIndexByExpr[same]
}

// addGroupingCall adds a call of GROUPING, and returns its index.
func (g *groupBySplitter) addGroupingCall(call node) int {
	var keys []int
	for _, e := range childNodes(call, "children") {
		keys = append(keys, g.addKey(e))
	}
	g.groupingCallArgs = append(g.groupingCallArgs, keys)
	return len(g.groupingCallArgs) - 1
}

// expandHavingAliases returns a copy of the HAVING condition in which aliases are replaced by their select-list items.
// Outside of aggregates, an alias hides a column of the same name, unless that column is a grouping key.
func (g *groupBySplitter) expandHavingAliases(having node) node {
	return rewriteNode(cloneNode(having), func(n node) (node, bool) {
		i, named := g.itemIndexByAlias[unqualifiedColumnName(n)]
		if !named {
			return n, nodeClass(n) == "SUBQUERY" || g.isAggregate(n)
		}
		if _, isKey := g.keyIndexByExpr[canonicalText(n)]; isKey && !groupsByAll(g.point.selectNode) {
			return n, true
		}
		return g.resolvedItem(i), true
	})
}

// rewriteOrderBy converts the plan's sort keys to ORDER BY terms. A column of the result is written as its number, and
// any other key as the user's original term.
func (g *groupBySplitter) rewriteOrderBy(terms []node, keys []logicalplan.SortKey) (orders []any) {
	for i, key := range keys {
		e := integerNode(key.ResultColumn + 1)
		if key.ResultColumn < 0 && i < len(terms) {
			e = g.replaceKeysAndAggregates(g.resolveAliases(child(terms[i], "expression")))
		} else if key.Collation != "" {
			e = node{"class": "COLLATE", "type": "COLLATE", "alias": "", "child": e, "collation": key.Collation}
		}
		term := node{"type": "ORDER_DEFAULT", "null_order": "ORDER_DEFAULT", "expression": e}
		if key.Descending {
			term["type"] = "DESCENDING"
		}
		if key.NullsFirst {
			term["null_order"] = "NULLS FIRST"
		}
		orders = append(orders, term)
	}
	return orders
}
