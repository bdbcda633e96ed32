package derive

import (
	"context"
	"slices"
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
		if always := conjunction(nil); on != nil && canonical(on) != canonical(always) {
			n["condition"] = always
			taken = append(taken, conjuncts(on)...)
		}
		return taken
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
