package script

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
	"github.com/millrace/millrace/internal/engine/planner/derive"
)

// Query is one SELECT, and the tables that it reads.
type Query struct {
	// Refs lists the query's references to tables and files, in the order of the text. References to WITH queries
	// are left out.
	Refs []*Ref
	// Rounding lists the macro parameters that may round their argument because of their type, such as "n
	// INTEGER". It covers only the macros that the query calls.
	Rounding []string

	tree *tree
}

// Ref is a place where a query reads a table or files.
type Ref struct {
	// Name is the table's name, the path, or the function's name in lower case.
	Name string
	// Path means that the name is written like a path: as a string, or with a dot or a slash.
	Path bool
	// Call means that the reference is a call of a table function that package derive doesn't allow, such as
	// read_csv. The caller must replace or refuse it.
	Call bool
	// At means that the name is followed by an AT (…) clause, which chooses a snapshot. When Rewrite replaces the
	// name, it removes the clause too.
	At bool

	tokens span
	place  *place
}

// newQuery returns the Query for a tree whose macros and views are already expanded.
func newQuery(t *tree, rounding []string) (*Query, error) {
	q := &Query{Rounding: rounding, tree: t}
	for _, p := range t.all {
		r := t.refAt(p)
		if r == nil {
			if err := t.check(p); err != nil {
				return nil, err
			}
		} else if n := len(q.Refs); n == 0 || q.Refs[n-1].tokens != r.tokens { // skip repeats, as in a CASE whose operand DuckDB copies
			q.Refs = append(q.Refs, r)
		}
	}
	return q, nil
}

// check refuses a node that is forbidden in any query.
func (t *tree) check(p *place) error {
	if err := derive.CheckCall(p.node); err != nil {
		return t.refuse(t.at(p.node), "%v", err)
	}
	return nil
}

// bareFile matches the file names that need no quotes, such as data.csv.gz.
var bareFile = regexp.MustCompile(`(?i)^\w+(\.\w+)?\.(csv|tsv|json|jsonl|ndjson|parquet|avro)(\.(gz|zst|bz2|xz))?$`)

// refAt returns the table reference at p, or nil if the node is not a reference.
func (t *tree) refAt(p *place) *Ref {
	first := t.at(p.node)
	switch {
	case first < 0:
	case p.is("TABLE_FUNCTION") && derive.CheckCall(p.node) != nil:
		name := sqlname.Fold(text(child(p.node, "function"), "function_name"))
		return &Ref{Name: name, Call: true, tokens: span{first, t.next(t.afterName(first))}, place: p}
	case p.is("BASE_TABLE"):
		parts := nameParts(p.node)
		r := &Ref{Name: strings.Join(parts, "."), At: child(p.node, "at_clause") != nil, tokens: span{first, t.afterName(first)}, place: p}
		if len(parts) > 1 {
			r.Path = bareFile.MatchString(r.Name)
		} else {
			r.Path = t.token(first).quote == '\'' || strings.ContainsAny(r.Name, "./")
			if p.with.has(r.Name) {
				return nil
			}
		}
		return r
	}
	return nil
}

// nameParts returns a table's catalog and schema, if it has them, followed by its name.
func nameParts(table node) []string {
	parts := []string{text(table, "catalog_name"), text(table, "schema_name")}
	return append(slices.DeleteFunc(parts, func(part string) bool { return part == "" }), text(table, "table_name"))
}

// Rewrite returns the query with its table references replaced. For each reference, the `with` function returns a
// quoted name or a subquery to put in its place, or "" to keep it. Table aliases and result column names are
// preserved. Rewrite also gives each PIVOT without values a placeholder list: see derive.PivotValues.
func (q *Query) Rewrite(ctx context.Context, db derive.Querier, with func(*Ref) string) (string, error) {
	var edits []edit
	var items []node
	for _, r := range q.Refs {
		if sql := with(r); sql != "" {
			edits = append(edits, q.tree.replace(r, sql))
			items = append(items, r.place.item)
			if r.At {
				edits = append(edits, edit{span: q.tree.atClause(r)})
			}
		}
	}
	for i, sql := range q.tree.inserted {
		edits = append(edits, edit{span{i + 1, i + 1}, sql})
	}
	names, err := q.tree.keepNames(ctx, db, items)
	return q.tree.edited(append(edits, names...)), err
}

// Outline returns a normalized text of the query, for comparing queries. It ignores spaces and comments. It also
// replaces each table reference with the result of the name function, unless that result is "".
func (q *Query) Outline(name func(*Ref) string) string {
	words := make([]string, len(q.tree.tokens))
	for i, t := range q.tree.tokens {
		words[i] = cmp.Or(t.word, q.tree.text[t.from:t.to])
	}
	for _, r := range q.Refs {
		if text := name(r); text != "" {
			clear(words[r.tokens.from:r.tokens.to])
			words[r.tokens.from] = text
		}
	}
	return strings.Join(slices.DeleteFunc(words, func(word string) bool { return word == "" }), " ")
}

