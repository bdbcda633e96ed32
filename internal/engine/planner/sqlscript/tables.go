package sqlscript

import (
	"cmp"
	"context"
	"fmt"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
)

// Query is one SELECT, and the tables that it reads.
type Query struct {
	// TableRefs lists the query's references to tables and files, in the order of the text. References to WITH queries
	// are left out.
	TableRefs []*TableRef

	tree *parseTree
}

// TableRef is a position at which a query reads a table or files.
type TableRef struct {
	// Name is the table's name, the path, or the function's name in lower case.
	Name string
	// IsPath means that the name is written like a path: as a string, or with a dot or a slash.
	IsPath bool
	// IsFunctionCall means that the reference is a call of a table function that package sqlsplit doesn't allow, such
	// as read_csv. The caller must replace or refuse it.
	IsFunctionCall bool
	// HasAtClause means that the name is followed by an AT (…) clause, which chooses a snapshot. When ReplaceTableRefs
	// replaces the name, it removes the clause too.
	HasAtClause bool

	tokens   span
	treeNode *scopedNode
}

// newQuery returns the Query for a tree whose macros and views are already expanded.
func newQuery(t *parseTree) (*Query, error) {
	q := &Query{tree: t}
	for _, p := range t.nodes {
		r := t.tableRefAt(p)
		if r == nil {
			if err := t.checkCallAllowed(p); err != nil {
				return nil, err
			}
			continue
		}

		// Skip repeats, as in a CASE whose operand DuckDB copies.
		if n := len(q.TableRefs); n == 0 || q.TableRefs[n-1].tokens != r.tokens {
			q.TableRefs = append(q.TableRefs, r)
		}
	}
	return q, nil
}

// checkCallAllowed refuses a node that is forbidden in any query.
func (t *parseTree) checkCallAllowed(n *scopedNode) error {
	if err := sqlsplit.CheckCallAllowed(n.node); err != nil {
		return t.errorAtToken(t.tokenIndexOf(n.node), "%v", err)
	}
	return nil
}

// unquotedFileNamePattern matches the file names that need no quotes, such as data.csv.gz.
var unquotedFileNamePattern = regexp.MustCompile(`(?i)^\w+(\.\w+)?\.(csv|tsv|json|jsonl|ndjson|parquet|avro)(\.(gz|zst|bz2|xz))?$`)

// tableRefAt returns the table reference at p, or nil if the node is not a reference.
func (t *parseTree) tableRefAt(n *scopedNode) *TableRef {
	first := t.tokenIndexOf(n.node)
	switch {
	case first < 0:
	case n.hasType("TABLE_FUNCTION") && sqlsplit.CheckCallAllowed(n.node) != nil:
		name := sqlname.FoldCase(stringField(objectField(n.node, "function"), "function_name"))
		call := span{first, t.skipTokenOrBrackets(t.skipQualifiedName(first))}
		return &TableRef{Name: name, IsFunctionCall: true, tokens: call, treeNode: n}

	case n.hasType("BASE_TABLE"):
		parts := qualifiedNameParts(n.node)
		r := &TableRef{
			Name:        strings.Join(parts, "."),
			HasAtClause: objectField(n.node, "at_clause") != nil,
			tokens:      span{first, t.skipQualifiedName(first)},
			treeNode:    n,
		}
		if len(parts) > 1 {
			r.IsPath = unquotedFileNamePattern.MatchString(r.Name)
		} else {
			r.IsPath = t.tokenAt(first).quoteChar == '\'' || strings.ContainsAny(r.Name, "./")
			if n.visibleCTEs.has(r.Name) {
				return nil
			}
		}
		return r
	}
	return nil
}

// qualifiedNameParts returns a table's catalog and schema, if it has them, followed by its name.
func qualifiedNameParts(table node) []string {
	parts := []string{stringField(table, "catalog_name"), stringField(table, "schema_name")}
	return append(slices.DeleteFunc(parts, func(part string) bool { return part == "" }), stringField(table, "table_name"))
}

