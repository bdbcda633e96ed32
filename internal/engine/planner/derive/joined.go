package derive

import (
	"context"
	"slices"
)

// joined describes a SELECT as a set of tables and conditions. The SELECT's columns must be qualified with table
// aliases (see qualifier), and these aliases identify the tables. Subqueries and table functions count as tables
// too.
type joined struct {
	// query is the SELECT with the conditions of its inner joins moved to WHERE. Conditions inside the optional
	// side of an outer join stay in place.
	query   node
	tables  []string
	refs    map[string]node
	columns map[string][]string
	// needs maps each table to the other tables that must be present when it is joined. For example, the right
	// side of a left join needs the left side.
	needs map[string][]string
	// sides lists the optional sides of outer joins, such as the right side of a left join. Each join and table
	// inside such a side is listed too.
	sides []subjoin
	// groupKeys are the expressions by which the SELECT groups or partitions its rows.
	groupKeys []node
}

// subjoin is a subset of a SELECT's tables, whose join can be computed and stored before the rest of the SELECT.
type subjoin struct {
	tables []string
	// optional means that an outer join may replace the subjoin's rows by NULLs, so WHERE conditions can't be
	// moved into it.
	optional bool
	// tests selects the conditions with large subqueries that the subjoin applies, by their index. Conditions
	// without a large subquery are always applied if they read only the subjoin's tables.
	tests []int
	// value is a large subquery from the select list or from an OR condition, which the subjoin computes as a
	// column. It may be nil.
	value node
}

// readJoins qualifies a SELECT's columns and moves its inner join conditions to WHERE, in place. It returns the
// description of the resulting SELECT.
func (s *spreader) readJoins(ctx context.Context, query node) *joined {
	j := &joined{query: query, columns: s.qualify(ctx, query), refs: map[string]node{}, needs: map[string][]string{}}
	from := child(query, "from_table")
	for _, leaf := range leavesOf(from) {
		name := alias(leaf)
		j.needs[name] = j.named(leaf)
		j.tables = append(j.tables, name)
		j.refs[name] = leaf
	}
	setWhere(query, append(j.takeConditions(from, false), whereOf(query)...))
	return j
}

func whereOf(query node) []node { return conjuncts(child(query, "where_clause")) }

func setWhere(query node, conditions []node) {
	query["where_clause"] = nil
	if len(conditions) > 0 {
		query["where_clause"] = conjunction(conditions)
	}
}

func aliasesIn(from node) (aliases []string) {
	for _, leaf := range leavesOf(from) {
		aliases = append(aliases, alias(leaf))
	}
	return aliases
}

// takeConditions removes the conditions of the inner joins in n, which is a part of the FROM clause. It returns
// them so that the caller can move them to WHERE. Joins whose conditions can't be moved are recorded in j.needs
// and j.sides.
func (j *joined) takeConditions(n node, optional bool) []node {
	if optional {
		j.sides = append(j.sides, subjoin{tables: aliasesIn(n), optional: true})
	}
	if kind(n) != "JOIN" {
		return nil
	}
	how := text(n, "join_type")
	ref := text(n, "ref_type")
	on := child(n, "condition")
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

// tableOf returns the alias of the table that a column reference reads. It returns "" for any other node.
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

// isOver reports whether an expression depends only on the current rows of the given tables. It looks only at the
// parse tree, so the result is a guess.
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
