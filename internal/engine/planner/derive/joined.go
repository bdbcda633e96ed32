package derive

import (
	"context"
	"maps"
	"regexp"
	"slices"

	"github.com/millrace/millrace/internal/engine/reader"
)

// joined is a qualified SELECT, seen as tables and conditions. Its tables are known by their aliases, and
// include subqueries and functions.
type joined struct {
	// query has the conditions of its inner joins in its WHERE, except for those inside an outer join's optional side.
	query   node
	tables  []string
	refs    map[string]node
	columns map[string][]string
	// needs has, for each table, those without which it can't be joined, as the left side of its left join.
	needs map[string][]string
	// sides are the optional sides of outer joins, and the parts of these.
	sides []subjoin
	// groupKeys are the expressions by which it groups or partitions its rows.
	groupKeys []node
}

// subjoin is a part of a SELECT that can be computed first.
type subjoin struct {
	tables []string
	// optional means that an outer join may replace its rows by NULLs, so that the WHERE can't filter it.
	optional bool
	// tests are the indexes of the conditions with large subqueries that it applies, beside all other conditions on it.
	tests []int
	// value is a large subquery in the select list or in an OR that it computes; nil for none.
	value node
}

// readJoins rewrites a SELECT in place, and describes it.
func (s *spreader) readJoins(ctx context.Context, query node) *joined {
	j := &joined{query: query, columns: s.qualify(ctx, query), refs: map[string]node{}, needs: map[string][]string{}}
	from := child(query, "from_table")
	for _, leaf := range leavesOf(from) {
		name := alias(leaf)
		j.tables, j.refs[name], j.needs[name] = append(j.tables, name), leaf, j.named(leaf)
	}
	setWhere(query, append(j.takeConditions(from, false), whereOf(query)...))
	return j
}

func whereOf(query node) []node { return conjuncts(child(query, "where_clause")) }

func setWhere(query node, conditions []node) {
	if query["where_clause"] = nil; len(conditions) > 0 {
		query["where_clause"] = conjunction(conditions)
	}
}

func aliasesIn(from node) (aliases []string) {
	for _, leaf := range leavesOf(from) {
		aliases = append(aliases, alias(leaf))
	}
	return aliases
}

// takeConditions removes the conditions that can move to the WHERE from a part of the FROM, and returns them. It
// notes the needs and the sides of the other joins.
func (j *joined) takeConditions(n node, optional bool) []node {
	if optional {
		j.sides = append(j.sides, subjoin{tables: aliasesIn(n), optional: true})
	}
	if kind(n) != "JOIN" {
		return nil
	}
	how, ref, on := text(n, "join_type"), text(n, "ref_type"), child(n, "condition")
	inner := how == "INNER" && (ref == "REGULAR" || ref == "CROSS") && !anywhere(on, isVolatile)
	full := how == "FULL" || how == "RIGHT" || ref == "POSITIONAL"
	taken := append(j.takeConditions(child(n, "left"), optional || full), j.takeConditions(child(n, "right"), optional || !inner)...)
	if inner && !optional {
		n["condition"], n["ref_type"] = nil, "CROSS"
		return append(taken, conjuncts(on)...)
	}
	together := aliasesIn(child(n, "right"))
	if full {
		together = aliasesIn(n)
	}
	for _, name := range together {
		j.needs[name] = slices.Concat(j.needs[name], together, j.named(on))
	}
	return taken
}

// tableOf returns the table of a column reference; "" for any other node.
func (j *joined) tableOf(n node) string {
	if parts := names(n); len(parts) > 1 && j.columns[parts[0]] != nil {
		return parts[0]
	}
	return ""
}

// named returns the tables whose columns v names.
func (j *joined) named(v any) (tables []string) {
	for n := range objects(v) {
		if name := j.tableOf(n); name != "" && !slices.Contains(tables, name) {
			tables = append(tables, name)
		}
	}
	return tables
}

// isOver reports whether an expression seems to depend only on one row of each of some tables.
func (j *joined) isOver(e node, tables []string) bool {
	other := func(n node) bool {
		return class(n) == "COLUMN_REF" && j.tableOf(n) == "" || class(n) == "STAR" || class(n) == "WINDOW"
	}
	named := j.named(e)
	return len(named) > 0 && isSubset(named, tables) && !contains(e, other) && !anywhere(e, isVolatile)
}

func isSubset(some, of []string) bool {
	return !slices.ContainsFunc(some, func(name string) bool { return !slices.Contains(of, name) })
}

func isEquality(n node) bool {
	return kind(n) == "COMPARE_EQUAL" || kind(n) == "COMPARE_NOT_DISTINCT_FROM"
}

// prune returns a copy of a FROM with other leaves. It leaves out those for which replace returns nil.
func prune(from node, replace func(leaf node) node) node {
	if kind(from) != "JOIN" {
		return replace(from)
	}
	left, right := prune(child(from, "left"), replace), prune(child(from, "right"), replace)
	switch {
	case left == nil:
		return right
	case right == nil:
		return left
	}
	join := maps.Clone(from)
	join["left"], join["right"], join["condition"] = left, right, copyValue(from["condition"])
	return join
}

