package derive

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/planner/bound"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A SELECT that aggregates is split in three steps:
//
//  1. Its keys and aggregates are cut out of the parse tree, and the rest of the SELECT is rewritten to read them.
//  2. The two parts are put together again, and must have the same plan as the user's query (confirm). So a
//     mistake in step 1 can prevent the split, but can't produce a wrong answer.
//  3. Each aggregate is taken apart (aggregates.go), and the queries are written (stages.go).

// grouping holds the state that is needed to split a SELECT with aggregates into a partial query and a merge.
type grouping struct {
	*deriver
	*scope
	spot *spot

	keys       []node         // the expressions by which the SELECT groups
	keyed      map[string]int // maps a key's canonical text to its index in keys
	aggregates []*aggregate   // the aggregate calls, without duplicates
	found      map[string]int // maps a call's canonical text to its index in aggregates

	parts  parts
	values []distinctValue
	copies bool // the partial query makes several copies of each record; see values.go

	// The following fields are used only by the merge, because the partial query always groups by all keys. The
	// ints are indexes into keys.
	sets      [][]int  // the grouping sets; nil for a plain GROUP BY
	groupings [][]int  // the arguments of each call of GROUPING
	merged    []string // the merge's select items for aggregates with DISTINCT
}

// newGrouping returns a grouping for a SELECT that aggregates, and finds the SELECT's keys.
func (d *deriver) newGrouping(ctx context.Context, s *spot) (*grouping, error) {
	n := s.alone()
	base := d.columns
	if from := child(n, "from_table"); !isData(from) || len(list(from, "column_name_alias")) > 0 {
		var err error
		if base, err = d.describe(ctx, prependWith(selectNode([]any{star()}, from), withQueries(n)), d.columns); err != nil {
			return nil, unsplittable("its FROM can't stand alone")
		}
	}
	g := &grouping{
		deriver: d, scope: newScope(s.target, base), spot: s,
		keyed: map[string]int{}, found: map[string]int{}, parts: parts{seen: map[string]*part{}},
	}
	g.findKeys()
	return g, nil
}

// splitGroups splits a SELECT that aggregates.
func (d *deriver) splitGroups(ctx context.Context, s *spot, results []*workpb.Column) (*Derivation, error) {
	g, top, err := d.separateGroups(ctx, s, results)
	if err != nil {
		return nil, err
	}
	if err := g.takeAllApart(ctx); err != nil {
		return nil, err
	}
	return g.queries(ctx, top)
}

// separateGroups separates a SELECT's keys and aggregates from the rest, and confirms the result (steps 1 and 2 at
// the top of this file). It returns the rest as a SELECT that refers to the keys and aggregates as columns, and
// has no FROM yet.
func (d *deriver) separateGroups(ctx context.Context, s *spot, results []*workpb.Column) (*grouping, node, error) {
	m, err := s.bound.Modifiers()
	if err := cmp.Or(because(err), d.checkGroups(s, len(results))); err != nil {
		return nil, nil, err
	}
	g, err := d.newGrouping(ctx, s)
	if err != nil {
		return nil, nil, err
	}
	top := g.rewriteSelect(results, m.Orders)
	return g, top, g.confirm(ctx, top)
}

// checkGroups returns an error if a SELECT that aggregates can't be split.
func (d *deriver) checkGroups(s *spot, columns int) error {
	switch n := s.target; {
	case d.in.Endless && !d.windowed && s.bound.HasSets():
		return unsplittable("grouping sets need all records at once")
	case d.in.Endless && !d.windowed && s.bound.Windows:
		return unsplittable("a window function needs all records at once")
	case len(list(n, "select_list")) != columns || contains([]any{n["select_list"], n["having"]}, isClass("STAR")):
		return unsplittable("it selects aggregates without listing its other columns")
	}
	return because(s.bound.CheckGroups())
}

