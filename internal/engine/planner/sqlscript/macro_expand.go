package sqlscript

import (
	"cmp"
	"context"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
)

// This file expands macros and views by editing the text of the query. Each round has three steps:
//
//  1. DuckDB parses the current text.
//  2. expandOutermost replaces each outermost use of a macro or view with its body. Uses inside that body, or inside
//     the arguments, are left for the next round.
//  3. Each changed select item receives its old column name as an alias, so that the result's names stay the same.
//
// For example, after CREATE MACRO twice(x) AS 2 * x, the query SELECT twice(a) becomes SELECT "twice(a)": (2 * (a)).
//
// Textual substitution must not change what a name refers to. A lambda or a subquery in the body could capture a column
// in an argument, which substituteArguments prevents by generating new names.

// maxExpansionDepth limits the nesting of macros and views that use other macros and views.
const maxExpansionDepth = 64

// errExpansionTooLarge is returned if macros and views nest deeper than maxExpansionDepth, or if the expanded query
// exceeds jobspec.MaxQueryBytes.
var errExpansionTooLarge = &sqlsplit.QueryError{
	Message: "the macros and views use each other too often, or one uses itself: remove the recursion, or split the query into several stages", Position: -1,
}

// expandAll substitutes macros and views, from the outermost inwards, until the query has none left.
func (x *macroExpander) expandAll(ctx context.Context, sql string) (*Query, error) {
	for depth := 0; ; depth++ {
		t, err := parseSelect(ctx, x.db, sql)
		if err != nil {
			return nil, err
		}
		edits, items, err := x.expandOutermost(t)
		switch {
		case err != nil:
			return nil, err
		case len(edits) == 0:
			t.unmarkRedundantCasts()
			return newQuery(t)
		case depth == maxExpansionDepth:
			return nil, errExpansionTooLarge
		}

		names, err := t.columnAliasEdits(ctx, x.db, items)
		if err != nil {
			return nil, err
		}
		sql = t.textWithEdits(append(edits, names...))
	}
}

// unmarkRedundantCasts respells the cast of each macro argument that the user has already cast to the same type. DuckDB
// merges such casts into one with the outer location, which would make the user's cast look like the macro's.
func (t *parseTree) unmarkRedundantCasts() {
	isMarked := func(n node) bool { return t.tokenAt(t.tokenIndexOf(n)).text == logicalplan.MacroArgumentCast }
	text := []byte(t.text)
	for _, n := range t.nodes {
		if !n.hasType("OPERATOR_CAST") || !isMarked(n.node) {
			continue
		}
		innermost := n.node
		for reflect.DeepEqual(objectField(innermost, "child")["cast_type"], n.node["cast_type"]) {
			innermost = objectField(innermost, "child")
		}
		if !isMarked(innermost) {
			copy(text[t.tokenAt(t.tokenIndexOf(n.node)).startOffset:], "CAST")
		}
	}
	t.text = string(text)
}

// expandOutermost returns the edits that expand the outermost macros and views. It also returns the select items
// without an alias that contain these edits, so that the caller can preserve their column names.
func (x *macroExpander) expandOutermost(t *parseTree) (edits []edit, items []node, err error) {
	size := len(t.text)
	last := span{}
	for _, n := range t.nodes {
		at := t.tokenIndexOf(n.node)
		isInsideLastEdit := last.from <= at && at < last.to
		if at < 0 || isInsideLastEdit {
			continue
		}

		e, err := x.expandNode(t, n)
		if err != nil {
			return nil, nil, err
		}
		if e.isEmpty() {
			continue
		}

		size += len(e.text)
		if size > jobspec.MaxQueryBytes {
			return nil, nil, errExpansionTooLarge
		}
		edits = append(edits, e)
		items = append(items, n.unaliasedSelectItem)
		last = e.span
	}
	return edits, items, nil
}