// replace returns the edit that puts other SQL in the place of a table.
func (t *tree) replace(r *Ref, sql string) edit {
	e := edit{r.tokens, sql}
	if text(r.place.node, "alias") == "" {
		e.text += " AS " + duckdb.QuoteName(r.defaultAlias())
	}
	if t.is(e.from-1, "table") {
		e.from--
	}
	// After TABLE, DESCRIBE and similar keywords, only a bare name or a query may follow. So turn the replacement
	// into a query.
	if t.is(r.tokens.from-1, "table", "describe", "desc", "summarize", "show") {
		e.text = "FROM " + e.text
	}
	return e
}

// atClause returns the tokens of a reference's AT (…) clause. It skips an alias between the table's name and the
// clause.
func (t *tree) atClause(r *Ref) span {
	i := r.tokens.to
	for i < len(t.tokens) && (!t.is(i, "at") || !t.is(i+1, "(") || !t.is(i+2, "version", "timestamp")) {
		i = t.next(i)
	}
	return span{i, t.next(i + 1)}
}

// At returns the argument of a reference's AT (…) clause. The value's Name is "version" or "timestamp".
func (q *Query) At(r *Ref) (Value, error) {
	clause := child(r.place.node, "at_clause")
	v, ok := constant(child(clause, "expr"))
	v.Name = sqlname.Fold(text(clause, "unit"))
	if !ok || v.Items != nil {
		return v, q.Refuse(r, "the %s in AT must be a constant, as in AT (VERSION => 3) or AT (TIMESTAMP => '2026-12-01 07:00')", v.Name)
	}
	return v, nil
}

// defaultAlias returns the name that DuckDB gives a table without an alias.
func (r *Ref) defaultAlias() string {
	name, _ := location.CutChoices(r.Name)
	if !r.Path || strings.ContainsAny(name, "*?[") {
		return r.Name
	}
	stem, _, _ := strings.Cut(strings.TrimLeft(path.Base(name), "."), ".")
	return cmp.Or(stem, r.Name)
}

// Refuse returns a refusal whose message points to the reference r in the query.
func (q *Query) Refuse(r *Ref, format string, args ...any) error {
	return q.tree.refuse(r.tokens.from, format, args...)
}

// Forbid returns the refusal for a call of a table function that is not a supported file reader.
func (q *Query) Forbid(r *Ref) error { return q.tree.check(r.place) }

// Value is a constant in a query: a scalar, a list or a struct. Scalars, including numbers and booleans, are held
// as text.
type Value struct {
	// Name is the name of an option, or of a struct's field; otherwise empty.
	Name string
	// Text is the value of a scalar. It is empty for a list or a struct.
	Text string
	// Items are the elements of a list, or the fields of a struct. It is nil for a scalar.
	Items []Value
}

// Texts returns the elements of a list as strings. For a scalar, it returns a slice with one element.
func (v Value) Texts() (texts []string) {
	if v.Items == nil {
		return []string{v.Text}
	}
	for _, item := range v.Items {
		texts = append(texts, item.Text)
	}
	return texts
}

// Bool returns a value as a boolean.
func (v Value) Bool() (bool, error) {
	if i := slices.Index([]string{"true", "t", "1", "false", "f", "0"}, sqlname.Fold(v.Text)); i >= 0 {
		return i < 3, nil
	}
	return false, fmt.Errorf("is %q: write true or false", v.Text)
}

// Arguments returns the arguments of a call. Each must be a constant.
func (q *Query) Arguments(r *Ref) (values []Value, err error) {
	for _, e := range list[node](child(r.place.node, "function"), "children") {
		name := text(e, "alias")
		if left := list[string](child(e, "left"), "column_names"); text(e, "type") == "COMPARE_EQUAL" && len(left) == 1 {
			name = left[0]
			e = child(e, "right")
		}
		v, ok := constant(e)
		if !ok {
			return nil, q.Refuse(r, "%s of %s must be a constant: write a string, a number, a boolean, a list or a struct", cmp.Or(name, "the path"), r.Name)
		}
		v.Name = sqlname.Fold(name)
		values = append(values, v)
	}
	return values, nil
}

// constant returns the value of a literal, or of strings that are joined with ||.
func constant(e node) (v Value, ok bool) {
	function := text(e, "function_name")
	switch kind := text(e, "type"); {
	case kind == "VALUE_CONSTANT":
		value := child(e, "value")
		return Value{Text: fmt.Sprint(value["value"])}, value["is_null"] == false && text(child(value, "type"), "id") != "DECIMAL"
	case kind == "COLUMN_REF": // as in DuckDB, a bare name is taken as text
		return Value{Text: strings.Join(list[string](e, "column_names"), ".")}, true
	case kind == "OPERATOR_CAST":
		v, ok = constant(child(e, "child"))
		// DuckDB parses true and false as casts to BOOLEAN.
		if b, err := v.Bool(); err == nil && text(child(e, "cast_type"), "id") == "BOOLEAN" {
			v.Text = strconv.FormatBool(b)
		}
		return v, ok
	case kind != "ARRAY_CONSTRUCTOR" && !slices.Contains([]string{"list_value", "struct_pack", "||"}, function):
		return v, false
	}
	v.Items = []Value{}
	for _, inner := range list[node](e, "children") {
		item, ok := constant(inner)
		if !ok || item.Items != nil {
			return v, false
		}
		item.Name = text(inner, "alias")
		v.Items = append(v.Items, item)
	}
	if function == "||" {
		return Value{Text: strings.Join(v.Texts(), "")}, true
	}
	return v, true
}