// rewriteSelect returns a copy of the SELECT that refers to its keys and aggregates as columns, and has no FROM
// yet. It adds the aggregates that it finds to g.
func (g *grouping) rewriteSelect(results []*workpb.Column, orders []bound.SortKey) node {
	items := make([]any, len(g.items))
	for i := range items {
		items[i] = aliased(g.overGroups(g.item(i)), results[i].GetName())
	}
	top := selectNode(items, nil)
	target := g.spot.target
	if having := child(target, "having"); having != nil {
		top["where_clause"] = g.overGroups(g.resolve(g.withItems(having)))
	}
	if qualify := child(target, "qualify"); qualify != nil {
		top["qualify"] = g.overGroups(g.resolve(qualify))
	}
	top["cte_map"], top["modifiers"] = target["cte_map"], copyValue(target["modifiers"])
	for _, m := range nodes(top, "modifiers") {
		if terms := nodes(m, "orders"); len(terms) > 0 {
			m["orders"] = g.orders(terms, orders)
		}
	}
	return top
}

// confirm returns an unsplittable error unless the rewritten SELECT has the same plan as the original one.
func (g *grouping) confirm(ctx context.Context, top node) error {
	whole := copyOf(top)
	inner := g.unsplit()
	whole["cte_map"] = inner["cte_map"]
	inner["cte_map"] = node{"map": []any{}}
	whole["from_table"] = subqueryRef(inner, "merged")
	// With grouping sets, the tree and the plan must have the same number of keys. If the plan treats two of the
	// tree's keys as one, the merge would wrongly distinguish them.
	sameKeys := g.sets == nil || len(g.keys) == g.spot.bound.Keys()
	if plan, err := g.boundPlan(ctx, whole); err == nil && sameKeys && plan.Same(g.spot.plan) {
		return nil
	} else if ctx.Err() != nil {
		return ctx.Err()
	}
	for _, name := range g.spot.bound.Aggregates() {
		if !slices.ContainsFunc(g.aggregates, func(a *aggregate) bool { return a.name == name }) {
			return unsplittable(name + " is called through a macro, a subquery or another name, and so can't be computed in parts")
		}
	}
	return unsplittable("its keys and aggregates can't be separated from the rest without changing its meaning")
}

// unsplit returns a query that computes the keys and aggregates over all records at once. Its columns have the
// same names as in the merge.
func (g *grouping) unsplit() node {
	items := g.namedKeys()
	terms := []any{}
	for i := range g.keys {
		terms = append(terms, integer(i+1))
	}
	for i, a := range g.aggregates {
		items = append(items, aliased(copyOf(a.node), aggregateName(i)))
	}
	for i, keys := range g.groupings {
		var arguments []any
		for _, key := range keys {
			arguments = append(arguments, aliased(copyOf(g.keys[key]), ""))
		}
		items = append(items, node{"class": "OPERATOR", "type": "GROUPING_FUNCTION", "alias": groupingName(i), "children": arguments})
	}
	query := g.selecting(append(items, aliased(call("count_star"), "__n")))
	sets := g.sets
	if sets == nil && len(terms) > 0 {
		sets = [][]int{make([]int, len(terms))}
		for i := range terms {
			sets[0][i] = i
		}
	}
	query["group_expressions"] = terms
	query["group_sets"] = []any{}
	for _, set := range sets {
		query["group_sets"] = append(list(query, "group_sets"), listOf(set))
	}
	return query
}

// namedKeys returns a select item for each key, with an alias such as __k0.
func (g *grouping) namedKeys() (items []node) {
	for i, key := range g.keys {
		items = append(items, aliased(copyOf(key), keyName(i)))
	}
	return items
}

// groupsByAll reports whether a SELECT has GROUP BY ALL.
func groupsByAll(n node) bool { return text(n, "aggregate_handling") == "FORCE_AGGREGATES" }

// findKeys collects the SELECT's grouping keys, as expressions over the columns of its FROM clause.
func (g *grouping) findKeys() {
	if groupsByAll(g.spot.target) {
		for i := range g.items {
			if g.spot.bound.IsKey(i) {
				g.addKey(g.item(i))
			}
		}
		return
	}
	var keys []int // for each GROUP BY term, its index in g.keys
	for _, e := range nodes(g.spot.target, "group_expressions") {
		if n := number(child(e, "value")["value"]); class(e) == "CONSTANT" && n >= 1 && n <= len(g.items) {
			keys = append(keys, g.addKey(g.item(n-1)))
		} else {
			keys = append(keys, g.addKey(g.resolve(e)))
		}
	}
	if !g.spot.bound.HasSets() {
		return
	}
	for _, terms := range elements[[]any](g.spot.target, "group_sets") {
		set := []int{}
		for _, term := range terms {
			set = append(set, keys[number(term)])
		}
		g.sets = append(g.sets, set)
	}
}

