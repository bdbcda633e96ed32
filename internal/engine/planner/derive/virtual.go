package derive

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

// reach finds the virtual columns, such as filename, that the queries need, and adds them to d.columns. A virtual
// column is needed only if DuckDB can't bind the query without it. So a user's column, alias or table of the same
// name takes precedence. reach then rewrites the trees so that `*` and similar forms omit the virtual columns.
func (d *deriver) reach(ctx context.Context, queries []any) error {
	named := d.mentionedVirtual(queries)
	d.setVirtual(named)
	for _, c := range named {
		with := d.virtual
		d.setVirtual(without(with, c))
		if !d.binds(ctx, copyValue(queries).([]any)) {
			d.setVirtual(with)
			d.keepAliases(ctx, queries, c)
		}
	}
	return d.hideAll(ctx, queries)
}

// mentionedVirtual returns the virtual columns that a tree may name.
func (d *deriver) mentionedVirtual(v any) []*workpb.Column {
	return slices.DeleteFunc(slices.Clone(d.in.Virtual), func(c *workpb.Column) bool {
		return hasColumn(d.in.Columns, c.GetName()) || !mentions(v, c.GetName())
	})
}

func (d *deriver) setVirtual(virtual []*workpb.Column) {
	d.virtual = virtual
	d.columns = slices.Concat(d.in.Columns, virtual)
}

func without(columns []*workpb.Column, c *workpb.Column) []*workpb.Column {
	return slices.DeleteFunc(slices.Clone(columns), func(other *workpb.Column) bool { return other == c })
}

// keepAliases keeps the virtual column c from shadowing an alias of the same name. It hides c from each SELECT
// that defines such an alias, unless the query would then fail to bind.
func (d *deriver) keepAliases(ctx context.Context, queries []any, c *workpb.Column) {
	isAlias := func(item node) bool { return sameName(text(item, "alias"), c.GetName()) }
	for _, at := range find(queries, func(n node) bool { return slices.ContainsFunc(nodes(n, "select_list"), isAlias) }) {
		for _, table := range tablesOf(at.node) {
			before := copyOf(table)
			enclose(table, without(d.virtual, c))
			if !d.binds(ctx, copyValue(queries).([]any)) {
				overwrite(table, before)
			}
		}
	}
}

// binds reports whether DuckDB can resolve all names in the queries. The caller must not use the trees afterwards.
func (d *deriver) binds(ctx context.Context, queries []any) bool {
	inventValues(queries)
	return d.hideAll(ctx, queries) == nil && !slices.ContainsFunc(queries, func(query any) bool {
		_, err := d.describe(ctx, query.(node), d.columns)
		return err != nil
	})
}

// hideAll calls hide for every node of a tree, so that `*` and similar forms omit the virtual columns.
func (d *deriver) hideAll(ctx context.Context, t any) error {
	for n := range objects(t) {
		if err := d.hide(ctx, t, n); err != nil {
			return err
		}
	}
	return nil
}

func hasColumn(columns []*workpb.Column, name string) bool {
	return slices.ContainsFunc(columns, func(c *workpb.Column) bool { return sameName(c.GetName(), name) })
}

func (d *deriver) isVirtual(name string) bool { return hasColumn(d.virtual, name) }

// tablesOf returns the references to `input` or `batch` that a SELECT, PIVOT or JOIN reads directly, not through a
// subquery.
func tablesOf(n node) []node {
	switch kind(n) {
	case "SELECT_NODE":
		return tablesIn(child(n, "from_table"))
	case "PIVOT":
		return tablesIn(child(n, "source"))
	}
	return tablesIn(n)
}

// tablesIn returns the references to `input` or `batch` in a FROM clause. It doesn't look into subqueries.
func tablesIn(from node) []node {
	switch {
	case isData(from):
		return []node{from}
	case kind(from) == "JOIN":
		return slices.Concat(tablesIn(child(from, "left")), tablesIn(child(from, "right")))
	}
	return nil
}

// mentions reports whether name occurs in v in a place where it may refer to a column. A NATURAL JOIN may refer to
// any column.
func mentions(v any, name string) bool {
	return anywhere(v, func(n node) bool {
		has := func(key string) bool { return hasName(elements[string](n, key), name) }
		return has("column_names") || has("using_columns") || has("groups") || isNatural(n)
	})
}

func isNatural(n node) bool { return text(n, "ref_type") == "NATURAL" }

func hasName(names []string, name string) bool {
	return slices.ContainsFunc(names, func(s string) bool { return sameName(s, name) })
}

