package sqlsplit

import (
	"context"
	"maps"
	"regexp"
	"slices"

	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// This file moves a subjoin, which is a subset of a SELECT's tables, into a subquery that can be materialized (see
// subjoin_materialize.go). For example, extracting a and b from FROM a, b, c WHERE a.k = b.k AND b.j = c.j gives FROM
// (SELECT b.j FROM a, b WHERE a.k = b.k) AS t, c WHERE t.j = c.j. The caller verifies the result with the bound plan.

// mapJoinLeaves returns a copy of a FROM in which each leaf is replaced by the result of replace. If that result is
// nil, the leaf is removed.
func mapJoinLeaves(from node, replace func(leaf node) node) node {
	if nodeType(from) != "JOIN" {
		return replace(from)
	}
	left := mapJoinLeaves(child(from, "left"), replace)
	right := mapJoinLeaves(child(from, "right"), replace)
	switch {
	case left == nil:
		return right
	case right == nil:
		return left
	}
	join := maps.Clone(from)
	join["left"] = left
	join["right"] = right
	join["condition"] = cloneValue(from["condition"])
	return join
}

// extractSubjoin moves a subjoin into a subquery. It returns the rewritten SELECT as outer, and the subquery as inner.
// In the FROM clause, the subquery takes the position of the table whose alias is replacedAlias. The last result
// reports whether the subquery computes key expressions for the outer SELECT (see subjoinKeyExprs).
func (s *stagePlanner) extractSubjoin(j *joinQuery, part subjoin, replacedAlias string) (outer, inner node, computes bool) {
	outer = cloneNode(j.query)
	inner = selectNode(nil, nil)
	from := child(outer, "from_table")
	ref := subqueryRef(nil, s.newTableName())

	inner["from_table"] = mapJoinLeaves(from, func(leaf node) node {
		if slices.Contains(part.tableAliases, aliasOrName(leaf)) {
			return leaf
		}
		return nil
	})
	outer["from_table"] = mapJoinLeaves(from, func(leaf node) node {
		if aliasOrName(leaf) == replacedAlias {
			return ref
		} else if slices.Contains(part.tableAliases, aliasOrName(leaf)) {
			return nil
		}
		return leaf
	})

	// Move the conditions that read only the subjoin's tables. They come from WHERE, unless the subjoin is the nullable
	// side of an outer join. Then they come from that join's ON, and may move only if the join discards the subjoin's
	// unmatched rows.
	holder := outer
	clause := "where_clause"
	if part.isNullableSide {
		holder = findNodes(outer, func(n node) bool { return sameNode(n, ref) })[0].parent.node
		clause = "condition"
	}
	mayMoveConditions := !part.isNullableSide || stringField(holder, "join_type") != "FULL" && sameNode(child(holder, "right"), ref)
	var moved, rest []node
	for i, c := range conjuncts(child(holder, clause)) {
		wanted := !s.readsLargeInput(c) || slices.Contains(part.subqueryConditionIndexes, i)
		if wanted && mayMoveConditions && j.dependsOnlyOn(c, part.tableAliases) {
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

	if !part.isNullableSide {
		rest = allConditions(outer)
	}
	keys := j.subjoinKeyExprs(outer, rest, part)
	inner["select_list"] = j.redirectToSubjoinColumns(outer, aliasOrName(ref), part.tableAliases, keys)
	child(ref, "subquery")["node"] = inner
	return outer, inner, len(keys) > 0
}

// allConditions returns the conjuncts of each ON and WHERE in a query, at any depth.
func allConditions(query node) (conditions []node) {
	for n := range allNodes(query) {
		conditions = slices.Concat(conditions, conjuncts(child(n, "condition")), whereConditions(n))
	}
	return conditions
}

// subjoinKeyExprs returns the expressions that a subjoin must compute because the rest of the SELECT groups or joins by
// them. They must become columns, because only a column can be the key of an exchange. Join keys are taken from
// the given conditions. An expression inside a CASE or an OR is left out, because evaluating it for every row
// might fail.
func (j *joinQuery) subjoinKeyExprs(outer node, conditions []node, part subjoin) (keys []node) {
	isKey := func(e node) bool {
		isColumn := nodeClass(e) == "COLUMN_REF" && len(columnRefParts(e)) <= 2
		return !isColumn && j.dependsOnlyOn(e, part.tableAliases) && !anyNode(e, isClass("SUBQUERY"))
	}

	for _, n := range conditions {
		left := child(n, "left")
		right := child(n, "right")
		if isEquality(n) && anyNode(left, isClass("COLUMN_REF")) && anyNode(right, isClass("COLUMN_REF")) {
			keys = append(keys, left, right)
		} else if stringField(n, "comparison_type") == "COMPARE_EQUAL" { // the condition is x IN (subquery)
			keys = append(keys, child(n, "child"))
		}
	}

	// Keep only the expressions that the subjoin can compute. If it computes a subquery's value, keep none,
	// because they may be inside that subquery.
	keys = slices.DeleteFunc(keys, func(e node) bool { return part.subqueryToCompute != nil || !isKey(e) })
	if len(part.tableAliases) < len(j.tableAliases) {
		return keys
	}

	// The subjoin has all tables, so it can also compute the grouping keys and the subquery's value.
	wanted := map[string]bool{canonicalText(part.subqueryToCompute): true}
	for _, e := range j.groupKeys {
		wanted[canonicalText(e)] = isKey(e) && outer["where_clause"] == nil
	}
	// If the SELECT has a WHERE clause, look for keys only in that clause. An expression from a later clause could
	// fail on rows that WHERE drops.
	clauses := outer["where_clause"]
	if clauses == nil {
		clauses = []any{outer["select_list"], outer["group_expressions"], outer["having"], outer["qualify"], outer["modifiers"]}
	}

	walkSkippingSubqueries(clauses, func(n node) bool {
		found := nodeClass(n) != "" && wanted[canonicalText(n)]
		if found {
			keys = append(keys, n)
		}
		return !found
	})
	return keys
}

// groupKeys returns the grouping keys of a SELECT that aggregates. For any other SELECT, it returns the terms of
// its PARTITION BY clauses.
func (s *stagePlanner) groupKeys(ctx context.Context, query node) (keys []node) {
	plan, err := s.boundPlan(ctx, query)
	if err != nil {
		return nil
	}
	if outer := plan.OutermostSelect(); outer.AggregateInput != nil {
		for i, item := range childNodes(query, "select_list") {
			if outer.IsGroupingKey(i) {
				keys = append(keys, item)
			}
		}
		return append(keys, childNodes(query, "group_expressions")...)
	}
	walkSkippingSubqueries([]any{query["select_list"], query["qualify"]}, func(n node) bool {
		keys = append(keys, childNodes(n, "partitions")...)
		return true
	})
	return keys
}

// computedKeyPrefix is the name prefix of the columns in which a subjoin outputs computed keys.
const computedKeyPrefix = "__expression"

var computedKeyPattern = regexp.MustCompile(computedKeyPrefix + `[0-9_]*`)

// redirectToSubjoinColumns rewrites the outer SELECT so that it reads from the named subquery. Both the given keys and
// all columns of the given tables are replaced with columns of the subquery. It returns the select list that the
// subquery needs for this.
func (j *joinQuery) redirectToSubjoinColumns(outer node, name string, tables []string, keys []node) (items []any) {
	var exported []string
	known := map[string]string{}
	add := func(e node, as string) string {
		id := canonicalText(e)
		if known[id] == "" {
			exported = textreader.DeduplicateNames(append(exported, as))
			known[id] = exported[len(items)]
			items = append(items, setAlias(cloneNode(e), known[id]))
		}
		return known[id]
	}

	for _, e := range keys {
		// Skip a key that is listed twice and has already been replaced.
		if len(j.referencedTables(e)) > 0 {
			overwriteNode(e, setAlias(columnRef(name, add(e, computedKeyPrefix)), e["alias"]))
		}
	}
	for n := range allNodes(outer) {
		if parts := columnRefParts(n); slices.Contains(tables, j.aliasOfColumnRef(n)) {
			n["column_names"] = toAnySlice(append([]string{name, add(columnRef(parts[:2]...), parts[1])}, parts[2:]...))
		}
	}

	// A name that is still unqualified, or a COLUMNS expression, may refer to more columns, so select those too. The
	// subquery needs at least one column in any case.
	unresolved := map[string]bool{}
	for n := range allNodes(outer) {
		unresolved[unqualifiedColumnName(n)] = true
	}
	every := anyNode(outer, func(n node) bool { return n["columns"] == true })
	for _, table := range tables {
		for _, c := range j.columnsByAlias[table] {
			if every || unresolved[foldCase(c)] || len(items) == 0 {
				add(columnRef(table, c), c)
			}
		}
	}
	return items
}
