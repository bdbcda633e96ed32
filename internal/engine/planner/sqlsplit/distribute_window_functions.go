package sqlsplit

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stage can be divided by only one key. If the groups and window functions of a SELECT have no key in common, the
// SELECT is therefore computed in layers: first the groups, and then the windows, one key at a time. Each layer is a
// materialized subquery with its own exchange. For example, given rank() OVER (PARTITION BY a) and sum(x) OVER
// (PARTITION BY b), a subquery that is divided by a computes the ranks, and the outer SELECT is divided by b.
//
// The rewritten SELECT must have the same plan as the original, so a mistake here can prevent the layering, but can't
// produce a wrong result.

// materializeWindowLayers adds stages for all layers of a SELECT except the last, and rewrites the SELECT to read their
// output.
func (s *stagePlanner) materializeWindowLayers(ctx context.Context, query node) error {
	for mayNeedWindowLayers(query) && s.readsLargeInput(query) && s.isUncorrelated(ctx, query) {
		top, err := s.extractFirstLayer(ctx, query)
		if isUnsplittable(err) {
			return ctx.Err()
		}
		if err != nil {
			return err
		}
		if err := s.materialize(ctx, child(child(child(top, "from_table"), "subquery"), "node")); err != nil {
			return err
		}
		overwriteNode(query, top)
	}
	return nil
}

// mayNeedWindowLayers reports whether a SELECT calls several window functions, or has both a window function and GROUP
// BY.
func mayNeedWindowLayers(query node) bool {
	calls := len(windowFunctionCalls(query))
	groups := len(listField(query, "group_sets")) > 0 || groupsByAll(query)
	return calls > 1 || calls == 1 && groups
}

const errNoLayerToExtract = unsplittableError("the SELECT is one layer")

// extractFirstLayer returns an equivalent SELECT in which the first layer has become a subquery in FROM.
func (s *stagePlanner) extractFirstLayer(ctx context.Context, query node) (node, error) {
	plan, err := s.boundPlan(ctx, query)
	if err != nil {
		return nil, err
	}
	results, err := s.resultColumns(ctx, query, nil)
	if err != nil {
		return nil, err
	}

	layered := s.extractWindowSubquery
	if plan.OutermostSelect().AggregateInput != nil {
		layered = s.extractAggregateSubquery
	}
	top, err := layered(ctx, cloneNode(query), plan, results)
	if err != nil {
		return nil, err
	}
	if rewritten, err := s.boundPlan(ctx, top); err != nil || !rewritten.IsEquivalent(plan) {
		return nil, errNoLayerToExtract
	}
	return top, nil
}

// extractAggregateSubquery returns an equivalent SELECT in which the aggregation has become a subquery in FROM. It does
// so only if the groups are too large for one batch to merge, and returns errNoLayerToExtract otherwise.
func (s *stagePlanner) extractAggregateSubquery(
	ctx context.Context, query node, plan *logicalplan.Plan, results []*workpb.Column,
) (node, error) {
	at := rootSplitPoint(query, plan)
	// Layers are unnecessary if some partitioning suits both the groups and the windows. Table sizes are irrelevant
	// here.
	oneKey := len(cmp.Or(at.boundSelect.ModifierInput, plan).ValidPartitionings(make([]int64, len(allTableRefs(query))))) > 0
	if oneKey || !s.exceedsSlotMemory("windows over groups", s.totalTableBytes(query)) {
		return nil, errNoLayerToExtract
	}

	g, top, err := s.separateAggregates(ctx, at, results)
	if err != nil {
		return nil, err
	}
	top["from_table"] = subqueryRef(g.unsplitAggregateQuery(), "merged")
	return top, nil
}

// windowFunctionCalls returns the calls of window functions in a SELECT.
func windowFunctionCalls(query node) (calls []node) {
	walkSkippingSubqueries([]any{query["select_list"], query["qualify"], query["modifiers"]}, func(n node) bool {
		if nodeClass(n) == "WINDOW" {
			calls = append(calls, n)
		}
		return true
	})
	return calls
}

const windowSubqueryAlias = "__layer"

// windowSubquery is the subquery that computes the windows of one key, and passes on the columns that are needed later.
type windowSubquery struct {
	*selectScope
	partitionKey string // the canonical text of the PARTITION BY term that the layer's windows share
	selectList   []any  // the layer's select list
	// columnNames has the name of each column in the layer's select list. columnByExpr maps the canonical text of an
	// expression to the name of the column that holds it.
	columnNames  []string
	columnByExpr map[string]string
}

