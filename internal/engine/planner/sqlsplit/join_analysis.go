package sqlsplit

import (
	"context"
	"slices"
)

// This file analyzes a SELECT's FROM clause so that its joins can be reordered (see join_order.go). Inner joins can run
// in any order once their conditions are in WHERE. Other joins can't, so the analysis records which tables they tie
// together.

// joinQuery describes a SELECT as a set of tables and conditions. The SELECT's columns must be qualified with table
// aliases (see columnQualifier), and these aliases identify the tables. Subqueries and table functions count as tables
// too.
type joinQuery struct {
	// query is the SELECT with the conditions of its inner joins moved to WHERE. Conditions inside the optional
	// side of an outer join stay in place.
	query          node
	tableAliases   []string
	refsByAlias    map[string]node
	columnsByAlias map[string][]string
	// prerequisiteTables maps each table to the other tables that must be present when it is joined. For example, the
	// right side of a left join needs the left side.
	prerequisiteTables map[string][]string
	// nullableSides lists the optional sides of outer joins, such as the right side of a left join. Each join and table
	// inside such a side is listed too.
	nullableSides []subjoin
	// groupKeys are the expressions by which the SELECT groups or partitions its rows.
	groupKeys []node
}

// subjoin is a subset of a SELECT's tables, whose join can be computed and stored before the rest of the SELECT.
type subjoin struct {
	tableAliases []string
	// isNullableSide means that an outer join may replace the subjoin's rows by NULLs, so WHERE conditions can't be
	// moved into it.
	isNullableSide bool
	// subqueryConditionIndexes selects the conditions with large subqueries that the subjoin applies, by their index.
	// Conditions without a large subquery are always applied if they read only the subjoin's tables.
	subqueryConditionIndexes []int
	// subqueryToCompute is a large subquery from the select list or from an OR condition, which the subjoin computes as
	// a column. It may be nil.
	subqueryToCompute node
}

// normalizeJoins qualifies a SELECT's columns and moves its inner join conditions to WHERE, in place. It returns the
// description of the resulting SELECT.
func (s *stagePlanner) normalizeJoins(ctx context.Context, query node) *joinQuery {
	j := &joinQuery{
		query: query, columnsByAlias: s.qualifyColumns(ctx, query),
		refsByAlias: map[string]node{}, prerequisiteTables: map[string][]string{},
	}
	from := child(query, "from_table")
	for _, leaf := range joinLeaves(from) {
		name := aliasOrName(leaf)
		j.prerequisiteTables[name] = j.referencedTables(leaf)
		j.tableAliases = append(j.tableAliases, name)
		j.refsByAlias[name] = leaf
	}
	setWhere(query, append(j.extractInnerJoinConditions(from, false), whereConditions(query)...))
	return j
}

func whereConditions(query node) []node { return conjuncts(child(query, "where_clause")) }

func setWhere(query node, conditions []node) {
	query["where_clause"] = nil
	if len(conditions) > 0 {
		query["where_clause"] = conjunction(conditions)
	}
}

func aliasesIn(from node) (aliases []string) {
	for _, leaf := range joinLeaves(from) {
		aliases = append(aliases, aliasOrName(leaf))
	}
	return aliases
}

// extractInnerJoinConditions removes the conditions of the inner joins in n, which is a part of the FROM clause, and
// returns them so that the caller can move them to WHERE. Joins whose conditions can't be moved are recorded in
// j.prerequisiteTables and j.nullableSides. The argument optional means that an enclosing outer join may replace the
// rows of n by NULLs.
func (j *joinQuery) extractInnerJoinConditions(n node, optional bool) []node {
	if optional {
		j.nullableSides = append(j.nullableSides, subjoin{tableAliases: aliasesIn(n), isNullableSide: true})
	}
	if nodeType(n) != "JOIN" {
		return nil
	}

	how := stringField(n, "join_type")
	ref := stringField(n, "ref_type")
	on := child(n, "condition")
	inner := how == "INNER" && (ref == "REGULAR" || ref == "CROSS") && !anyNode(on, isVolatile)
	full := how == "FULL" || how == "RIGHT" || ref == "POSITIONAL" // the left side may be padded with NULLs
	taken := j.extractInnerJoinConditions(child(n, "left"), optional || full)
	taken = append(taken, j.extractInnerJoinConditions(child(n, "right"), optional || !inner)...)

	if inner && !optional {
		if always := conjunction(nil); on != nil && canonicalText(on) != canonicalText(always) {
			n["condition"] = always
			taken = append(taken, conjuncts(on)...)
		}
		return taken
	}

	// The join stays as written, so its optional tables need each other and the tables that its condition reads.
	together := aliasesIn(child(n, "right"))
	if full {
		together = aliasesIn(n)
	}
	for _, name := range together {
		j.prerequisiteTables[name] = slices.Concat(j.prerequisiteTables[name], together, j.referencedTables(on))
	}
	return taken
}

// aliasOfColumnRef returns the alias of the table that a column reference reads. It returns "" for any other node.
func (j *joinQuery) aliasOfColumnRef(n node) string {
	if parts := columnRefParts(n); len(parts) > 1 && j.columnsByAlias[parts[0]] != nil {
		return parts[0]
	}
	return ""
}

// referencedTables returns the tables whose columns are referenced in v.
func (j *joinQuery) referencedTables(v any) (tables []string) {
	for n := range allNodes(v) {
		if name := j.aliasOfColumnRef(n); name != "" && !slices.Contains(tables, name) {
			tables = append(tables, name)
		}
	}
	return tables
}

// dependsOnlyOn reports whether an expression depends only on the current rows of the given tables. It looks only at
// the parse tree, so the result is a guess.
func (j *joinQuery) dependsOnlyOn(e node, tables []string) bool {
	other := func(n node) bool {
		return nodeClass(n) == "COLUMN_REF" && j.aliasOfColumnRef(n) == "" || nodeClass(n) == "STAR" || nodeClass(n) == "WINDOW"
	}
	named := j.referencedTables(e)
	return len(named) > 0 && isSubset(named, tables) && !anyOutsideSubqueries(e, other) && !anyNode(e, isVolatile)
}

func isSubset(some, of []string) bool {
	return !slices.ContainsFunc(some, func(name string) bool { return !slices.Contains(of, name) })
}

func isEquality(n node) bool {
	return nodeType(n) == "COMPARE_EQUAL" || nodeType(n) == "COMPARE_NOT_DISTINCT_FROM"
}
