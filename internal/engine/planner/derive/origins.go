package derive

import (
	"cmp"
	"context"
	"slices"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stream needs its window and its event time as expressions over the input's columns. But the user may have
// computed them in a subquery, in a WITH query or in an earlier stage. This file traces such values back to the
// input by following names through the parse tree. The result is only a guess, which callers confirm against the
// bound plan.

// origin pairs a column name or alias with the expression that computes it from the query's input.
type origin struct {
	name  string
	value node
}

// origins are the values that a SELECT can refer to. If several have the same name, the first hides the others.
type origins struct {
	// table is the alias of the table or subquery in FROM through which the input's records arrive.
	table  string
	values []origin
}

// maxTraced limits the number of nodes in a traced expression. A limit is needed because each level of subqueries
// can double the expression's size.
const maxTraced = 1000

// trace returns a copy of an expression with each known name replaced by its value.
func (o origins) trace(e node) node {
	traced := rewriteNode(copyOf(e), func(n node) (node, bool) {
		if class(n) != "COLUMN_REF" {
			return n, class(n) == "SUBQUERY"
		}
		parts := names(n)
		if len(parts) > 1 && sameName(parts[0], o.table) {
			parts = parts[1:]
		}
		at := slices.IndexFunc(o.values, func(v origin) bool { return sameName(v.name, parts[0]) })
		if at < 0 {
			return n, true
		}
		return aliased(fieldOf(copyOf(o.values[at].value), parts[1:]), n["alias"]), true
	})
	if len(slices.Collect(objects(traced))) > maxTraced {
		return integer(0)
	}
	return aliased(traced, "")
}

// fieldOf returns an expression that extracts a nested field from a value, such as value.a.b for the path [a, b].
func fieldOf(value node, path []string) node {
	if class(value) == "COLUMN_REF" {
		return column(append(names(value), path...)...)
	}
	for _, field := range path {
		name := integer(0)
		name["value"] = node{"type": node{"id": "VARCHAR", "type_info": nil}, "is_null": false, "value": field}
		value = node{"class": "OPERATOR", "type": "STRUCT_EXTRACT", "alias": "", "children": []any{value, name}}
	}
	return value
}

// tracedSelect is a SELECT through which the input's records pass.
type tracedSelect struct {
	query node
	// scope has the columns of the SELECT's FROM, followed by its aliases. answer has its output columns.
	scope, answer origins
}

// traceSelects returns the chain of SELECTs through which the input's records pass. The first SELECT reads the
// input, and each later SELECT reads the previous one.
func (d *deriver) traceSelects(root node) (selects []tracedSelect) {
	var columns []origin
	for _, c := range d.columns {
		columns = append(columns, origin{c.GetName(), column(c.GetName())})
	}
	for from := find(root, isData)[0]; from != nil && selectOf(from) != nil; {
		at := selectOf(from)
		s := traceSelect(at.node, origins{alias(from.node), withNames(columns, from.node, "column_name_alias")})
		selects = append(selects, s)
		columns = s.answer.values
		var with string
		from, with = readerOf(root, at)
		if with != "" {
			columns = withNames(columns, at.parent.parent.node, "aliases")
		}
	}
	return selects
}

// withNames returns a copy of columns in which the leading columns are renamed to the names listed in n[key].
func withNames(columns []origin, n node, key string) []origin {
	columns = slices.Clone(columns)
	for i, name := range elements[string](n, key) {
		if i < len(columns) {
			columns[i].name = name
		}
	}
	return columns
}

// traceSelect expresses the aliases and output columns of a SELECT in terms of the query's input. The `from`
// argument has the columns of the SELECT's FROM clause, already traced.
func traceSelect(query node, from origins) tracedSelect {
	s := tracedSelect{query: query, scope: from}
	for _, item := range nodes(query, "select_list") {
		if class(item) == "STAR" {
			s.answer.values = append(s.answer.values, from.starred(item)...)
			continue
		}
		named := origin{text(item, "alias"), s.scope.trace(item)}
		s.scope.values = append(slices.Clip(s.scope.values), named)
		if parts := names(item); len(parts) > 0 {
			named.name = cmp.Or(named.name, parts[len(parts)-1])
		}
		s.answer.values = append(s.answer.values, named)
	}
	return s
}

// starred returns the columns that a star selects.
func (o origins) starred(star node) (columns []origin) {
	if table := text(star, "relation_name"); table != "" && !sameName(table, o.table) {
		return nil
	}
	for _, c := range o.values {
		if hasName(elements[string](star, "exclude_list"), c.name) {
			continue
		}
		selected := c
		for _, entry := range nodes(star, "replace_list") {
			if sameName(text(entry, "key"), c.name) {
				selected.value = o.trace(child(entry, "value"))
			}
		}
		for _, entry := range nodes(star, "rename_list") {
			if sameName(text(child(entry, "key"), "column"), c.name) {
				selected.name = text(entry, "value")
			}
		}
		columns = append(columns, selected)
	}
	return columns
}

// terms returns the expressions that may serve as a query's grouping keys, rewritten in terms of its input and
// without duplicates. The GROUP BY expressions come first. Select items and the terms of PARTITION BY and DISTINCT
// ON follow.
func (d *deriver) terms(root node) (terms []node) {
	var keys, others []node
	for _, s := range d.traceSelects(root) {
		for _, e := range nodes(s.query, "group_expressions") {
			keys = append(keys, s.scope.trace(e))
		}
		own := nodes(s.query, "select_list")
		for n := range objects([]any{s.query["select_list"], s.query["qualify"], s.query["modifiers"]}) {
			own = slices.Concat(own, nodes(n, "partitions"), nodes(n, "distinct_on_targets"))
		}
		for _, e := range own {
			others = append(others, s.scope.trace(e))
		}
	}
	seen := map[string]bool{}
	for _, e := range append(keys, others...) {
		if name := canonical(e); !seen[name] {
			seen[name] = true
			terms = append(terms, e)
		}
	}
	return terms
}

// firstColumn returns the first column of a query as an expression over the query's input. It returns nil if no
// such expression exists, or if evaluating it again might give a different value.
func (d *deriver) firstColumn(ctx context.Context, query node) node {
	selects := d.traceSelects(query)
	if len(selects) == 0 || !sameNode(selects[len(selects)-1].query, query) {
		return nil
	}
	e := selects[len(selects)-1].answer.values[0].value
	if anywhere(e, isVolatile) || anywhere(e, isClass("SUBQUERY")) {
		return nil
	}
	// Confirm the guess against the bound plan, because the query may combine several records into one row.
	if keyed, _ := d.keyedBy(ctx, query, e); !slices.Contains(keyed.Columns, 0) {
		return nil
	}
	return e
}

// Passage describes an earlier stage of a stream. Later stages use it to trace their columns back to that stage's
// input.
type Passage struct {
	// Query is the stage's query over `batch`.
	Query string
	// Columns are the columns of `batch`.
	Columns []*workpb.Column
	// Filters means that the stage may drop records.
	Filters bool
}

// Passage returns the description of this query that the later stages of a stream need.
func (of *Derivation) Passage() Passage {
	return Passage{Query: of.tree, Columns: of.BatchColumns, Filters: of.Filters}
}

// earlier returns a deriver for the previous stage's input, and that stage's parsed query. It returns nil if no
// Passage describes a previous stage.
func (d *deriver) earlier(ctx context.Context) (*deriver, node) {
	n := len(d.in.Earlier) - 1
	if n < 0 {
		return nil, nil
	}
	query, err := parseOne(ctx, d.q, d.in.Earlier[n].Query)
	if err != nil {
		return nil, nil
	}
	return &deriver{q: d.q, in: Table{Earlier: d.in.Earlier[:n]}, columns: d.in.Earlier[n].Columns}, query
}

// through takes an expression over a query's result columns, and rewrites it in terms of the query's input
// columns. It returns nil if that is impossible.
func (d *deriver) through(ctx context.Context, query, e node) node {
	traced := d.firstColumn(ctx, selectNode([]any{e}, subqueryRef(query, microBatch)))
	if traced == nil || anywhere(traced, isClock) {
		return nil
	}
	return traced
}

// FirstTime identifies the earliest point in a stream's stages at which a window's event time can be computed.
type FirstTime struct {
	// Stage is the number of stages in Table.Earlier that come before this point.
	Stage int
	// Time is the expression for the event time, like Window.Time, but in terms of the columns at this point.
	Time string
	// Needed means that the watermark must be computed at this point, because later stages may drop records or
	// their exact times.
	Needed bool
}

// firstTime traces the expression of a Window.Time back through the earlier stages, as far as possible. It
// reprints the expression, so that different spellings of one expression give the same text.
func (d *deriver) firstTime(ctx context.Context, time string) FirstTime {
	first := FirstTime{Stage: len(d.in.Earlier), Time: time}
	e, err := expression(ctx, d.q, time)
	for drops := false; err == nil && e != nil; {
		texts, err := printExpressions(ctx, d.q, []node{e})
		if err != nil {
			break
		}
		first = FirstTime{Stage: len(d.in.Earlier), Time: texts[0], Needed: drops}
		before, query := d.earlier(ctx)
		if before == nil {
			break
		}
		drops = drops || d.in.Earlier[first.Stage-1].Filters
		d = before
		e = before.through(ctx, query, e)
	}
	return first
}
