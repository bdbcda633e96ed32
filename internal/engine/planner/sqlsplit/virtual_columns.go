package sqlsplit

import (
	"context"
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A virtual column, such as filename, can be selected by name, but `*` leaves it out. To DuckDB, however, it is an
// ordinary column of the table `batch`. This file finds the virtual columns that a query needs, and then hides them
// from every construct that uses all columns of a table:
//
//   - A star or a COLUMNS pattern gets an EXCLUDE clause.
//   - A table's name that is used as a value becomes a struct of the real columns.
//   - A NATURAL JOIN becomes a join with USING.
//   - A PIVOT reads a subquery without the virtual columns that it doesn't mention.

// resolveVirtualColumns finds the virtual columns, such as filename, that the queries need, and adds them to
// sp.columns. A virtual column is needed only if DuckDB can't bind the query without it. So a user's column, alias or
// table of the same name takes precedence. It then rewrites the trees so that `*` and similar forms omit the virtual
// columns.
func (sp *splitter) resolveVirtualColumns(ctx context.Context, queries []any) error {
	named := sp.mentionedVirtualColumns(queries)
	sp.setVirtualColumns(named)
	// Try to bind without each column in turn, and put it back if that fails.
	for _, c := range named {
		with := sp.virtualColumns
		sp.setVirtualColumns(withoutColumn(with, c))
		if !sp.tryBind(ctx, cloneValue(queries).([]any)) {
			sp.setVirtualColumns(with)
			sp.preventAliasShadowing(ctx, queries, c)
		}
	}
	return sp.hideVirtualColumns(ctx, queries)
}

// mentionedVirtualColumns returns the virtual columns that a tree may name.
func (sp *splitter) mentionedVirtualColumns(v any) []*workpb.Column {
	return slices.DeleteFunc(slices.Clone(sp.input.VirtualColumns), func(c *workpb.Column) bool {
		return hasColumn(sp.input.Columns, c.GetName()) || !mayReferToColumn(v, c.GetName())
	})
}

// setVirtualColumns sets the virtual columns that the query can see, and updates sp.columns to match.
func (sp *splitter) setVirtualColumns(virtual []*workpb.Column) {
	sp.virtualColumns = virtual
	sp.columns = slices.Concat(sp.input.Columns, virtual)
}

func withoutColumn(columns []*workpb.Column, c *workpb.Column) []*workpb.Column {
	return slices.DeleteFunc(slices.Clone(columns), func(other *workpb.Column) bool { return other == c })
}

// preventAliasShadowing keeps the virtual column c from shadowing an alias of the same name. It hides c from each
// SELECT that defines such an alias, unless the query would then fail to bind.
func (sp *splitter) preventAliasShadowing(ctx context.Context, queries []any, c *workpb.Column) {
	isAlias := func(item node) bool { return sameName(stringField(item, "alias"), c.GetName()) }
	for _, at := range findNodes(queries, func(n node) bool { return slices.ContainsFunc(childNodes(n, "select_list"), isAlias) }) {
		for _, table := range directInputRefs(at.node) {
			before := cloneNode(table)
			wrapWithVirtualColumns(table, withoutColumn(sp.virtualColumns, c))
			if !sp.tryBind(ctx, cloneValue(queries).([]any)) {
				overwriteNode(table, before)
			}
		}
	}
}

// tryBind reports whether DuckDB can resolve all names in the queries. The caller must not use the trees afterwards.
func (sp *splitter) tryBind(ctx context.Context, queries []any) bool {
	setDummyPivotValues(queries)
	return sp.hideVirtualColumns(ctx, queries) == nil && !slices.ContainsFunc(queries, func(query any) bool {
		_, err := sp.resultColumns(ctx, query.(node), sp.columns)
		return err != nil
	})
}

// hideVirtualColumns calls hideVirtualColumnsInNode for every node of a tree, so that `*` and similar forms omit the
// virtual columns.
func (sp *splitter) hideVirtualColumns(ctx context.Context, tree any) error {
	for n := range allNodes(tree) {
		if err := sp.hideVirtualColumnsInNode(ctx, tree, n); err != nil {
			return err
		}
	}
	return nil
}

func hasColumn(columns []*workpb.Column, name string) bool {
	return slices.ContainsFunc(columns, func(c *workpb.Column) bool { return sameName(c.GetName(), name) })
}

func (sp *splitter) isVirtualColumn(name string) bool { return hasColumn(sp.virtualColumns, name) }

// directInputRefs returns the references to `input` or `batch` that a SELECT, PIVOT or JOIN reads directly, not through
// a subquery.
func directInputRefs(n node) []node {
	switch nodeType(n) {
	case "SELECT_NODE":
		return inputRefsInFromClause(child(n, "from_table"))
	case "PIVOT":
		return inputRefsInFromClause(child(n, "source"))
	}
	return inputRefsInFromClause(n)
}

// inputRefsInFromClause returns the references to `input` or `batch` in a FROM clause. It doesn't look into subqueries.
func inputRefsInFromClause(from node) []node {
	switch {
	case isInputTable(from):
		return []node{from}
	case nodeType(from) == "JOIN":
		return slices.Concat(inputRefsInFromClause(child(from, "left")), inputRefsInFromClause(child(from, "right")))
	}
	return nil
}

// mayReferToColumn reports whether name occurs in v in a place where it may refer to a column. A NATURAL JOIN may refer
// to any column.
func mayReferToColumn(v any, name string) bool {
	return anyNode(v, func(n node) bool {
		has := func(key string) bool { return hasName(listFieldOf[string](n, key), name) }
		return has("column_names") || has("using_columns") || has("groups") || isNaturalJoin(n)
	})
}

func isNaturalJoin(n node) bool { return stringField(n, "ref_type") == "NATURAL" }

func hasName(names []string, name string) bool {
	return slices.ContainsFunc(names, func(s string) bool { return sameName(s, name) })
}

// hideVirtualColumnsInNode rewrites the node n so that constructs that use all columns of a table, such as `*`, don't
// see the virtual columns. The argument tree is the whole tree that contains n.
func (sp *splitter) hideVirtualColumnsInNode(ctx context.Context, tree any, n node) error {
	tables := directInputRefs(n)
	switch {
	case len(tables) == 0 || len(sp.virtualColumns) == 0:
	case nodeType(n) == "PIVOT":
		// A PIVOT implicitly groups by every column that it doesn't mention. So hide the virtual columns from it,
		// except for the ones that it mentions.
		parts := maps.Clone(n)
		delete(parts, "source")
		isUnmentioned := func(c *workpb.Column) bool { return !mayReferToColumn(parts, c.GetName()) }
		wrapWithVirtualColumns(child(n, "source"), slices.DeleteFunc(slices.Clone(sp.virtualColumns), isUnmentioned))
	case nodeType(n) == "JOIN" && isNaturalJoin(n):
		return sp.rewriteNaturalJoin(ctx, tree, n)
	case nodeType(n) == "SELECT_NODE":
		for _, table := range tables {
			if slices.ContainsFunc(listFieldOf[string](table, "column_name_alias"), sp.isVirtualColumn) {
				// One of the table's column aliases clashes with a virtual column, so hide all virtual columns.
				wrapWithVirtualColumns(table, nil)
			} else if err := sp.hideVirtualColumnsInSelect(ctx, tree, n, table); err != nil {
				return err
			}
		}
	}
	return nil
}

// wrapWithVirtualColumns replaces a part of a FROM clause with a subquery that selects `*` and the given virtual
// columns from it. Other virtual columns are then hidden.
func wrapWithVirtualColumns(from node, virtual []*workpb.Column) {
	inner := maps.Clone(from)
	items := []any{starNode()}
	for _, c := range virtual {
		items = append(items, columnRef(c.GetName()))
	}
	outer := subqueryRef(selectNode(items, inner), "")
	if isTable(from) {
		outer["alias"], outer["column_name_alias"] = aliasOrName(from), from["column_name_alias"]
		inner["alias"] = ""
		inner["column_name_alias"] = []any{}
	}
	overwriteNode(from, outer)
}

// selectExprFields are the JSON fields of a SELECT that hold expressions over the columns of its FROM clause.
var selectExprFields = []string{"select_list", "where_clause", "group_expressions", "having", "qualify", "modifiers"}

// hideVirtualColumnsInSelect rewrites the expressions of a SELECT so that they omit the virtual columns of one table.
func (sp *splitter) hideVirtualColumnsInSelect(ctx context.Context, tree any, n, table node) error {
	for _, item := range childNodes(n, "select_list") {
		if stringField(item, "alias") == "" && sp.isVirtualColumn(unqualifiedColumnName(item)) {
			// Add an alias, so that the result column is spelled as in the query.
			item["alias"] = columnRefParts(item)[0]
		}
	}

	err := sp.expandWholeRowRefs(ctx, tree, n, table)
	for _, key := range selectExprFields {
		walkSkippingSubqueries(n[key], func(e node) bool {
			if nodeClass(e) == "STAR" && err == nil {
				err = sp.excludeVirtualFromStar(ctx, e, aliasOrName(table))
			}
			// Reject a positional reference such as #5 if it could point to a virtual column, or to a column after
			// one. ORDER BY is exempt, because positions there refer to the result's columns.
			if nodeClass(e) == "POSITIONAL_REFERENCE" && toInt(e["index"]) > len(sp.input.Columns) && key != "modifiers" {
				err = queryErrorAt(e, "a query that reads %s can't name this column by its position: write its name", sp.virtualColumns[0].GetName())
			}
			return !isOrderByAll(e)
		})
	}
	return err
}

// expandWholeRowRefs rewrites uses of a table's name as a value, as in SELECT t FROM input t. Each use becomes a struct
// of the table's real columns, without the virtual ones.
func (sp *splitter) expandWholeRowRefs(ctx context.Context, tree any, n, table node) error {
	uses, err := sp.findWholeRowRefs(ctx, tree, n, table)
	if len(uses) == 0 || err != nil {
		return err
	}
	row, err := sp.rowStructExpr(ctx, table, sp.input.Columns)
	if err != nil {
		return err
	}

	for _, at := range uses {
		if at.parentField == "select_list" && stringField(at.node, "alias") == "" {
			at.node["alias"] = columnRefParts(at.node)[0]
		}
		overwriteNode(at.node, setAlias(cloneNode(row), at.node["alias"]))
	}
	return nil
}

// findWholeRowRefs returns the places in a SELECT where a table's name stands for its whole row, rather than for a
// column, an alias or a lambda's parameter. To test a place, it substitutes a struct of all columns, and checks that
// the plan stays the same.
func (sp *splitter) findWholeRowRefs(ctx context.Context, tree any, n, table node) ([]*nodePath, error) {
	uses := findNodes(n, func(e node) bool { return sameName(unqualifiedColumnName(e), aliasOrName(table)) })
	if len(uses) == 0 {
		return nil, nil
	}

	root, isOne := tree.(node)
	if !isOne {
		root = tree.([]any)[len(tree.([]any))-1].(node)
	}
	plan := sp.planWithoutNames(ctx, root)
	// Fall back to a guess. A valid query may not bind until it is rewritten, or until its PIVOT has run.
	if plan == "" {
		return sp.guessWholeRowRefs(ctx, tree, n, table, uses)
	}

	row, err := sp.rowStructExpr(ctx, table, sp.columns)
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(uses, func(at *nodePath) bool {
		written := maps.Clone(at.node)
		defer overwriteNode(at.node, written)
		overwriteNode(at.node, setAlias(cloneNode(row), written["alias"]))
		return plan != sp.planWithoutNames(ctx, root)
	}), nil
}

// guessWholeRowRefs is the fallback for findWholeRowRefs if the query has no plan. It assumes that the table's name
// stands for the whole row wherever it occurs in the SELECT's expressions. If a column has the same name as the table,
// it returns nothing.
func (sp *splitter) guessWholeRowRefs(ctx context.Context, tree any, n, table node, uses []*nodePath) ([]*nodePath, error) {
	// Keep a use only if the SELECT's field that contains it holds expressions.
	uses = slices.DeleteFunc(uses, func(at *nodePath) bool {
		for at.parent.parent != nil {
			at = at.parent
		}
		return !slices.Contains(selectExprFields, at.parentField)
	})
	if len(uses) == 0 {
		return nil, nil
	}

	columns, err := sp.starColumns(ctx, tree, child(n, "from_table"))
	if err != nil || hasColumn(columns, aliasOrName(table)) || sp.isVirtualColumn(aliasOrName(table)) {
		return nil, err
	}
	return uses, nil
}

// rowStructExpr returns a struct_pack expression over the given columns of a table. They must be the table's first
// columns, in order.
func (sp *splitter) rowStructExpr(ctx context.Context, table node, columns []*workpb.Column) (node, error) {
	fields := format.ColumnNames(columns)
	copy(fields, listFieldOf[string](table, "column_name_alias"))
	for i, name := range fields {
		fields[i] = fmt.Sprintf("%s := %s.%[1]s", quoteName(name), quoteName(aliasOrName(table)))
	}
	return parseExpr(ctx, sp.querier, "struct_pack("+strings.Join(fields, ", ")+")")
}

// isOrderByAll reports whether a term of ORDER BY means all columns of the result.
func isOrderByAll(n node) bool {
	e := child(n, "expression")
	return n["null_order"] != nil && nodeClass(e) == "STAR" && isPlainStar(e)
}

// excludeVirtualFromStar keeps the virtual columns of a table out of a star.
func (sp *splitter) excludeVirtualFromStar(ctx context.Context, star node, table string) error {
	pattern, isPattern := child(child(star, "expr"), "value")["value"].(string)
	if isPattern {
		if !slices.ContainsFunc(sp.virtualColumns, func(c *workpb.Column) bool { return mayMatchRegexp(pattern, c.GetName()) }) {
			return nil
		}
		// Replace the pattern with a lambda, because that form has an inner star. The virtual columns can then be
		// excluded from the inner star before the pattern is matched.
		e, err := parseExpr(ctx, sp.querier, "COLUMNS(lambda name: regexp_matches(name, "+quoteString(pattern)+"))")
		if err != nil {
			return err
		}
		star["expr"] = e["expr"]
		return nil // the caller's walk visits the inner star next, and excludes the columns
	}

	relation := stringField(star, "relation_name")
	isOfOtherTable := relation != "" && !sameName(relation, table)
	if star["expr"] != nil || isOfOtherTable {
		return nil
	}
	for _, c := range sp.virtualColumns {
		hidden := node{"catalog": "", "schema": "", "table": table, "column": c.GetName()}
		excluded := listField(star, "qualified_exclude_list")
		if !slices.ContainsFunc(excluded, func(v any) bool { return reflect.DeepEqual(v, hidden) }) {
			star["qualified_exclude_list"] = append(excluded, hidden)
		}
	}
	return nil
}

// mayMatchRegexp reports whether a pattern matches a name. It assumes so if Go can't compile the pattern.
func mayMatchRegexp(pattern, name string) bool {
	found, err := regexp.MatchString(pattern, name)
	return found || err != nil
}

// rewriteNaturalJoin rewrites a NATURAL JOIN as a join with USING. The join columns are the left side's columns that
// the right side also has. Virtual columns count only on the right side.
func (sp *splitter) rewriteNaturalJoin(ctx context.Context, tree any, join node) error {
	// Mark the join as CROSS for now, so that describing its sides doesn't rewrite it again.
	join["ref_type"] = "CROSS"
	left, err := sp.starColumns(ctx, tree, child(join, "left"))
	if err != nil {
		return err
	}
	right, err := sp.starColumns(ctx, tree, child(join, "right"))
	if err != nil {
		return err
	}
	if len(inputRefsInFromClause(child(join, "right"))) > 0 {
		right = append(right, sp.virtualColumns...)
	}

	using := []any{}
	for _, c := range left {
		if hasColumn(right, c.GetName()) {
			using = append(using, c.GetName())
		}
	}
	if len(using) == 0 {
		return queryErrorAt(join, "no columns found to join on in NATURAL JOIN")
	}
	join["ref_type"], join["using_columns"] = "REGULAR", using
	return nil
}

// starColumns returns the columns that `SELECT *` would return for the given FROM clause.
func (sp *splitter) starColumns(ctx context.Context, tree any, from node) ([]*workpb.Column, error) {
	var with []node
	for n := range allNodes(tree) {
		with = append(with, cteEntries(n)...)
	}
	all := prependCTEs(selectNode([]any{starNode()}, cloneNode(from)), with)
	if err := sp.hideVirtualColumns(ctx, all); err != nil {
		return nil, err
	}
	return sp.resultColumns(ctx, all, sp.columns)
}
