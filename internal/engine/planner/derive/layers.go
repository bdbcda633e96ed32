package derive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/bound"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// If the groups and window functions of a SELECT have no key in common, the SELECT is computed in layers: first
// the groups, and then the windows, one key at a time. Each layer is a stored subquery with its own exchange. The
// rewritten SELECT must have the same plan as the original, so a mistake here can prevent the layering, but can't
// produce a wrong answer.

// storeLayers adds stages for all layers of a SELECT except the last, and rewrites the SELECT to read their
// output.
func (s *spreader) storeLayers(ctx context.Context, query node) error {
	for mayHaveLayers(query) && s.readsLarge(query) && s.standsAlone(ctx, query) {
		top, err := s.overLayer(ctx, query)
		if _, cannot := errors.AsType[unsplittable](err); cannot {
			return ctx.Err()
		} else if err != nil {
			return err
		}
		if err := s.store(ctx, child(child(child(top, "from_table"), "subquery"), "node")); err != nil {
			return err
		}
		overwrite(query, top)
	}
	return nil
}

// mayHaveLayers reports whether a SELECT calls several window functions, or has both a window function and GROUP
// BY.
func mayHaveLayers(query node) bool {
	calls := len(windowCalls(query))
	groups := len(list(query, "group_sets")) > 0 || groupsByAll(query)
	return calls > 1 || calls == 1 && groups
}

const errOneLayer = unsplittable("the SELECT is one layer")

// overLayer returns an equivalent SELECT in which the first layer has become a subquery in FROM.
func (s *spreader) overLayer(ctx context.Context, query node) (node, error) {
	plan, err := s.boundPlan(ctx, query)
	if err != nil {
		return nil, err
	}
	results, err := s.describe(ctx, query, nil)
	if err != nil {
		return nil, err
	}
	layered := s.overWindows
	if plan.Select().Records != nil {
		layered = s.overAggregates
	}
	top, err := layered(ctx, copyOf(query), plan, results)
	if err != nil {
		return nil, err
	}
	if rewritten, err := s.boundPlan(ctx, top); err != nil || !rewritten.Same(plan) {
		return nil, errOneLayer
	}
	return top, nil
}

// overAggregates returns an equivalent SELECT in which the aggregation has become a subquery in FROM. It does so
// only if the groups are too large for one batch to merge, and returns errOneLayer otherwise.
func (s *spreader) overAggregates(ctx context.Context, query node, plan *bound.Plan, results []*workpb.Column) (node, error) {
	at := rootSpot(query, plan)
	oneKey := len(cmp.Or(at.bound.Rows, plan).Choices(make([]int64, len(tablesBelow(query))))) > 0
	if oneKey || !s.exceedsSlot("windows over groups", s.bytesOf(query)) {
		return nil, errOneLayer
	}
	g, top, err := s.separateGroups(ctx, at, results)
	if err == nil {
		top["from_table"] = subqueryRef(g.unsplit(), "merged")
	}
	return top, err
}

// windowCalls returns the calls of window functions in a SELECT.
func windowCalls(query node) (calls []node) {
	walkHere([]any{query["select_list"], query["qualify"], query["modifiers"]}, func(n node) bool {
		if class(n) == "WINDOW" {
			calls = append(calls, n)
		}
		return true
	})
	return calls
}

const layerName = "__layer"

// layer is the subquery that computes the windows of one key, and passes on the columns that are needed later.
type layer struct {
	*scope
	key   string // the canonical text of the PARTITION BY term that the layer's windows share
	inner []any  // the layer's select list
	// names has the name of each column in the layer's select list. known maps the canonical text of an expression
	// to the name of the column that holds it.
	names []string
	known map[string]string
}

