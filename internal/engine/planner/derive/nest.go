package derive

import (
	"context"
	"maps"
	"regexp"
	"slices"

	"github.com/millrace/millrace/internal/engine/reader"
)

// prune returns a copy of a FROM in which each leaf is replaced by the result of replace. If that result is nil,
// the leaf is removed.
func prune(from node, replace func(leaf node) node) node {
	if kind(from) != "JOIN" {
		return replace(from)
	}
	left := prune(child(from, "left"), replace)
	right := prune(child(from, "right"), replace)
	switch {
	case left == nil:
		return right
	case right == nil:
		return left
	}
	join := maps.Clone(from)
	join["left"] = left
	join["right"] = right
	join["condition"] = copyValue(from["condition"])
	return join
}

// nest moves a subjoin into a subquery. It returns the rewritten SELECT as outer, and the subquery as inner. In
// the FROM clause, the subquery takes the position of the table whose alias is `place`. The last result reports
// whether the subquery computes key expressions for the outer SELECT (see keysOver).
func (s *spreader) nest(j *joined, part subjoin, place string) (outer, inner node, computes bool) {
	outer = copyOf(j.query)
	inner = selectNode(nil, nil)
	from := child(outer, "from_table")
	ref := subqueryRef(nil, s.newName())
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
	holder := outer
	clause := "where_clause"
	if part.optional {
		holder = find(outer, func(n node) bool { return sameNode(n, ref) })[0].parent.node
		clause = "condition"
	}
	filters := !part.optional || text(holder, "join_type") != "FULL" && sameNode(child(holder, "right"), ref)
	var moved, rest []node
	for i, c := range conjuncts(child(holder, clause)) {
		wanted := !s.readsLarge(c) || slices.Contains(part.tests, i)
		if wanted && filters && j.isOver(c, part.tables) {
			moved = append(moved, c)
		} else {
			rest = append(rest, c)
		}
	}
	setWhere(inner, moved)
	holder[clause] = nil
	if len(rest) > 0 {
		holder[clause] = conjunction(rest)
	}
	if !part.optional {
		rest = conditionsIn(outer)
	}
	keys := j.keysOver(outer, rest, part)
	inner["select_list"] = j.export(outer, alias(ref), part.tables, keys)
	child(ref, "subquery")["node"] = inner
	return outer, inner, len(keys) > 0
}

// conditionsIn returns the conjuncts of each ON and WHERE in a query, at any depth.
func conditionsIn(query node) (conditions []node) {
	for n := range objects(query) {
		conditions = slices.Concat(conditions, conjuncts(child(n, "condition")), whereOf(n))
	}
	return conditions
}

// keysOver returns the expressions that a subjoin must compute because the rest of the SELECT groups or joins by
// them. They must become columns, because only a column can be the key of an exchange. Join keys are taken from
// the given conditions. An expression inside a CASE or an OR is left out, because evaluating it for every row
// might fail.
func (j *joined) keysOver(outer node, conditions []node, part subjoin) (keys []node) {
	isKey := func(e node) bool {
		isColumn := class(e) == "COLUMN_REF" && len(names(e)) <= 2
		return !isColumn && j.isOver(e, part.tables) && !anywhere(e, isClass("SUBQUERY"))
	}
	for _, n := range conditions {
		left := child(n, "left")
		right := child(n, "right")
		if isEquality(n) && anywhere(left, isClass("COLUMN_REF")) && anywhere(right, isClass("COLUMN_REF")) {
			keys = append(keys, left, right)
		} else if text(n, "comparison_type") == "COMPARE_EQUAL" { // the condition is x IN (subquery)
			keys = append(keys, child(n, "child"))
		}
	}
	// Keep only the expressions that the subjoin can compute. If it computes a subquery's value, keep none,
	// because they may be inside that subquery.
	keys = slices.DeleteFunc(keys, func(e node) bool { return part.value != nil || !isKey(e) })
	if len(part.tables) < len(j.tables) {
		return keys
	}
	wanted := map[string]bool{canonical(part.value): true}
	for _, e := range j.groupKeys {
		wanted[canonical(e)] = isKey(e) && outer["where_clause"] == nil
	}
	// If the SELECT has a WHERE clause, look for keys only in that clause. An expression from a later clause could
	// fail on rows that WHERE drops.
	clauses := outer["where_clause"]
	if clauses == nil {
		clauses = []any{outer["select_list"], outer["group_expressions"], outer["having"], outer["qualify"], outer["modifiers"]}
	}
	walkHere(clauses, func(n node) bool {
		found := class(n) != "" && wanted[canonical(n)]
		if found {
			keys = append(keys, n)
		}
		return !found
	})
	return keys
}

// groupKeys returns the grouping keys of a SELECT that aggregates. For any other SELECT, it returns the terms of
// its PARTITION BY clauses.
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

// computedKey is the name prefix of the columns in which a subjoin outputs computed keys.
const computedKey = "__expression"

var computedKeys = regexp.MustCompile(computedKey + `[0-9_]*`)

// export rewrites the outer SELECT so that it reads from the named subquery. Both the given keys and all columns
// of the given tables are replaced with columns of the subquery. export returns the select list that the subquery
// needs for this.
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
		// Skip a key that is listed twice and has already been replaced.
		if len(j.named(e)) > 0 {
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