// extractWindowSubquery finds the PARTITION BY key that most window functions of a SELECT share. It returns an
// equivalent SELECT in which these functions are computed by a subquery in FROM.
func (s *stagePlanner) extractWindowSubquery(
	ctx context.Context, query node, _ *logicalplan.Plan, results []*workpb.Column,
) (node, error) {
	from := child(query, "from_table")
	base, err := s.resultColumns(ctx, selectNode([]any{starNode()}, from), nil)
	if err != nil {
		return nil, errNoLayerToExtract
	}

	layer := &windowSubquery{selectScope: newSelectScope(query, base), columnByExpr: map[string]string{}}
	calls := windowFunctionCalls(query)
	layer.partitionKey = layer.mostSharedPartitionKey(calls)
	if layer.partitionKey == "" {
		return nil, errNoLayerToExtract
	}

	// Build the outer SELECT. Rewriting its expressions also fills the subquery's select list.
	var items []node
	for i, item := range layer.selectItems {
		if nodeClass(item) != "STAR" {
			items = append(items, layer.rewriteOuterExpr(layer.resolvedItem(i)))
		} else if columns, err := s.resultColumns(ctx, selectNode([]any{item}, from), nil); err == nil {
			items = append(items, layer.subqueryColumnsForStar(item, columns)...)
		}
	}
	if len(items) != len(results) {
		return nil, errNoLayerToExtract
	}
	for i, c := range results {
		items[i]["alias"] = c.GetName()
	}
	top := selectNode(toAnySlice(items), nil)
	top["qualify"], top["modifiers"] = layer.rewriteOuterClause(query["qualify"], nil), layer.rewriteOuterClause(query["modifiers"], results)

	// The original SELECT becomes the subquery. It must compute some of the window functions, but not all.
	if where := child(query, "where_clause"); where != nil {
		query["where_clause"] = layer.resolveAliases(where)
	}
	query["select_list"] = layer.selectList
	query["qualify"] = nil
	query["modifiers"] = []any{}
	top["from_table"] = subqueryRef(query, windowSubqueryAlias)
	child(top, "from_table")["column_name_alias"] = toAnySlice(layer.columnNames)
	if moved := len(windowFunctionCalls(query)); moved == 0 || moved >= len(calls) {
		return nil, errNoLayerToExtract
	}
	return top, nil
}

// mostSharedPartitionKey returns the PARTITION BY term that the most calls share. It returns "" if layers would not
// help, because all calls share that term, or because some call needs all rows anyway.
func (w *windowSubquery) mostSharedPartitionKey(calls []node) (first string) {
	counts := map[string]int{}
	for _, call := range calls {
		keys := partitionKeys(w.resolveAliases(call))
		if len(keys) == 0 {
			return ""
		}
		for _, key := range keys {
			counts[key]++
			if counts[key] > counts[first] {
				first = key
			}
		}
	}
	if counts[first] >= len(calls) {
		return ""
	}
	return first
}

// partitionKeys returns the canonical texts of a window's PARTITION BY.
func partitionKeys(call node) (keys []string) {
	for _, term := range childNodes(call, "partitions") {
		keys = append(keys, canonicalText(term))
	}
	return keys
}

// rewriteOuterClause rewrites the expressions of a clause so that they read the layer's columns. It leaves references
// to the SELECT's result columns, given in results, unchanged.
func (w *windowSubquery) rewriteOuterClause(clause any, results []*workpb.Column) any {
	return rewriteTree(clause, func(n node) (node, bool) {
		if nodeClass(n) == "" || hasColumn(results, unqualifiedColumnName(n)) {
			return n, false
		}
		return w.rewriteOuterExpr(w.resolveAliases(n)), true
	})
}

// rewriteOuterExpr rewrites an expression so that it reads the layer's columns. The expression's aliases must already
// be resolved.
func (w *windowSubquery) rewriteOuterExpr(e node) node {
	return rewriteNode(e, func(n node) (node, bool) {
		switch nodeClass(n) {
		case "WINDOW":
			if slices.Contains(partitionKeys(n), w.partitionKey) {
				return w.subqueryColumnFor(n), true
			}
		case "COLUMN_REF":
			if first := foldCase(columnRefParts(n)[0]); w.fromColumns[first] || w.fromTables[first] {
				return w.subqueryColumnFor(n), true
			}
		case "SUBQUERY":
			if operand := child(n, "child"); operand != nil {
				n["child"] = w.rewriteOuterExpr(operand)
			}
			return n, true
		}
		return n, false
	})
}

// subqueryColumnFor returns a reference to the subquery's column for an expression, and adds the column if it is new. A
// volatile expression gets a new column each time, because each occurrence has its own value.
func (w *windowSubquery) subqueryColumnFor(e node) node {
	same := canonicalText(e)
	if w.columnByExpr[same] == "" || anyNode(e, isVolatile) {
		name := "__window"
		if parts := columnRefParts(e); len(parts) > 0 {
			name = parts[len(parts)-1]
		}
		w.columnByExpr[same] = w.addUniqueColumnName(name)
		w.selectList = append(w.selectList, setAlias(cloneNode(e), w.columnByExpr[same]))
	}
	return setAlias(columnRef(windowSubqueryAlias, w.columnByExpr[same]), e["alias"])
}

// subqueryColumnsForStar adds a star to the layer's select list. It returns an expression for each of the star's
// columns, which reads that column from the layer. A REPLACE clause is applied outside the layer, because it may
// contain window functions, or fail on rows that QUALIFY drops.
func (w *windowSubquery) subqueryColumnsForStar(item node, columns []*workpb.Column) (refs []node) {
	replaced := childNodes(item, "replace_list")
	item["replace_list"] = []any{}
	w.selectList = append(w.selectList, item)
	for _, c := range columns {
		name := w.addUniqueColumnName(c.GetName())
		refs = append(refs, columnRef(windowSubqueryAlias, name))
		if isPlainStar(item) && !w.multiTableColumns[foldCase(c.GetName())] {
			w.columnByExpr[canonicalText(columnRef(c.GetName()))] = name
		}
	}

	for _, e := range replaced {
		if i := slices.IndexFunc(columns, func(c *workpb.Column) bool { return sameName(c.GetName(), stringField(e, "key")) }); i >= 0 {
			refs[i] = w.rewriteOuterExpr(w.resolveAliases(child(e, "value")))
		}
	}
	return refs
}

// addUniqueColumnName picks a unique name for the layer's next column. It stays close to the wanted name, because the
// user may see it as a key in the job's plan.
func (w *windowSubquery) addUniqueColumnName(wanted string) string {
	name := wanted
	for i := 1; hasName(w.columnNames, name); i++ {
		name = fmt.Sprint(wanted, "_", i)
	}
	w.columnNames = append(w.columnNames, name)
	return name
}