// ReplaceTableRefs returns the query with its table references replaced. For each reference, the replacement function
// returns a quoted name or a subquery to put in its place, or "" to keep it. Table aliases and result column names are
// preserved. ReplaceTableRefs also gives each PIVOT without values a placeholder list: see
// sqlsplit.PivotValuesFunction.
func (q *Query) ReplaceTableRefs(ctx context.Context, db sqlsplit.Querier, replacement func(*TableRef) string) (string, error) {
	var edits []edit
	var items []node
	for _, r := range q.TableRefs {
		if sql := replacement(r); sql != "" {
			edits = append(edits, q.tree.replaceTableEdit(r, sql))
			items = append(items, r.treeNode.unaliasedSelectItem)
			if r.HasAtClause {
				edits = append(edits, edit{span: q.tree.atClauseSpan(r)})
			}
		}
	}

	for i, sql := range q.tree.insertedTextByToken {
		edits = append(edits, edit{span{i + 1, i + 1}, sql})
	}
	names, err := q.tree.columnAliasEdits(ctx, db, items)
	return q.tree.textWithEdits(append(edits, names...)), err
}

// NormalizedText returns a normalized text of the query, for comparing queries. It ignores spaces and comments. It also
// replaces each table reference with the result of the name function, unless that result is "".
func (q *Query) NormalizedText(name func(*TableRef) string) string {
	words := make([]string, len(q.tree.tokens))
	for i, t := range q.tree.tokens {
		words[i] = cmp.Or(t.lowerText, q.tree.text[t.startOffset:t.endOffset])
	}

	for _, r := range q.TableRefs {
		if text := name(r); text != "" {
			clear(words[r.tokens.from:r.tokens.to])
			words[r.tokens.from] = text
		}
	}
	return strings.Join(slices.DeleteFunc(words, func(word string) bool { return word == "" }), " ")
}

// replaceTableEdit returns the edit that puts other SQL in the place of a table.
func (t *parseTree) replaceTableEdit(r *TableRef, sql string) edit {
	e := edit{r.tokens, sql}
	if stringField(r.treeNode.node, "alias") == "" {
		e.text += " AS " + duckdb.QuoteName(r.defaultAlias())
	}
	if t.tokenIs(e.from-1, "table") {
		e.from--
	}

	// After TABLE, DESCRIBE and similar keywords, only a bare name or a query may follow. So turn the replacement
	// into a query.
	if t.tokenIs(r.tokens.from-1, "table", "describe", "desc", "summarize", "show") {
		e.text = "FROM " + e.text
	}
	return e
}

// atClauseSpan returns the tokens of a reference's AT (…) clause. It skips an alias between the table's name and the
// clause.
func (t *parseTree) atClauseSpan(r *TableRef) span {
	i := r.tokens.to
	for i < len(t.tokens) && (!t.tokenIs(i, "at") || !t.tokenIs(i+1, "(") || !t.tokenIs(i+2, "version", "timestamp")) {
		i = t.skipTokenOrBrackets(i)
	}
	return span{i, t.skipTokenOrBrackets(i + 1)}
}

// AtClauseValue returns the argument of a reference's AT (…) clause. The value's Name is "version" or "timestamp".
func (q *Query) AtClauseValue(r *TableRef) (Constant, error) {
	clause := objectField(r.treeNode.node, "at_clause")
	v, ok := parseConstant(objectField(clause, "expr"))
	v.Name = sqlname.FoldCase(stringField(clause, "unit"))
	if !ok || v.Items != nil {
		return v, q.ErrorAtRef(r, "the %s in AT must be a constant, as in AT (VERSION => 3) or AT (TIMESTAMP => '2026-12-01 07:00')", v.Name)
	}
	return v, nil
}

// defaultAlias returns the name that DuckDB gives a table without an alias.
func (r *TableRef) defaultAlias() string {
	name, _ := location.CutTableParams(r.Name)
	if !r.IsPath || strings.ContainsAny(name, "*?[") {
		return r.Name
	}
	stem, _, _ := strings.Cut(strings.TrimLeft(path.Base(name), "."), ".")
	return cmp.Or(stem, r.Name)
}