// expandNode returns the edit for one node. The edit is empty if the node is unchanged.
func (x *macroExpander) expandNode(t *parseTree, n *scopedNode) (edit, error) {
	switch class := stringField(n.node, "class"); {
	case n.hasType("BASE_TABLE"):
		return x.expandTable(t, t.tableRefAt(n))
	case n.hasType("TABLE_FUNCTION"):
		return x.expandTableFunction(t, n)
	case class == "FUNCTION" && !n.parent.hasType("TABLE_FUNCTION"), class == "WINDOW":
		return x.expandFunction(t, n)
	case class == "COLUMN_REF":
		return t.stripSchemaEdit(n), nil
	}
	return edit{}, nil
}

// isDefaultSchema reports whether a name's qualifiers, such as main or memory.main, refer to the default schema, which
// holds all of a job's tables.
func isDefaultSchema(parts []string) bool {
	return slices.Contains([]string{"main", "memory", "temp", "memory.main", "temp.main"}, sqlname.FoldCase(strings.Join(parts, ".")))
}

// stripSchemaEdit returns the edit that turns main.t.a into t.a.
func (t *parseTree) stripSchemaEdit(column *scopedNode) edit {
	parts := listField[string](column.node, "column_names")
	first := t.tokenIndexOf(column.node)
	for n := min(len(parts)-2, 2); n > 0; n-- {
		isTable := func(p *scopedNode) bool {
			return p.hasType("BASE_TABLE") && sqlname.Equal(cmp.Or(stringField(p.node, "alias"), stringField(p.node, "table_name")), parts[n])
		}
		if isDefaultSchema(parts[:n]) && slices.ContainsFunc(t.nodes, isTable) {
			return edit{span: span{first, first + 2*n}}
		}
	}
	return edit{}
}

// expandTable removes a table's schema, and replaces a view with its query.
func (x *macroExpander) expandTable(t *parseTree, r *TableRef) (edit, error) {
	if r == nil {
		return edit{}, nil
	}

	parts := qualifiedNameParts(r.treeNode.node)
	schema := parts[:len(parts)-1]
	name := parts[len(parts)-1]
	switch {
	case len(schema) == 0 || r.IsPath:
	case !isDefaultSchema(schema):
		return edit{}, t.errorAtToken(r.tokens.from, "there is no schema %s: write the table's name alone, or a file's path in single quotes", strings.Join(schema, "."))
	case r.treeNode.visibleCTEs.has(name):
		return edit{}, t.errorAtToken(r.tokens.from, "%s is hidden by the WITH query %s: give that query another name", r.Name, name)
	default:
		return edit{span: span{r.tokens.from, r.tokens.to - 1}}, nil
	}

	if views := x.overloadsByKey[macroKey{kindView, sqlname.FoldCase(r.Name)}]; len(views) > 0 {
		v := views[0] // a view has no overloads
		for _, n := range v.nodes {
			if inner := v.tableRefAt(n); inner != nil && !inner.IsFunctionCall && r.treeNode.visibleCTEs.has(inner.Name) {
				return edit{}, t.errorAtToken(r.tokens.from, "the view %s reads %s, which a WITH query hides here: give that query another name", r.Name, inner.Name)
			}
		}
		sql := v.renderOnOneLine(v.body, nil)
		if v.viewColumnList != "" {
			sql = "(FROM " + sql + " AS " + duckdb.QuoteName(r.Name) + v.viewColumnList + ")"
		}
		return t.replaceTableEdit(r, sql), nil
	}
	return edit{}, nil
}