// addKey returns the index of a key, adding the key if it is new.
func (g *grouping) addKey(e node) int {
	name := canonical(e)
	if _, known := g.keyed[name]; !known {
		g.keyed[name] = len(g.keys)
		g.keys = append(g.keys, e)
	}
	return g.keyed[name]
}

// overGroups replaces the keys and aggregate calls in an expression with references to their columns, such as __k0
// and __a0. The expression's aliases must already be resolved.
func (g *grouping) overGroups(e node) node {
	return rewriteNode(e, func(n node) (node, bool) {
		if class(n) == "" {
			return n, false
		}
		switch key, isKey := g.keyed[canonical(n)]; {
		case isKey:
			n = aliased(column(keyName(key)), n["alias"])
		case g.isAggregate(n):
			n = aliased(column(aggregateName(g.addAggregate(n))), n["alias"])
		case kind(n) == "GROUPING_FUNCTION" && g.sets != nil:
			n = aliased(column(groupingName(g.addGrouping(n))), n["alias"])
		case class(n) == "SUBQUERY":
			if operand := child(n, "child"); operand != nil {
				n["child"] = g.overGroups(operand)
			}
		default:
			return n, false
		}
		return n, true
	})
}

func keyName(i int) string { return fmt.Sprintf("__k%d", i) }

func aggregateName(i int) string { return fmt.Sprintf("__a%d", i) }

func groupingName(i int) string { return fmt.Sprintf("__g%d", i) }

// synonyms lists the aggregates that have several names. If a query makes the same call under two names, DuckDB's
// plan shows only one of them.
var synonyms = strings.Fields(`count count_if countif avg mean fsum kahan_sum sumkahan var_samp variance stddev stddev_samp
	arg_min argmin min_by arg_max argmax max_by`)

// isAggregate reports whether n calls one of the aggregates in the plan.
func (g *grouping) isAggregate(n node) bool {
	name := functionName(n)
	return class(n) == "FUNCTION" && (slices.Contains(synonyms, name) || slices.Contains(g.spot.bound.Aggregates(), name))
}

// addAggregate returns the index of an aggregate call, and adds the call if it is new. Of the call, only the name,
// the arguments, DISTINCT and FILTER are kept.
func (g *grouping) addAggregate(n node) int {
	a := &aggregate{node: call(functionName(n), copyValue(list(n, "children")).([]any)...), name: functionName(n)}
	a.node["distinct"], a.node["filter"] = n["distinct"], copyValue(n["filter"])
	same := canonical(a.node)
	if _, known := g.found[same]; !known {
		g.found[same] = len(g.aggregates)
		g.aggregates = append(g.aggregates, a)
	}
	return g.found[same]
}

// addGrouping adds a call of GROUPING, and returns its index.
func (g *grouping) addGrouping(call node) int {
	var keys []int
	for _, e := range nodes(call, "children") {
		keys = append(keys, g.addKey(e))
	}
	g.groupings = append(g.groupings, keys)
	return len(g.groupings) - 1
}

// withItems returns a copy of the HAVING condition in which aliases are replaced by their select-list items.
// Outside of aggregates, an alias hides a column of the same name, unless that column is a grouping key.
func (g *grouping) withItems(having node) node {
	return rewriteNode(copyOf(having), func(n node) (node, bool) {
		i, named := g.aliases[plainName(n)]
		if !named {
			return n, class(n) == "SUBQUERY" || g.isAggregate(n)
		}
		if _, isKey := g.keyed[canonical(n)]; isKey && !groupsByAll(g.spot.target) {
			return n, true
		}
		return g.item(i), true
	})
}

// orders converts the plan's sort keys to ORDER BY terms. A column of the answer is written as its number, and any
// other key as the user's original term.
func (g *grouping) orders(terms []node, keys []bound.SortKey) (orders []any) {
	for i, key := range keys {
		e := integer(key.Column + 1)
		if key.Column < 0 && i < len(terms) {
			e = g.overGroups(g.resolve(child(terms[i], "expression")))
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