// hide rewrites the node n so that constructs that use all columns of a table, such as `*`, don't see the virtual
// columns. The argument t is the whole tree.
func (d *deriver) hide(ctx context.Context, t any, n node) error {
	tables := tablesOf(n)
	switch {
	case len(tables) == 0 || len(d.virtual) == 0:
	case kind(n) == "PIVOT":
		// A PIVOT implicitly groups by every column that it doesn't mention. So hide the virtual columns from it,
		// except for the ones that it mentions.
		parts := maps.Clone(n)
		delete(parts, "source")
		enclose(child(n, "source"), slices.DeleteFunc(slices.Clone(d.virtual), func(c *workpb.Column) bool { return !mentions(parts, c.GetName()) }))
	case kind(n) == "JOIN" && isNatural(n):
		return d.joinUsing(ctx, t, n)
	case kind(n) == "SELECT_NODE":
		for _, table := range tables {
			if slices.ContainsFunc(elements[string](table, "column_name_alias"), d.isVirtual) {
				// One of the table's column aliases clashes with a virtual column, so hide all virtual columns.
				enclose(table, nil)
			} else if err := d.leaveOut(ctx, t, n, table); err != nil {
				return err
			}
		}
	}
	return nil
}

// enclose replaces a part of a FROM clause with a subquery that selects `*` and the given virtual columns from it.
// Other virtual columns are then hidden.
func enclose(from node, virtual []*workpb.Column) {
	inner := maps.Clone(from)
	items := []any{star()}
	for _, c := range virtual {
		items = append(items, column(c.GetName()))
	}
	outer := subqueryRef(selectNode(items, inner), "")
	if isTable(from) {
		outer["alias"], outer["column_name_alias"] = alias(from), from["column_name_alias"]
		inner["alias"] = ""
		inner["column_name_alias"] = []any{}
	}
	overwrite(from, outer)
}

// expressions are the JSON fields of a SELECT that hold expressions over the columns of its FROM clause.
var expressions = []string{"select_list", "where_clause", "group_expressions", "having", "qualify", "modifiers"}

// leaveOut rewrites the expressions of a SELECT so that they omit the virtual columns of one table.
func (d *deriver) leaveOut(ctx context.Context, t any, n, table node) error {
	for _, item := range nodes(n, "select_list") {
		if text(item, "alias") == "" && d.isVirtual(plainName(item)) {
			// Add an alias, so that the result column is spelled as in the query.
			item["alias"] = names(item)[0]
		}
	}
	err := d.writeRows(ctx, t, n, table)
	for _, key := range expressions {
		walkHere(n[key], func(e node) bool {
			if class(e) == "STAR" && err == nil {
				err = d.exclude(ctx, e, alias(table))
			}
			// Refuse a positional reference such as #5 if it could point to a virtual column, or to a column after
			// one. ORDER BY is exempt, because positions there refer to the answer's columns.
			if class(e) == "POSITIONAL_REFERENCE" && number(e["index"]) > len(d.in.Columns) && key != "modifiers" {
				err = at(e, "a query that reads %s can't name this column by its position: write its name", d.virtual[0].GetName())
			}
			return !isOrderByAll(e)
		})
	}
	return err
}

// writeRows rewrites uses of a table's name as a value, as in SELECT t FROM input t. Each use becomes a struct of
// the table's real columns, without the virtual ones.
func (d *deriver) writeRows(ctx context.Context, t any, n, table node) error {
	uses, err := d.rowUses(ctx, t, n, table)
	if len(uses) == 0 || err != nil {
		return err
	}
	row, err := d.rowOf(ctx, table, d.in.Columns)
	if err != nil {
		return err
	}
	for _, at := range uses {
		if at.key == "select_list" && text(at.node, "alias") == "" {
			at.node["alias"] = names(at.node)[0]
		}
		overwrite(at.node, aliased(copyOf(row), at.node["alias"]))
	}
	return nil
}

// rowUses returns the places in a SELECT where a table's name stands for its whole row, rather than for a column,
// an alias or a lambda's parameter. To test a place, it substitutes a struct of all columns, and checks that the
// plan stays the same.
func (d *deriver) rowUses(ctx context.Context, t any, n, table node) ([]*place, error) {
	uses := find(n, func(e node) bool { return sameName(plainName(e), alias(table)) })
	if len(uses) == 0 {
		return nil, nil
	}
	root, isOne := t.(node)
	if !isOne {
		root = t.([]any)[len(t.([]any))-1].(node)
	}
	plan := d.unnamedPlan(ctx, root)
	// Fall back to a guess. A valid query may not bind until it is rewritten, or until its PIVOT has run.
	if plan == "" {
		return d.likelyRowUses(ctx, t, n, table, uses)
	}
	row, err := d.rowOf(ctx, table, d.columns)
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(uses, func(at *place) bool {
		written := maps.Clone(at.node)
		defer overwrite(at.node, written)
		overwrite(at.node, aliased(copyOf(row), written["alias"]))
		return plan != d.unnamedPlan(ctx, root)
	}), nil
}