// expandTableFunction replaces a table macro with its query, and query_table('t') with the table.
func (x *macroExpander) expandTableFunction(t *parseTree, n *scopedNode) (edit, error) {
	call := objectField(n.node, "function")
	first := t.tokenIndexOf(n.node)
	opener := t.skipQualifiedName(first)
	r := &TableRef{
		Name:     sqlname.FoldCase(stringField(call, "function_name")),
		tokens:   span{first, t.skipTokenOrBrackets(opener)},
		treeNode: n,
	}

	if overloads := x.overloadsByKey[macroKey{kindTableMacro, r.Name}]; overloads != nil {
		sql, err := x.expandMacroCall(t, opener-1, overloads, t.parseCallArguments(n, t.splitAt(t.spanInsideBrackets(opener), ",")))
		return t.replaceTableEdit(r, sql), err
	}

	if arguments := listField[node](call, "children"); r.Name == "query_table" && len(arguments) == 1 {
		if table, ok := parseConstant(arguments[0]); ok && table.Items == nil {
			return edit{r.tokens, duckdb.QuoteString(table.Text)}, nil
		}
	}
	return edit{}, nil
}

// expandFunction replaces the call of a scalar macro with its expression.
func (x *macroExpander) expandFunction(t *parseTree, n *scopedNode) (edit, error) {
	name := sqlname.FoldCase(stringField(n.node, "function_name"))
	first := t.tokenIndexOf(n.node)
	overloads := x.overloadsByKey[macroKey{kindScalarMacro, name}]
	if overloads == nil || sqlname.Equal(stringField(n.node, "catalog"), "system") {
		return edit{}, nil
	}
	opener := t.skipQualifiedName(first)
	// If the macro's name isn't in the text here, DuckDB generated the call from other syntax. Leave it alone.
	if !sqlname.Equal(t.tokenAt(opener-1).text, name) || !t.tokenIs(opener, "(") {
		return edit{}, nil
	}

	isAggregate := n.node["distinct"] == true || n.node["filter"] != nil || len(listField[node](objectField(n.node, "order_bys"), "orders")) > 0
	if isAggregate || stringField(n.node, "class") == "WINDOW" {
		return edit{}, t.errorAtToken(first, "the macro %s can't have DISTINCT, FILTER, ORDER BY or OVER: write them in its definition", name)
	}

	e := edit{span: span{first, t.skipTokenOrBrackets(opener)}}
	argumentSpans := t.splitAt(t.spanInsideBrackets(opener), ",")
	if t.tokenIs(first-1, ".") {
		e.from = t.expressionStart(listField[node](n.node, "children")[0], first-1)
	}
	if isMethodCallOnColumn(n.node) || e.from < first { // in the form x.f(y), x is the first argument
		argumentSpans = slices.Insert(argumentSpans, 0, span{e.from, opener - 2})
	}

	var err error
	e.text, err = x.expandMacroCall(t, opener-1, overloads, t.parseCallArguments(n, argumentSpans))
	if t.wouldReferToSelectList(n, e.text) {
		// Wrapping the value in coalesce(…) leaves it unchanged, but makes DuckDB treat it as an expression.
		e.text = "coalesce" + e.text
	}
	return e, err
}

// wouldReferToSelectList reports whether substituting sql for the node at p would change its meaning, because DuckDB
// would read it as a reference to the select list. For example, ORDER BY (1) sorts by the first column, not by the
// number 1.
func (t *parseTree) wouldReferToSelectList(n *scopedNode, sql string) bool {
	words := slices.DeleteFunc(tokenize(sql).tokens, func(t token) bool { return t.lowerText == "(" || t.lowerText == ")" })
	if len(words) != 1 {
		return false
	}

	isNumber := strings.Trim(words[0].text, "0123456789") == ""
	isGroup := slices.ContainsFunc(listField[node](n.parent.node, "group_expressions"), func(e node) bool { return t.tokenIndexOf(e) == t.tokenIndexOf(n.node) })
	sortsRows := n.parent.parent.hasType("ORDER_MODIFIER") && !n.parent.parent.parent.hasType("FUNCTION")
	return isNumber && isGroup || sortsRows || n.parent.hasType("DISTINCT_MODIFIER")
}

// isMethodCallOnColumn reports whether a call has the form x.f(), where x is a column. The parser records x as the
// function's schema.
func isMethodCallOnColumn(function node) bool {
	before := functionQualifiers(function)
	return len(before) > 0 && !isDefaultSchema(before) && !sqlname.Equal(before[0], "system")
}