// overWindows finds the PARTITION BY key that most window functions of a SELECT share. It returns an equivalent
// SELECT in which these functions are computed by a subquery in FROM.
func (s *spreader) overWindows(ctx context.Context, query node, _ *bound.Plan, results []*workpb.Column) (node, error) {
	from := child(query, "from_table")
	base, err := s.describe(ctx, selectNode([]any{star()}, from), nil)
	if err != nil {
		return nil, errOneLayer
	}
	l := &layer{scope: newScope(query, base), known: map[string]string{}}
	calls := windowCalls(query)
	l.key = l.firstKey(calls)
	if l.key == "" {
		return nil, errOneLayer
	}
	var items []node
	for i, item := range l.items {
		if class(item) != "STAR" {
			items = append(items, l.over(l.item(i)))
		} else if columns, err := s.describe(ctx, selectNode([]any{item}, from), nil); err == nil {
			items = append(items, l.passStar(item, columns)...)
		}
	}
	if len(items) != len(results) {
		return nil, errOneLayer
	}
	for i, c := range results {
		items[i]["alias"] = c.GetName()
	}
	top := selectNode(listOf(items), nil)
	top["qualify"], top["modifiers"] = l.overClause(query["qualify"], nil), l.overClause(query["modifiers"], results)
	if where := child(query, "where_clause"); where != nil {
		query["where_clause"] = l.resolve(where)
	}
	query["select_list"] = l.inner
	query["qualify"] = nil
	query["modifiers"] = []any{}
	top["from_table"] = subqueryRef(query, layerName)
	child(top, "from_table")["column_name_alias"] = listOf(l.names)
	if moved := len(windowCalls(query)); moved == 0 || moved >= len(calls) {
		return nil, errOneLayer
	}
	return top, nil
}

// firstKey returns the PARTITION BY term that the most calls share. It returns "" if layers would not help,
// because all calls share that term, or because some call needs all rows anyway.
func (l *layer) firstKey(calls []node) (first string) {
	counts := map[string]int{}
	for _, call := range calls {
		keys := partitionKeys(l.resolve(call))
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
	for _, term := range nodes(call, "partitions") {
		keys = append(keys, canonical(term))
	}
	return keys
}

// overClause rewrites the expressions of a clause so that they read the layer's columns. It leaves references to
// the SELECT's result columns, given in results, unchanged.
func (l *layer) overClause(clause any, results []*workpb.Column) any {
	return rewrite(clause, func(n node) (node, bool) {
		if class(n) == "" || hasColumn(results, plainName(n)) {
			return n, false
		}
		return l.over(l.resolve(n)), true
	})
}

// over rewrites an expression so that it reads the layer's columns. The expression's aliases must already be
// resolved.
func (l *layer) over(e node) node {
	return rewriteNode(e, func(n node) (node, bool) {
		switch class(n) {
		case "WINDOW":
			if slices.Contains(partitionKeys(n), l.key) {
				return l.pass(n), true
			}
		case "COLUMN_REF":
			if first := fold(names(n)[0]); l.base[first] || l.tables[first] {
				return l.pass(n), true
			}
		case "SUBQUERY":
			if operand := child(n, "child"); operand != nil {
				n["child"] = l.over(operand)
			}
			return n, true
		}
		return n, false
	})
}

// pass returns the layer's column for an expression, adding the column if it is new.
func (l *layer) pass(e node) node {
	same := canonical(e)
	if l.known[same] == "" || anywhere(e, isVolatile) {
		name := "__window"
		if parts := names(e); len(parts) > 0 {
			name = parts[len(parts)-1]
		}
		l.known[same] = l.addName(name)
		l.inner = append(l.inner, aliased(copyOf(e), l.known[same]))
	}
	return aliased(column(layerName, l.known[same]), e["alias"])
}

// passStar adds a star to the layer's select list. It returns an expression for each of the star's columns, which
// reads that column from the layer. A REPLACE clause is applied outside the layer, because it may contain window
// functions, or fail on rows that QUALIFY drops.
func (l *layer) passStar(item node, columns []*workpb.Column) (refs []node) {
	replaced := nodes(item, "replace_list")
	item["replace_list"] = []any{}
	l.inner = append(l.inner, item)
	for _, c := range columns {
		name := l.addName(c.GetName())
		refs = append(refs, column(layerName, name))
		if plainStar(item) && !l.shared[fold(c.GetName())] {
			l.known[canonical(column(c.GetName()))] = name
		}
	}
	for _, e := range replaced {
		if i := slices.IndexFunc(columns, func(c *workpb.Column) bool { return sameName(c.GetName(), text(e, "key")) }); i >= 0 {
			refs[i] = l.over(l.resolve(child(e, "value")))
		}
	}
	return refs
}

// addName picks a unique name for the layer's next column. It stays close to the wanted name, because the user may
// see it as a key in the job's plan.
func (l *layer) addName(wanted string) string {
	name := wanted
	for i := 1; hasName(l.names, name); i++ {
		name = fmt.Sprint(wanted, "_", i)
	}
	l.names = append(l.names, name)
	return name
}
