package script

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/derive"
)

// maxDepth limits the nesting of macros and views that use other macros and views.
const maxDepth = 64

// errTooLarge is returned if macros and views nest deeper than maxDepth, or if the expanded query exceeds
// jobspec.MaxQueryBytes.
var errTooLarge = &derive.Refusal{
	Message: "the macros and views use each other too often, or one uses itself: remove the circle, or split the query into several stages", Position: -1,
}

// expand substitutes macros and views, from the outermost inwards, until the query has none left.
func (d *definitions) expand(ctx context.Context, sql string) (*Query, error) {
	for depth := 0; ; depth++ {
		t, err := parse(ctx, d.db, sql)
		if err != nil {
			return nil, err
		}
		edits, items, err := d.expandOnce(t)
		switch {
		case err != nil:
			return nil, err
		case len(edits) == 0:
			return newQuery(t, d.rounding)
		case depth == maxDepth:
			return nil, errTooLarge
		}
		names, err := t.keepNames(ctx, d.db, items)
		if err != nil {
			return nil, err
		}
		sql = t.edited(append(edits, names...))
	}
}

// expandOnce returns the edits that expand the outermost macros and views. It also returns the select items
// without an alias that contain these edits, so that the caller can preserve their column names.
func (d *definitions) expandOnce(t *tree) (edits []edit, items []node, err error) {
	size := len(t.text)
	last := span{}
	for _, p := range t.all {
		if at := t.at(p.node); at < 0 || last.from <= at && at < last.to {
			continue
		}
		e, err := d.expandNode(t, p)
		if err != nil {
			return nil, nil, err
		} else if e.isEmpty() {
			continue
		}
		size += len(e.text)
		if size > jobspec.MaxQueryBytes {
			return nil, nil, errTooLarge
		}
		edits = append(edits, e)
		items = append(items, p.item)
		last = e.span
	}
	return edits, items, nil
}

// expandNode returns the edit for one node. The edit is empty if the node is unchanged.
func (d *definitions) expandNode(t *tree, p *place) (edit, error) {
	switch class := text(p.node, "class"); {
	case p.is("BASE_TABLE"):
		return d.expandTable(t, t.refAt(p))
	case p.is("TABLE_FUNCTION"):
		return d.expandTableFunction(t, p)
	case class == "FUNCTION" && !p.parent.is("TABLE_FUNCTION"), class == "WINDOW":
		return d.expandFunction(t, p)
	case class == "COLUMN_REF":
		return t.withoutSchema(p), nil
	}
	return edit{}, nil
}

// isOwnSchema reports whether a name's qualifiers, such as main or memory.main, refer to the default schema, which
// holds all of a job's tables.
func isOwnSchema(parts []string) bool {
	return slices.Contains([]string{"main", "memory", "temp", "memory.main", "temp.main"}, sqlname.Fold(strings.Join(parts, ".")))
}

// withoutSchema returns the edit that turns main.t.a into t.a.
func (t *tree) withoutSchema(column *place) edit {
	parts := list[string](column.node, "column_names")
	first := t.at(column.node)
	for n := min(len(parts)-2, 2); n > 0; n-- {
		isTable := func(p *place) bool {
			return p.is("BASE_TABLE") && sqlname.Equal(cmp.Or(text(p.node, "alias"), text(p.node, "table_name")), parts[n])
		}
		if isOwnSchema(parts[:n]) && slices.ContainsFunc(t.all, isTable) {
			return edit{span: span{first, first + 2*n}}
		}
	}
	return edit{}
}

// expandTable removes a table's schema, and replaces a view with its query.
func (d *definitions) expandTable(t *tree, r *Ref) (edit, error) {
	if r == nil {
		return edit{}, nil
	}
	parts := nameParts(r.place.node)
	schema := parts[:len(parts)-1]
	name := parts[len(parts)-1]
	switch {
	case len(schema) == 0 || r.Path:
	case !isOwnSchema(schema):
		return edit{}, t.refuse(r.tokens.from, "there is no schema %s: write the table's name alone, or a file's path in single quotes", strings.Join(schema, "."))
	case r.place.with.has(name):
		return edit{}, t.refuse(r.tokens.from, "%s is hidden by the WITH query %s: give that query another name", r.Name, name)
	default:
		return edit{span: span{r.tokens.from, r.tokens.to - 1}}, nil
	}
	if views := d.macros[key{view, sqlname.Fold(r.Name)}]; len(views) > 0 {
		v := views[0] // a view has no overloads
		for _, p := range v.all {
			if inner := v.refAt(p); inner != nil && !inner.Call && r.place.with.has(inner.Name) {
				return edit{}, t.refuse(r.tokens.from, "the view %s reads %s, which a WITH query hides here: give that query another name", r.Name, inner.Name)
			}
		}
		sql := v.oneLine(v.body, nil)
		if v.columns != "" {
			sql = "(FROM " + sql + " AS " + duckdb.QuoteName(r.Name) + v.columns + ")"
		}
		return t.replace(r, sql), nil
	}
	return edit{}, nil
}