// functionQualifiers returns the qualifiers before a function's name: a schema, or the column in a call like x.f().
func functionQualifiers(function node) []string {
	return slices.DeleteFunc([]string{stringField(function, "catalog"), stringField(function, "schema")}, func(part string) bool { return part == "" })
}

// expressionStart returns the first token of the expression e, which ends before the token `end`.
func (t *parseTree) expressionStart(e node, end int) int {
	start := end - 1
	for _, p := range t.flattenSubtree(e) {
		if at := t.tokenIndexOf(p.node); at >= 0 {
			start = min(start, at)
		}
	}
	for t.tokenAt(start).enclosingBracketIndex > t.tokenAt(end).enclosingBracketIndex {
		start = t.tokenAt(start).enclosingBracketIndex
	}
	return start
}

// parseCallArguments reads the arguments of a call.
func (t *parseTree) parseCallArguments(call *scopedNode, spans []span) (all []macroArgument) {
	below := t.flattenSubtree(call.node)
	for _, one := range spans {
		var a macroArgument
		if sign := t.tokenAt(one.from+1).lowerText + t.tokenAt(one.from+2).lowerText; sign == ":=" || sign == "=>" {
			a.name = t.tokenAt(one.from).text
			one.from += 3
		}

		for _, p := range below {
			if at := t.tokenIndexOf(p.node); one.from <= at && at < one.to && t.startsWithColumnName(p) {
				a.referencedColumns = append(a.referencedColumns, t.tokenAt(at).text)
			}
		}
		a.sql = t.renderOnOneLine(one, nil)
		all = append(all, a)
	}
	return all
}

// startsWithColumnName reports whether a node starts with the name of a column. In a macro's body, that name may also
// be a parameter.
func (t *parseTree) startsWithColumnName(n *scopedNode) bool {
	at := t.tokenIndexOf(n.node)
	before := functionQualifiers(n.node)
	if n.hasType("COLUMN_REF") {
		before = listField[string](n.node, "column_names")
	}
	return len(before) > 0 && t.tokenAt(at).isName() && sqlname.Equal(t.tokenAt(at).text, before[0])
}

// expandMacroCall expands a macro call. It picks the overload that matches the arguments, and returns its body with the
// arguments substituted. nameToken is the index of the token with the macro's name.
func (x *macroExpander) expandMacroCall(t *parseTree, nameToken int, overloads []*macro, arguments []macroArgument) (string, error) {
	var fitting []*macro
	var signatures []string
	for _, m := range overloads {
		signatures = append(signatures, m.formatSignature(t.tokenAt(nameToken).text))
		if _, fits := m.bindArguments(arguments); fits {
			fitting = append(fitting, m)
		}
	}

	switch len(fitting) {
	case 0:
		return "", t.errorAtToken(nameToken, "the arguments don't fit the macro: call it as %s", strings.Join(signatures, " or "))
	case 1:
		bound, _ := fitting[0].bindArguments(arguments)
		for i, p := range fitting[0].parameters {
			// Other arguments are checked in the query's plan, once their types are known. A literal may not appear there,
			// because DuckDB evaluates a LIMIT and the arguments of a table function while it binds the query.
			if p.typ != "" && decimalLiteralCastPattern.MatchString(bound[i].sql) {
				return "", t.errorAtToken(nameToken, "the macro's parameter %s has the type %s, which would round its argument: "+
					"cast the argument explicitly, or change the parameter's type", p.name, p.typ)
			}
		}
		return x.substituteArguments(fitting[0], bound)
	}
	return "", t.errorAtToken(nameToken, "the arguments fit several overloads of the macro, and types can't choose one here: give the overloads different names")
}

