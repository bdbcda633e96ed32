package derive

import (
	"context"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// grouping is the state of splitting a SELECT that aggregates.
type grouping struct {
	*deriver
	*scope
	spot *spot

	keys       []node         // the expressions that it groups by
	keyed      map[string]int // indexes in keys, by canonical text
	byAll      bool           // the keys come from GROUP BY ALL
	aggregates []*aggregate   // each once
	found      map[string]int // indexes in aggregates, by canonical text

	parts    parts
	distinct *aggregate // whose argument's distinct values the partials carry; may be nil

	// Partials group by all keys, and only the merge has these.
	sets      []string // the grouping sets; nil for a plain GROUP BY
	groupings []string // the names of the calls of GROUPING
	merged    []string // those calls, and the aggregates of distinct values
}

// newGrouping starts to split a SELECT that aggregates. It refuses correlated subqueries.
func (d *deriver) newGrouping(ctx context.Context, s *spot) (*grouping, error) {
	n, base := s.alone(), d.columns
	var subqueries []node
	walkHere([]any{n["select_list"], n["having"], n["modifiers"]}, func(e node) bool {
		if class(e) == "SUBQUERY" {
			subqueries = append(subqueries, child(child(e, "subquery"), "node"))
		}
		return true
	})
	for _, query := range subqueries {
		if _, err := d.describe(ctx, prependWith(query, withQueries(n)), d.columns); err != nil {
			return nil, unsplittable("a subquery refers to the outer query")
		}
	}
	if from := child(n, "from_table"); !isData(from) || len(list(from, "column_name_alias")) > 0 {
		var err error
		if base, err = d.describe(ctx, prependWith(selectNode([]any{star()}, from), withQueries(n)), d.columns); err != nil {
			return nil, unsplittable("its FROM can't stand alone")
		}
	}
	return &grouping{
		deriver: d, scope: newScope(s.target, base), spot: s,
		keyed: map[string]int{}, found: map[string]int{}, parts: parts{seen: map[string]*part{}},
	}, nil
}

// splitGroups splits a SELECT that aggregates.
func (d *deriver) splitGroups(ctx context.Context, s *spot, results []*pb.Column) (*Derivation, error) {
	if err := d.checkGroups(s.target); err != nil {
		return nil, err
	}
	g, err := d.newGrouping(ctx, s)
	if err != nil {
		return nil, err
	}
	if len(g.items) != len(results) {
		return nil, unsplittable("it selects aggregates without listing its other columns")
	}
	if _, err := readModifiers(s.target); err != nil {
		return nil, err
	}
	top := g.rewriteSelect(results)
	if g.failed != nil {
		return nil, g.failed
	}
	if err := g.takeAllApart(ctx); err != nil {
		return nil, err
	}
	return g.queries(ctx, top)
}

// checkGroups returns why a SELECT that aggregates can't be split; nil if it can.
func (d *deriver) checkGroups(n node) error {
	switch {
	case hasSets(n) && d.in.Endless:
		return unsplittable("grouping sets need all records at once")
	case contains(n["select_list"], isClass("STAR")) || contains(n["having"], isClass("STAR")):
		return unsplittable("it selects aggregates without listing its other columns")
	case contains([]any{n["select_list"], n["group_expressions"], n["having"]}, isClass("COLLATE")):
		return unsplittable("a collation can't be carried from batch to batch")
	}
	return nil
}

// hasSets reports whether a SELECT has ROLLUP, CUBE or GROUPING SETS.
func hasSets(n node) bool {
	sets := list(n, "group_sets")
	return len(sets) > 1 || len(sets) == 1 && len(sets[0].([]any)) != len(list(n, "group_expressions"))
}

// rewriteSelect collects the keys and aggregates, and returns the SELECT over them, without a FROM.
func (g *grouping) rewriteSelect(results []*pb.Column) node {
	g.findKeys()
	items := make([]any, len(g.items))
	for i := range items {
		items[i] = aliased(g.overGroups(g.item(i)), results[i].GetName())
	}
	top := selectNode(items, nil)
	if having := child(g.spot.target, "having"); having != nil {
		top["where_clause"] = g.having(having)
	}
	top["cte_map"], top["modifiers"] = g.spot.target["cte_map"], g.modifiers()
	return top
}

// findKeys resolves the terms of GROUP BY.
func (g *grouping) findKeys() {
	if g.byAll = text(g.spot.target, "aggregate_handling") == "FORCE_AGGREGATES"; g.byAll {
		g.groupByAll()
		return
	}
	terms := nodes(g.spot.target, "group_expressions")
	for _, e := range terms {
		g.addKey(g.key(e))
	}
	if !hasSets(g.spot.target) {
		return
	}
	twin := func(n node) bool { // as k and a.k after USING (k)
		parts := names(n)
		return len(parts) > 1 && anywhere(listOf(g.keys), func(other node) bool { return plainName(other) == fold(parts[len(parts)-1]) })
	}
	if len(g.keys) != len(terms) || anywhere(listOf(g.keys), twin) {
		g.fail("its grouping sets name a key in several ways")
	}
	for _, set := range elements[[]any](g.spot.target, "group_sets") {
		var keys []string
		for _, index := range set {
			keys = append(keys, quote(keyName(number(index))))
		}
		g.sets = append(g.sets, "("+strings.Join(keys, ", ")+")")
	}
}

// addGrouping returns the name of the merge's column for a call of GROUPING.
func (g *grouping) addGrouping(call node) string {
	var keys []string
	for _, e := range nodes(call, "children") {
		key, isKey := g.keyed[canonical(e)]
		if keys = append(keys, quote(keyName(key))); !isKey {
			g.fail("an argument of GROUPING is not understood")
		}
	}
	name := fmt.Sprintf("__g%d", len(g.groupings))
	g.groupings = append(g.groupings, name)
	g.merged = append(g.merged, fmt.Sprintf("GROUPING(%s) AS %s", strings.Join(keys, ", "), name))
	return name
}

// groupByAll groups by all items that read a column and have no aggregate.
func (g *grouping) groupByAll() {
	aggregates := false
	for i := range g.items {
		switch e := g.item(i); {
		case contains(e, g.natures.isAggregate):
			aggregates = true
		case contains(e, isClass("COLUMN_REF")):
			g.addKey(e)
		}
	}
	if len(g.keys) == 0 && !aggregates {
		g.fail("GROUP BY ALL finds nothing to group by")
	}
}

// key resolves one term of GROUP BY: an item's number, a column, an item's name, or an expression.
func (g *grouping) key(e node) node {
	if n, err := constant(e); err == nil && n >= 1 && int(n) <= len(g.items) {
		return g.item(int(n) - 1)
	}
	return g.resolve(e)
}

func (g *grouping) addKey(e node) {
	if contains(e, isUnnest) || contains(e, g.natures.isAggregate) || contains(e, isClass("SUBQUERY")) {
		g.fail("its GROUP BY can't be analyzed")
	}
	name := canonical(e)
	if _, known := g.keyed[name]; !known {
		g.keyed[name], g.keys = len(g.keys), append(g.keys, e)
	}
}

// overGroups rewrites a resolved expression into one over keys and aggregates.
func (g *grouping) overGroups(e node) node {
	return rewriteNode(e, func(n node) (node, bool) {
		if class(n) == "" {
			return n, false
		}
		switch key, isKey := g.keyed[canonical(n)]; {
		case isKey:
			n = aliased(column(keyName(key)), n["alias"])
		case g.natures.isAggregate(n):
			n = aliased(column(aggregateName(g.addAggregate(n))), n["alias"])
		case class(n) == "SUBQUERY":
			if operand := child(n, "child"); operand != nil {
				n["child"] = g.overGroups(operand)
			}
		case class(n) == "COLUMN_REF":
			g.fail(unsplittable("a column is neither grouped nor aggregated: " + strings.Join(names(n), ".")))
		case slices.Contains([]string{"LAMBDA", "STAR", "POSITIONAL_REFERENCE", "COLLATE"}, class(n)), class(n) == "WINDOW" && g.byAll:
			g.fail("an expression over its aggregates is not understood")
		case kind(n) == "GROUPING_FUNCTION" && g.sets == nil:
			g.fail("it calls GROUPING without grouping sets")
		case kind(n) == "GROUPING_FUNCTION":
			n = aliased(column(g.addGrouping(n)), n["alias"])
		default:
			return n, false
		}
		return n, true
	})
}

func keyName(i int) string { return fmt.Sprintf("__k%d", i) }

func aggregateName(i int) string { return fmt.Sprintf("__a%d", i) }

// addAggregate returns the index of an aggregate, which it adds if it is new.
func (g *grouping) addAggregate(n node) int {
	a := &aggregate{node: aliased(copyOf(n), ""), name: functionName(n)}
	switch {
	case len(nodes(child(n, "order_bys"), "orders")) > 0:
		g.fail(unsplittable(a.name + " depends on the order of all records"))
	case n["export_state"] == true:
		g.fail("the state of an aggregate can't be carried from batch to batch")
	case text(n, "schema") != "" && text(n, "schema") != "main", text(n, "catalog") != "":
		g.fail("it names an aggregate by its schema")
	case idempotent[a.name]:
		a.node["distinct"] = false
	}
	same := canonical(a.node)
	if _, known := g.found[same]; !known {
		g.found[same], g.aggregates = len(g.aggregates), append(g.aggregates, a)
	}
	return g.found[same]
}

// having rewrites HAVING. A name there means a key first, and then an item. GROUP BY ALL reverses that
// order, and also groups by the columns of such an item.
func (g *grouping) having(e node) node {
	e = rewriteNode(copyOf(e), func(n node) (node, bool) {
		name := plainName(n)
		if name == "" {
			return n, class(n) == "SUBQUERY" || g.natures.isAggregate(n)
		}
		if _, isKey := g.keyed[canonical(n)]; isKey && !g.byAll {
			return n, true
		}
		i := g.itemNamed(name)
		if i < 0 {
			return n, true
		}
		if g.byAll && class(g.items[i]) != "COLUMN_REF" && !contains(g.items[i], g.natures.isAggregate) {
			g.fail(unsplittable("GROUP BY ALL takes " + name + " in HAVING for another group"))
		}
		return g.item(i), true
	})
	return g.overGroups(g.resolve(e))
}