// expandTableFunction replaces a table macro with its query, and query_table('t') with the table.
func (d *definitions) expandTableFunction(t *tree, p *place) (edit, error) {
	call := child(p.node, "function")
	first := t.at(p.node)
	opener := t.afterName(first)
	r := &Ref{Name: sqlname.Fold(text(call, "function_name")), tokens: span{first, t.next(opener)}, place: p}
	if overloads := d.macros[key{tableMacro, r.Name}]; overloads != nil {
		sql, err := d.call(t, opener-1, overloads, t.arguments(p, t.split(t.inside(opener), ",")))
		return t.replace(r, sql), err
	}
	if arguments := list[node](call, "children"); r.Name == "query_table" && len(arguments) == 1 {
		if table, ok := constant(arguments[0]); ok && table.Items == nil {
			return edit{r.tokens, duckdb.QuoteString(table.Text)}, nil
		}
	}
	return edit{}, nil
}

// expandFunction replaces the call of a scalar macro with its expression.
func (d *definitions) expandFunction(t *tree, p *place) (edit, error) {
	name := sqlname.Fold(text(p.node, "function_name"))
	first := t.at(p.node)
	overloads := d.macros[key{scalarMacro, name}]
	if overloads == nil || sqlname.Equal(text(p.node, "catalog"), "system") {
		return edit{}, nil
	}
	opener := t.afterName(first)
	// If the macro's name isn't in the text here, DuckDB generated the call from other syntax. Leave it alone.
	if !sqlname.Equal(t.token(opener-1).text, name) || !t.is(opener, "(") {
		return edit{}, nil
	}
	isAggregate := p.node["distinct"] == true || p.node["filter"] != nil || len(list[node](child(p.node, "order_bys"), "orders")) > 0
	if isAggregate || text(p.node, "class") == "WINDOW" {
		return edit{}, t.refuse(first, "the macro %s can't have DISTINCT, FILTER, ORDER BY or OVER: write them in its definition", name)
	}
	e := edit{span: span{first, t.next(opener)}}
	given := t.split(t.inside(opener), ",")
	if t.is(first-1, ".") {
		e.from = t.expressionStart(list[node](p.node, "children")[0], first-1)
	}
	if followsColumn(p.node) || e.from < first { // in the form x.f(y), x is the first argument
		given = slices.Insert(given, 0, span{e.from, opener - 2})
	}
	var err error
	e.text, err = d.call(t, opener-1, overloads, t.arguments(p, given))
	if t.readsAsReference(p, e.text) {
		e.text = "coalesce" + e.text
	}
	return e, err
}

// readsAsReference reports whether substituting sql for the node at p would change its meaning, because DuckDB
// would read it as a reference to the select list. For example, ORDER BY (1) sorts by the first column, not by the
// number 1.
func (t *tree) readsAsReference(p *place, sql string) bool {
	words := slices.DeleteFunc(newSource(sql).tokens, func(t token) bool { return t.word == "(" || t.word == ")" })
	if len(words) != 1 {
		return false
	}
	isNumber := strings.Trim(words[0].text, "0123456789") == ""
	isGroup := slices.ContainsFunc(list[node](p.parent.node, "group_expressions"), func(e node) bool { return t.at(e) == t.at(p.node) })
	sortsRows := p.parent.parent.is("ORDER_MODIFIER") && !p.parent.parent.parent.is("FUNCTION")
	return isNumber && isGroup || sortsRows || p.parent.is("DISTINCT_MODIFIER")
}

// followsColumn reports whether a call has the form x.f(), where x is a column. The parser records x as the
// function's schema.
func followsColumn(function node) bool {
	before := nameBefore(function)
	return len(before) > 0 && !isOwnSchema(before) && !sqlname.Equal(before[0], "system")
}

// nameBefore returns the qualifiers before a function's name: a schema, or the column in a call like x.f().
func nameBefore(function node) []string {
	return slices.DeleteFunc([]string{text(function, "catalog"), text(function, "schema")}, func(part string) bool { return part == "" })
}