// substituteArguments returns a macro's body with the arguments in place of its parameters. Names in the arguments are
// resolved as in DuckDB. For a scalar macro, they refer to the caller's columns, even if a lambda or a subquery in
// the body declares the same names. For a table macro, they can also refer to the body's columns.
func (x *macroExpander) substituteArguments(m *macro, arguments []macroArgument) (string, error) {
	changed := x.renameLambdaParameters(m, arguments)
	size := 0
	// passed maps the opening bracket of each subquery in the body to the arguments that the subquery reads.
	passed := map[int][]string{}
	for _, n := range m.nodes {
		at := m.tokenIndexOf(n.node)
		i := m.parameterIndex(m.tokenAt(at).text)
		if i < 0 || !m.startsWithColumnName(n) {
			continue
		}
		isRenamed := changed[at] != ""
		if isRenamed || m.isShadowedByLambda(n, m.tokenAt(at).text) || m.isTableQualifiedColumn(n) {
			continue
		}

		changed[at] = "(" + arguments[i].sql + ")"
		size += len(changed[at])
		if size > jobspec.MaxQueryBytes {
			return "", errExpansionTooLarge
		}

		// If the parameter is used in a subquery, evaluate the argument outside and pass it in under a new name.
		// Otherwise the subquery's columns could shadow the argument's columns. Don't do that inside a call such
		// as query_table(t), which needs the argument's text.
		subquery := m.outermostSubqueryStart(at)
		mayBeCaptured := m.isScalar && subquery >= 0 && len(arguments[i].referencedColumns) > 0
		if mayBeCaptured && !m.isInsideTableReadCall(n) {
			name := x.generateUniqueName()
			passed[subquery] = append(passed[subquery], changed[at]+" AS "+name)
			changed[at] = name
		}
	}

	for opener, columns := range passed {
		from := " FROM (SELECT " + strings.Join(columns, ", ") + ")"
		closer := m.tokenAt(opener).closingBracketIndex
		// For ARRAY(subquery), put the arguments' FROM clause around the whole ARRAY expression. Joining them with
		// the subquery itself would lose the order of its rows.
		if m.tokenIs(opener-1, "array") {
			changed[opener-1] = "(SELECT ARRAY"
			changed[closer] = ")" + from + ")"
		} else {
			changed[opener] = "(SELECT __body.*" + from + ", ("
			changed[closer] = ") AS __body)"
		}
	}
	return m.renderOnOneLine(m.body, changed), nil
}

// isTableQualifiedColumn reports whether a node is a column that is qualified with one of the tree's tables, as in t.a.
func (t *parseTree) isTableQualifiedColumn(column *scopedNode) bool {
	parts := listField[string](column.node, "column_names")
	return len(parts) > 1 && slices.ContainsFunc(t.nodes, func(p *scopedNode) bool {
		name := stringField(p.node, "alias")
		if r := t.tableRefAt(p); name == "" && r != nil {
			name = r.defaultAlias()
		}
		return p.node["class"] == nil && sqlname.Equal(cmp.Or(name, stringField(p.node, "table_name")), parts[0])
	})
}

// isInsideTableReadCall reports whether a node is inside a call of a table function that reads a table or files.
func (t *parseTree) isInsideTableReadCall(n *scopedNode) bool {
	return n != nil && (n.hasType("TABLE_FUNCTION") && t.tableRefAt(n) != nil || t.isInsideTableReadCall(n.parent))
}

// generateUniqueName returns a name that doesn't occur in any query.
func (x *macroExpander) generateUniqueName() string {
	x.generatedNameCount++
	return fmt.Sprintf("__macro_%d", x.generatedNameCount)
}

// outermostSubqueryStart returns the opening bracket of the outermost subquery around a token; -1 if there is none.
func (s *tokenizedSQL) outermostSubqueryStart(i int) int {
	found := -1
	for ; i >= 0; i = s.tokenAt(i).enclosingBracketIndex {
		if s.opensSubquery(i) {
			found = i
		}
	}
	return found
}