// nest returns a copy of a SELECT in which a subjoin is the subquery inner, in the place of one of its tables. It
// also reports whether that subquery computes keys.
func (s *spreader) nest(j *joined, part subjoin, place string) (outer, inner node, computes bool) {
	outer, inner = copyOf(j.query), selectNode(nil, nil)
	from, ref := child(outer, "from_table"), subqueryRef(nil, s.newName())
	inner["from_table"] = prune(from, func(leaf node) node {
		if slices.Contains(part.tables, alias(leaf)) {
			return leaf
		}
		return nil
	})
	outer["from_table"] = prune(from, func(leaf node) node {
		if alias(leaf) == place {
			return ref
		} else if slices.Contains(part.tables, alias(leaf)) {
			return nil
		}
		return leaf
	})
	var moved, rest []node
	for i, c := range whereOf(outer) {
		wanted := !s.readsLarge(c) || slices.Contains(part.tests, i)
		if wanted && !part.optional && j.isOver(c, part.tables) {
			moved = append(moved, c)
		} else {
			rest = append(rest, c)
		}
	}
	setWhere(inner, moved)
	setWhere(outer, rest)
	keys := j.keysOver(outer, ref, part)
	inner["select_list"] = j.export(outer, alias(ref), part.tables, keys)
	child(ref, "subquery")["node"] = inner
	return outer, inner, len(keys) > 0
}

// keysOver returns the expressions over a subjoin by which the rest of a SELECT joins or groups. Only a
// column can be the key of an exchange. Ref is the subjoin's place.
func (j *joined) keysOver(outer, ref node, part subjoin) (keys []node) {
	isKey := func(e node) bool {
		isColumn := class(e) == "COLUMN_REF" && len(names(e)) <= 2
		return !isColumn && j.isOver(e, part.tables) && !anywhere(e, isClass("SUBQUERY"))
	}
	conditions := []any{outer["from_table"], outer["where_clause"]}
	if part.optional {
		conditions = []any{find(outer, func(n node) bool { return sameNode(n, ref) })[0].parent.node["condition"]}
	}
	for n := range objects(conditions) {
		left, right := child(n, "left"), child(n, "right")
		if isEquality(n) && anywhere(left, isClass("COLUMN_REF")) && anywhere(right, isClass("COLUMN_REF")) {
			keys = append(keys, left, right)
		} else if text(n, "comparison_type") == "COMPARE_EQUAL" { // IN
			keys = append(keys, child(n, "child"))
		}
	}
	keys = slices.DeleteFunc(keys, func(e node) bool { return part.value != nil || !isKey(e) }) // they may be inside the value
	if len(part.tables) < len(j.tables) {
		return keys
	}
	wanted := map[string]bool{canonical(part.value): true}
	for _, e := range j.groupKeys {
		wanted[canonical(e)] = isKey(e)
	}
	walkHere([]any{outer["select_list"], outer["where_clause"], outer["group_expressions"], outer["having"], outer["qualify"], outer["modifiers"]}, func(n node) bool {
		found := class(n) != "" && wanted[canonical(n)]
		if found {
			keys = append(keys, n)
		}
		return !found
	})
	return keys
}

// groupKeys returns the expressions in the GROUP BY of a SELECT, or else in its PARTITION BY clauses.
func (s *spreader) groupKeys(ctx context.Context, query node) (keys []node) {
	plan, err := s.boundPlan(ctx, query)
	if err != nil {
		return nil
	}
	if outer := plan.Select(); outer.Records != nil {
		for i, item := range nodes(query, "select_list") {
			if outer.IsKey(i) {
				keys = append(keys, item)
			}
		}
		return append(keys, nodes(query, "group_expressions")...)
	}
	walkHere([]any{query["select_list"], query["qualify"]}, func(n node) bool {
		keys = append(keys, nodes(n, "partitions")...)
		return true
	})
	return keys
}

// computedKey starts the names of the keys that a subjoin computes.
const computedKey = "__expression"

var computedKeys = regexp.MustCompile(computedKey + `[0-9_]*`)

// export makes a SELECT read some keys, and the columns of some tables, from a subquery with a name. It returns
// that subquery's select list.
func (j *joined) export(outer node, name string, tables []string, keys []node) (items []any) {
	var exported []string
	known := map[string]string{}
	add := func(e node, as string) string {
		id := canonical(e)
		if known[id] == "" {
			exported = reader.Distinct(append(exported, as))
			known[id] = exported[len(items)]
			items = append(items, aliased(copyOf(e), known[id]))
		}
		return known[id]
	}
	for _, e := range keys {
		if len(j.named(e)) > 0 { // a key may be listed twice
			overwrite(e, aliased(column(name, add(e, computedKey)), e["alias"]))
		}
	}
	for n := range objects(outer) {
		if parts := names(n); slices.Contains(tables, j.tableOf(n)) {
			n["column_names"] = listOf(append([]string{name, add(column(parts[:2]...), parts[1])}, parts[2:]...))
		}
	}
	unresolved := map[string]bool{}
	for n := range objects(outer) {
		unresolved[plainName(n)] = true
	}
	every := anywhere(outer, func(n node) bool { return n["columns"] == true })
	for _, table := range tables {
		for _, c := range j.columns[table] {
			if every || unresolved[fold(c)] || len(items) == 0 {
				add(column(table, c), c)
			}
		}
	}
	return items
}