// expressionStart returns the first token of the expression e, which ends before the token `end`.
func (t *tree) expressionStart(e node, end int) int {
	start := end - 1
	for _, p := range t.places(e) {
		if at := t.at(p.node); at >= 0 {
			start = min(start, at)
		}
	}
	for t.token(start).opener > t.token(end).opener {
		start = t.token(start).opener
	}
	return start
}

// arguments reads the arguments of a call.
func (t *tree) arguments(call *place, given []span) (all []argument) {
	below := t.places(call.node)
	for _, one := range given {
		var a argument
		if sign := t.token(one.from+1).word + t.token(one.from+2).word; sign == ":=" || sign == "=>" {
			a.name = t.token(one.from).text
			one.from += 3
		}
		for _, p := range below {
			if at := t.at(p.node); one.from <= at && at < one.to && t.isColumn(p) {
				a.columns = append(a.columns, t.token(at).text)
			}
		}
		a.sql = t.oneLine(one, nil)
		all = append(all, a)
	}
	return all
}

// isColumn reports whether a node starts with the name of a column. In a macro's body, that name may also be a
// parameter.
func (t *tree) isColumn(p *place) bool {
	at := t.at(p.node)
	before := nameBefore(p.node)
	if p.is("COLUMN_REF") {
		before = list[string](p.node, "column_names")
	}
	return len(before) > 0 && t.token(at).isName() && sqlname.Equal(t.token(at).text, before[0])
}

// call expands a macro call. It picks the overload that matches the arguments, and returns its body with the
// arguments substituted. The name argument is the index of the token with the macro's name.
func (d *definitions) call(t *tree, name int, overloads []*macro, arguments []argument) (string, error) {
	var fitting []*macro
	var signatures []string
	for _, m := range overloads {
		signatures = append(signatures, m.signature(t.token(name).text))
		if _, fits := m.bind(arguments); fits {
			fitting = append(fitting, m)
		}
	}
	switch len(fitting) {
	case 0:
		return "", t.refuse(name, "the arguments don't fit the macro: call it as %s", strings.Join(signatures, " or "))
	case 1:
		bound, _ := fitting[0].bind(arguments)
		for i, p := range fitting[0].parameters {
			if roundingType.MatchString(p.typ) && !castInteger.MatchString(bound[i].sql) {
				d.rounding = append(d.rounding, p.name+" "+p.typ)
			}
		}
		return d.substitute(fitting[0], bound)
	}
	return "", t.refuse(name, "the arguments fit several overloads of the macro, and types can't choose one here: give the overloads different names")
}

// substitute returns a macro's body with the arguments in place of its parameters. Names in the arguments are
// resolved as in DuckDB. For a scalar macro, they refer to the caller's columns, even if a lambda or a subquery in
// the body declares the same names. For a table macro, they can also refer to the body's columns.
func (d *definitions) substitute(m *macro, arguments []argument) (string, error) {
	changed := d.renameLambdas(m, arguments)
	size := 0
	// passed maps the opening bracket of each subquery in the body to the arguments that the subquery reads.
	passed := map[int][]string{}
	for _, p := range m.all {
		at := m.at(p.node)
		i := m.parameter(m.token(at).text)
		if i < 0 || !m.isColumn(p) || changed[at] != "" || m.inLambdaOf(p, m.token(at).text) || m.isOfTable(p) {
			continue
		}
		changed[at] = "(" + arguments[i].sql + ")"
		size += len(changed[at])
		if size > jobspec.MaxQueryBytes {
			return "", errTooLarge
		}
		// If the parameter is used in a subquery, evaluate the argument outside and pass it in under a new name.
		// Otherwise the subquery's columns could shadow the argument's columns. Don't do that inside a call such
		// as query_table(t), which needs the argument's text.
		if subquery := m.outermostQuery(at); m.scalar && subquery >= 0 && len(arguments[i].columns) > 0 && !m.namesTable(p) {
			name := d.newName()
			passed[subquery] = append(passed[subquery], changed[at]+" AS "+name)
			changed[at] = name
		}
	}
	for opener, columns := range passed {
		from := " FROM (SELECT " + strings.Join(columns, ", ") + ")"
		closer := m.token(opener).last
		// For ARRAY(subquery), put the arguments' FROM clause around the whole ARRAY expression. Joining them with
		// the subquery itself would lose the order of its rows.
		if m.is(opener-1, "array") {
			changed[opener-1] = "(SELECT ARRAY"
			changed[closer] = ")" + from + ")"
		} else {
			changed[opener] = "(SELECT __body.*" + from + ", ("
			changed[closer] = ") AS __body)"
		}
	}
	return m.oneLine(m.body, changed), nil
}