// lambdaParameters returns the parameter names of a lambda. It returns nil for other nodes, including the JSON
// operator ->, which parses like a lambda.
func (t *parseTree) lambdaParameters(n *scopedNode) (names []string) {
	if !n.hasType("LAMBDA") || n.parent == nil {
		return nil
	}
	function := stringField(n.parent.node, "function_name")
	takesLambda := strings.HasPrefix(function, "list_") || strings.HasPrefix(function, "array_") || slices.Contains([]string{"apply", "filter", "reduce"}, function)

	arguments := listField[node](n.parent.node, "children")
	// The lambda must be the second argument. In x.f(…), the tree omits the first argument, x.
	second := 1
	if isMethodCallOnColumn(n.parent.node) {
		second = 0
	}
	if !takesLambda || len(arguments) <= second || t.tokenIndexOf(arguments[second]) != t.tokenIndexOf(n.node) {
		return nil
	}

	for _, parameter := range t.flattenSubtree(objectField(n.node, "lhs")) {
		names = append(names, listField[string](parameter.node, "column_names")...)
	}
	return names
}

// isShadowedByLambda reports whether a node is inside a lambda that has a parameter with the given name.
func (t *parseTree) isShadowedByLambda(n *scopedNode, name string) bool {
	return n != nil && (hasName(t.lambdaParameters(n), name) || t.isShadowedByLambda(n.parent, name))
}

// renameLambdaParameters picks new names for the lambda parameters in a macro's body that would shadow a column in one
// of the arguments. It returns the new names, keyed by the index of each token to replace.
func (x *macroExpander) renameLambdaParameters(m *macro, arguments []macroArgument) map[int]string {
	changed := map[int]string{}
	for _, n := range m.nodes {
		for _, name := range m.lambdaParameters(n) {
			if !slices.ContainsFunc(arguments, func(a macroArgument) bool { return hasName(a.referencedColumns, name) }) {
				continue
			}

			fresh := x.generateUniqueName()
			in := m.lambdaScopeSpan(n)
			for i := in.from; i < in.to; i++ {
				if m.tokenAt(i).isName() && sqlname.Equal(m.tokenAt(i).text, name) && !m.isNonVariableName(i) {
					changed[i] = fresh
				}
			}
		}
	}
	return changed
}

// isNonVariableName reports whether the name at token i is a field (s.x), a function (x(…)), a named argument (x := 1)
// or the key in a struct literal ({x: 1}).
func (s *tokenizedSQL) isNonVariableName(i int) bool {
	isNamedArgument := s.tokenIs(i+1, ":") && s.tokenIs(i+2, "=")
	isStructKey := s.tokenIs(i+1, ":") && s.tokenIs(s.tokenAt(i).enclosingBracketIndex, "{") && s.tokenIs(i-1, "{", ",")
	return s.tokenIs(i-1, ".") || s.tokenIs(i+1, "(") || isNamedArgument || isStructKey
}

// lambdaScopeSpan returns the range of tokens in which a lambda's parameters can occur. For a lambda in a function
// call, the range runs from the lambda to the end of the call's arguments. For a list comprehension, it is the
// entire comprehension.
func (t *parseTree) lambdaScopeSpan(lambda *scopedNode) span {
	// Check for an explicit lambda. In DuckDB's tree, its position is that of the arrow, or of the first parameter
	// after the keyword `lambda`.
	if at := t.tokenIndexOf(lambda.node); t.tokenIs(at, "-") || t.tokenIs(at-1, "lambda") {
		in := t.spanInsideBrackets(t.tokenAt(at).enclosingBracketIndex)
		for i := in.from; i < at; i = t.skipTokenOrBrackets(i) {
			if t.tokenIs(i, ",") {
				in.from = i + 1
			}
		}
		return in
	}
	return t.spanInsideBrackets(t.tokenIndexOf(lambda.parent.node))
}

func hasName(names []string, name string) bool {
	return slices.ContainsFunc(names, func(other string) bool { return sqlname.Equal(other, name) })
}