// likelyRowUses is the fallback for rowUses if the query has no plan. It assumes that the table's name stands for
// the whole row wherever it occurs in the SELECT's expressions. If a column has the same name as the table, it
// returns nothing.
func (d *deriver) likelyRowUses(ctx context.Context, t any, n, table node, uses []*place) ([]*place, error) {
	uses = slices.DeleteFunc(uses, func(at *place) bool {
		for at.parent.parent != nil {
			at = at.parent
		}
		return !slices.Contains(expressions, at.key)
	})
	if len(uses) == 0 {
		return nil, nil
	}
	columns, err := d.columnsOf(ctx, t, child(n, "from_table"))
	if err != nil || hasColumn(columns, alias(table)) || d.isVirtual(alias(table)) {
		return nil, err
	}
	return uses, nil
}

// rowOf returns a struct_pack expression over the given columns of a table. They must be the table's first
// columns, in order.
func (d *deriver) rowOf(ctx context.Context, table node, columns []*workpb.Column) (node, error) {
	fields := format.NamesOf(columns)
	copy(fields, elements[string](table, "column_name_alias"))
	for i, name := range fields {
		fields[i] = fmt.Sprintf("%s := %s.%[1]s", quote(name), quote(alias(table)))
	}
	return expression(ctx, d.q, "struct_pack("+strings.Join(fields, ", ")+")")
}

// isOrderByAll reports whether a term of ORDER BY means all columns of the answer.
func isOrderByAll(n node) bool {
	e := child(n, "expression")
	return n["null_order"] != nil && class(e) == "STAR" && plainStar(e)
}

// exclude keeps the virtual columns of a table out of a star.
func (d *deriver) exclude(ctx context.Context, star node, table string) error {
	pattern, isPattern := child(child(star, "expr"), "value")["value"].(string)
	if isPattern {
		if !slices.ContainsFunc(d.virtual, func(c *workpb.Column) bool { return matches(pattern, c.GetName()) }) {
			return nil
		}
		// Replace the pattern with a lambda, because that form has an inner star. The virtual columns can then be
		// excluded from the inner star before the pattern is matched.
		e, err := expression(ctx, d.q, "COLUMNS(lambda name: regexp_matches(name, "+quoteText(pattern)+"))")
		if err != nil {
			return err
		}
		star["expr"] = e["expr"]
		return nil // the caller's walk visits the inner star next, and excludes the columns
	}
	if relation := text(star, "relation_name"); star["expr"] != nil || relation != "" && !sameName(relation, table) {
		return nil
	}
	for _, c := range d.virtual {
		hidden := node{"catalog": "", "schema": "", "table": table, "column": c.GetName()}
		if have := list(star, "qualified_exclude_list"); !slices.ContainsFunc(have, func(v any) bool { return reflect.DeepEqual(v, hidden) }) {
			star["qualified_exclude_list"] = append(have, hidden)
		}
	}
	return nil
}

func matches(pattern, name string) bool {
	found, err := regexp.MatchString(pattern, name)
	return found || err != nil
}

// joinUsing rewrites a NATURAL JOIN as a join with USING. The join columns are the left side's columns that the
// right side also has. Virtual columns count only on the right side.
func (d *deriver) joinUsing(ctx context.Context, t any, join node) error {
	// Mark the join as CROSS for now, so that describing its sides doesn't rewrite it again.
	join["ref_type"] = "CROSS"
	left, err := d.columnsOf(ctx, t, child(join, "left"))
	if err != nil {
		return err
	}
	right, err := d.columnsOf(ctx, t, child(join, "right"))
	if err != nil {
		return err
	}
	if len(tablesIn(child(join, "right"))) > 0 {
		right = append(right, d.virtual...)
	}
	using := []any{}
	for _, c := range left {
		if hasColumn(right, c.GetName()) {
			using = append(using, c.GetName())
		}
	}
	if len(using) == 0 {
		return at(join, "no columns found to join on in NATURAL JOIN")
	}
	join["ref_type"], join["using_columns"] = "REGULAR", using
	return nil
}

// columnsOf returns the columns that `SELECT *` would return for the given FROM clause.
func (d *deriver) columnsOf(ctx context.Context, t any, from node) ([]*workpb.Column, error) {
	var with []node
	for n := range objects(t) {
		with = append(with, withQueries(n)...)
	}
	all := prependWith(selectNode([]any{star()}, copyOf(from)), with)
	if err := d.hideAll(ctx, all); err != nil {
		return nil, err
	}
	return d.describe(ctx, all, d.columns)
}