// isOfTable reports whether a node is a column that is qualified with one of the tree's tables, as in t.a.
func (t *tree) isOfTable(column *place) bool {
	parts := list[string](column.node, "column_names")
	return len(parts) > 1 && slices.ContainsFunc(t.all, func(p *place) bool {
		name := text(p.node, "alias")
		if r := t.refAt(p); name == "" && r != nil {
			name = r.defaultAlias()
		}
		return p.node["class"] == nil && sqlname.Equal(cmp.Or(name, text(p.node, "table_name")), parts[0])
	})
}

// namesTable reports whether a node is inside a call of a table function that reads a table or files.
func (t *tree) namesTable(p *place) bool {
	return p != nil && (p.is("TABLE_FUNCTION") && t.refAt(p) != nil || t.namesTable(p.parent))
}

// newName returns a name that doesn't occur in any query.
func (d *definitions) newName() string {
	d.names++
	return fmt.Sprintf("__macro_%d", d.names)
}

// outermostQuery returns the opening bracket of the outermost subquery around a token; -1 if there is none.
func (s *source) outermostQuery(i int) int {
	found := -1
	for ; i >= 0; i = s.token(i).opener {
		if s.opensQuery(i) {
			found = i
		}
	}
	return found
}

// lambdaParameters returns the parameter names of a lambda. It returns nil for other nodes, including the JSON
// operator ->, which parses like a lambda.
func (t *tree) lambdaParameters(p *place) (names []string) {
	if !p.is("LAMBDA") || p.parent == nil {
		return nil
	}
	function := text(p.parent.node, "function_name")
	takesLambda := strings.HasPrefix(function, "list_") || strings.HasPrefix(function, "array_") || slices.Contains([]string{"apply", "filter", "reduce"}, function)
	arguments := list[node](p.parent.node, "children")
	second := 1
	if followsColumn(p.parent.node) {
		second = 0
	}
	if !takesLambda || len(arguments) <= second || t.at(arguments[second]) != t.at(p.node) {
		return nil
	}
	for _, parameter := range t.places(child(p.node, "lhs")) {
		names = append(names, list[string](parameter.node, "column_names")...)
	}
	return names
}

// inLambdaOf reports whether a node is inside a lambda that has a parameter with the given name.
func (t *tree) inLambdaOf(p *place, name string) bool {
	return p != nil && (hasName(t.lambdaParameters(p), name) || t.inLambdaOf(p.parent, name))
}

// renameLambdas picks new names for the lambda parameters in a macro's body that would shadow a column in one of
// the arguments. It returns the new names, keyed by the index of each token to replace.
func (d *definitions) renameLambdas(m *macro, arguments []argument) map[int]string {
	changed := map[int]string{}
	for _, p := range m.all {
		for _, name := range m.lambdaParameters(p) {
			if !slices.ContainsFunc(arguments, func(a argument) bool { return hasName(a.columns, name) }) {
				continue
			}
			fresh := d.newName()
			in := m.lambdaTokens(p)
			for i := in.from; i < in.to; i++ {
				isOtherName := m.is(i-1, ".") || m.is(i+1, "(") || m.is(i+1, ":") && (m.is(i+2, "=") || m.is(m.token(i).opener, "{") && m.is(i-1, "{", ","))
				if m.token(i).isName() && sqlname.Equal(m.token(i).text, name) && !isOtherName {
					changed[i] = fresh
				}
			}
		}
	}
	return changed
}

// lambdaTokens returns the range of tokens in which a lambda's parameters can occur. For a lambda in a function
// call, the range runs from the lambda to the end of the call's arguments. For a list comprehension, it is the
// entire comprehension.
func (t *tree) lambdaTokens(lambda *place) span {
	// Check for an explicit lambda. In DuckDB's tree, its position is that of the arrow, or of the first parameter
	// after the keyword `lambda`.
	if at := t.at(lambda.node); t.is(at, "-") || t.is(at-1, "lambda") {
		in := t.inside(t.token(at).opener)
		for i := in.from; i < at; i = t.next(i) {
			if t.is(i, ",") {
				in.from = i + 1
			}
		}
		return in
	}
	return t.inside(t.at(lambda.parent.node))
}

func hasName(names []string, name string) bool {
	return slices.ContainsFunc(names, func(other string) bool { return sqlname.Equal(other, name) })
}