// ErrorAtRef returns an error whose message points to the reference r in the query.
func (q *Query) ErrorAtRef(r *TableRef, format string, args ...any) error {
	return q.tree.errorAtToken(r.tokens.from, format, args...)
}

// ForbiddenCallError returns the error for a call of a table function that is not a supported file reader.
func (q *Query) ForbiddenCallError(r *TableRef) error { return q.tree.checkCallAllowed(r.treeNode) }

// Constant is a constant in a query: a scalar, a list or a struct. Scalars, including numbers and booleans, are held
// as text.
type Constant struct {
	// Name is the name of an option, or of a struct's field; otherwise empty.
	Name string
	// Text is the value of a scalar. It is empty for a list or a struct.
	Text string
	// Items are the elements of a list, or the fields of a struct. It is nil for a scalar.
	Items []Constant
}

// AsStrings returns the elements of a list as strings. For a scalar, it returns a slice with one element.
func (v Constant) AsStrings() (texts []string) {
	if v.Items == nil {
		return []string{v.Text}
	}
	for _, item := range v.Items {
		texts = append(texts, item.Text)
	}
	return texts
}

// AsBool returns a value as a boolean.
func (v Constant) AsBool() (bool, error) {
	switch sqlname.FoldCase(v.Text) {
	case "true", "t", "1":
		return true, nil
	case "false", "f", "0":
		return false, nil
	}
	return false, fmt.Errorf("is %q: write true or false", v.Text)
}

// CallArguments returns the arguments of a call. Each must be a constant.
func (q *Query) CallArguments(r *TableRef) (values []Constant, err error) {
	for _, e := range listField[node](objectField(r.treeNode.node, "function"), "children") {
		// DuckDB parses `name := value` as a value with an alias, but `name = value` as a comparison.
		name := stringField(e, "alias")
		if left := listField[string](objectField(e, "left"), "column_names"); stringField(e, "type") == "COMPARE_EQUAL" && len(left) == 1 {
			name = left[0]
			e = objectField(e, "right")
		}

		v, ok := parseConstant(e)
		if !ok {
			return nil, q.ErrorAtRef(r, "%s of %s must be a constant: write a string, a number, a boolean, a list or a struct", cmp.Or(name, "the path"), r.Name)
		}
		v.Name = sqlname.FoldCase(name)
		values = append(values, v)
	}
	return values, nil
}

// parseConstant returns the value of a literal, or of strings that are joined with ||.
func parseConstant(e node) (v Constant, ok bool) {
	function := stringField(e, "function_name")
	switch kind := stringField(e, "type"); {
	case kind == "VALUE_CONSTANT":
		value := objectField(e, "value")
		isSupported := value["is_null"] == false && stringField(objectField(value, "type"), "id") != "DECIMAL"
		return Constant{Text: fmt.Sprint(value["value"])}, isSupported
	case kind == "COLUMN_REF": // as in DuckDB, a bare name is taken as text
		return Constant{Text: strings.Join(listField[string](e, "column_names"), ".")}, true
	case kind == "OPERATOR_CAST":
		v, ok = parseConstant(objectField(e, "child"))
		// DuckDB parses true and false as casts to BOOLEAN.
		if b, err := v.AsBool(); err == nil && stringField(objectField(e, "cast_type"), "id") == "BOOLEAN" {
			v.Text = strconv.FormatBool(b)
		}
		return v, ok
	case kind != "ARRAY_CONSTRUCTOR" && !slices.Contains([]string{"list_value", "struct_pack", "||"}, function):
		return v, false
	}

	v.Items = []Constant{}
	for _, inner := range listField[node](e, "children") {
		item, ok := parseConstant(inner)
		if !ok || item.Items != nil {
			return v, false
		}
		item.Name = stringField(inner, "alias")
		v.Items = append(v.Items, item)
	}
	if function == "||" {
		return Constant{Text: strings.Join(v.AsStrings(), "")}, true
	}
	return v, true
}
