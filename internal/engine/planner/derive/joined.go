package derive

import (
	"context"
	"slices"
)

// joined describes a qualified SELECT as a set of tables and conditions. Tables are identified by their aliases.
// Subqueries and table functions count as tables too.
type joined struct {
	// query is the SELECT with the conditions of its inner joins moved to WHERE. Conditions inside the optional
	// side of an outer join stay in place.
	query   node
	tables  []string
	refs    map[string]node
	columns map[string][]string
	// needs maps each table to the tables without which it can't be joined. For example, the right side of a left
	// join needs the left side.
	needs map[string][]string
	// sides are the optional sides of outer joins, and the joins and tables nested in them.
	sides []subjoin
	// groupKeys are the expressions by which the SELECT groups or partitions its rows.
	groupKeys []node
}

// subjoin is a part of a SELECT that can be computed first.
type subjoin struct {
	tables []string
	// optional means that an outer join may replace the subjoin's rows by NULLs, so WHERE conditions can't be
	// moved into it.
	optional bool
	// tests are the indexes of the conditions with large subqueries that the subjoin applies. It always applies
	// its other conditions.
	tests []int
	// value is a large subquery that the subjoin computes, from the select list or from an OR. It may be nil.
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

// takeConditions removes and returns the join conditions in a part of the FROM that can move to WHERE. For the
// remaining joins, it fills in j.needs and j.sides.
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

// named returns the tables whose columns are referenced in v.
func (j *joined) named(v any) (tables []string) {
	for n := range objects(v) {
		if name := j.tableOf(n); name != "" && !slices.Contains(tables, name) {
			tables = append(tables, name)
		}
	}
	return tables
}

// isOver reports whether an expression seems to depend only on the current row of each given table.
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
