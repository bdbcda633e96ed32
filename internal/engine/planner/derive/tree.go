package derive

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/bound"
)

// node is an object in DuckDB's parse tree, as json_serialize_sql writes it. Numbers stay
// json.Number, since some need all 64 bits.
type node = map[string]any

// ErrNoTree is the refusal for a statement that DuckDB can't serialize.
var ErrNoTree = refuse("only a SELECT statement can be run: to write its result to files, use COPY (…) TO or --output")

// parse returns the query nodes of one or several SELECT statements. It refuses other statements.
func parse(ctx context.Context, q Querier, query string) ([]any, error) {
	if strings.IndexByte(query, 0) >= 0 {
		return nil, refuse("the query holds a NUL byte")
	}
	documents, err := serialize(ctx, q, query)
	if err != nil {
		return nil, err
	}
	document := documents[0]
	switch {
	// DuckDB can't serialize statements other than SELECT, or a PIVOT without a list of values.
	case text(document, "error_type") == "not implemented":
		return nil, ErrNoTree
	case document["error"] == true:
		return nil, &Refusal{Message: "Parser Error: " + text(document, "error_message"), Position: byteOffset(query, number(document["position"]))}
	case len(list(document, "statements")) == 0:
		return nil, refuse("the query is empty: write a SELECT")
	}
	var queries []any
	for _, statement := range nodes(document, "statements") {
		queries = append(queries, statement["node"])
	}
	return queries, keepMaterialized(ctx, q, query, queries)
}

// keepMaterialized restores the hints MATERIALIZED and NOT MATERIALIZED in the parse trees. DuckDB's default
// serialization format omits them, so they are copied from the newer format, by the WITH query's name. This is
// done only if the query calls a volatile function, because only then can the hints change the result.
// checkReprint confirms the outcome.
func keepMaterialized(ctx context.Context, q Querier, query string, trees []any) error {
	if !strings.Contains(fold(query), "materialized") || !anywhere(trees, isVolatile) {
		return nil
	}
	newer, err := serializeNewer(ctx, q, query)
	hints := map[string]any{}
	for n := range objects(newer) {
		for _, entry := range withQueries(n) {
			hints[text(entry, "key")] = child(entry, "value")["materialized"]
		}
	}
	for n := range objects(trees) {
		for _, entry := range withQueries(n) {
			child(entry, "value")["materialized"] = hints[text(entry, "key")]
		}
	}
	return err
}

// byteOffset converts the position of a syntax error from characters to bytes.
func byteOffset(query string, position int) int {
	if characters := []rune(query); position > 0 && position <= len(characters) {
		return len(string(characters[:position]))
	}
	return position
}

// parseOne parses a SELECT that this package has written.
func parseOne(ctx context.Context, q Querier, query string) (node, error) {
	queries, err := parse(ctx, q, query)
	if err != nil {
		return nil, err
	}
	return queries[0].(node), nil
}

// serialize parses each text with json_serialize_sql, and returns the decoded JSON documents. A document holds
// either the parse trees of the text's statements or an error.
func serialize(ctx context.Context, q Querier, texts ...string) ([]node, error) {
	encoded, err := evaluate(ctx, q, serializeCall, texts)
	if err != nil {
		return nil, refusal(err)
	}
	documents := make([]node, len(texts))
	for i, document := range encoded {
		documents[i], err = decode(document)
		if text(documents[i], "error_type") == "serialization" {
			documents[i], err = serializeNewer(ctx, q, texts[i])
		}
		if err != nil {
			return nil, err
		}
	}
	return documents, nil
}

const serializeCall = "json_serialize_sql(CAST(? AS VARCHAR))"

// serializeNewer is like serialize for one text, but uses DuckDB's newer serialization format. Only that format
// can represent PivotValues and casts to an ENUM.
func serializeNewer(ctx context.Context, q Querier, text string) (node, error) {
	const form = "SET storage_compatibility_version = "
	// Ignore cancellation while changing and restoring the setting. It must be restored, because the next job
	// reuses this DuckDB instance.
	uninterrupted := context.WithoutCancel(ctx)
	if _, err := q.Rows(uninterrupted, form+"'v1.5.0'"); err != nil {
		return nil, err
	}
	encoded, err := evaluate(ctx, q, serializeCall, []string{text})
	if _, failed := q.Rows(uninterrupted, form+"'v0.10.2'"); err != nil || failed != nil {
		return nil, refusal(cmp.Or(err, failed))
	}
	return decode(encoded[0])
}

func decode(encoded string) (document node, err error) {
	decoder := json.NewDecoder(strings.NewReader(bound.QuoteInfinity(encoded)))
	decoder.UseNumber()
	if err := decoder.Decode(&document); err != nil {
		return nil, fmt.Errorf("read the parse tree: %w", err)
	}
	return document, nil
}

// evaluate evaluates an SQL expression once for each argument, and returns the results. The expression must have
// one parameter. All evaluations share a single call to DuckDB.
func evaluate(ctx context.Context, q Querier, expression string, arguments []string) ([]string, error) {
	if len(arguments) == 0 {
		return nil, nil
	}
	rows, err := q.Rows(ctx, "SELECT "+repeated(expression, len(arguments)), arguments...)
	if err != nil {
		return nil, err
	}
	return rows[0], nil
}

// number converts a value of a parse tree to an int. It returns -1 if v is not an integer.
func number(v any) int {
	n, err := strconv.Atoi(fmt.Sprint(v))
	if err != nil {
		return -1
	}
	return n
}

func encode(n node) string {
	document, err := json.Marshal(n)
	if err != nil {
		panic(fmt.Sprintf("a parse tree holds what JSON can't: %v", err))
	}
	return string(document)
}

// repeated returns a SQL list of n equal items.
func repeated(item string, n int) string { return strings.Join(slices.Repeat([]string{item}, n), ", ") }

func selectNode(items []any, from node) node {
	return node{
		"type": "SELECT_NODE", "modifiers": []any{}, "cte_map": node{"map": []any{}},
		"select_list": items, "from_table": from, "where_clause": nil,
		"group_expressions": []any{}, "group_sets": []any{},
		"aggregate_handling": "STANDARD_HANDLING", "having": nil, "sample": nil, "qualify": nil,
	}
}

func column(names ...string) node {
	return node{"class": "COLUMN_REF", "type": "COLUMN_REF", "alias": "", "column_names": listOf(names)}
}

// aliased gives an expression an alias, and returns it.
func aliased(e node, alias any) node {
	e["alias"] = alias
	return e
}

// listOf converts a slice to []any, the type of lists in a parse tree.
func listOf[T any](items []T) []any {
	out := make([]any, len(items))
	for i, item := range items {
		out[i] = item
	}
	return out
}

// star returns the expression `*`.
func star() node {
	return node{
		"class": "STAR", "type": "STAR", "alias": "", "relation_name": "", "exclude_list": []any{},
		"replace_list": []any{}, "columns": false, "expr": nil, "qualified_exclude_list": []any{}, "rename_list": []any{},
	}
}

func integer(n int) node {
	return node{
		"class": "CONSTANT", "type": "VALUE_CONSTANT", "alias": "",
		"value": node{
			"type": node{"id": "INTEGER", "type_info": nil}, "is_null": false,
			"value": json.Number(strconv.Itoa(n)),
		},
	}
}

// castNode returns a node that casts e to a type. The type must have no parameters.
func castNode(e node, typ string) node {
	return node{"class": "CAST", "type": "OPERATOR_CAST", "alias": "", "child": e, "cast_type": node{"id": typ, "type_info": nil}, "try_cast": false}
}

// call returns a parse tree node for a function call.
func call(function string, arguments ...any) node {
	return node{
		"class": "FUNCTION", "type": "FUNCTION", "alias": "", "function_name": function, "schema": "", "catalog": "",
		"children": listOf(arguments), "filter": nil, "order_bys": node{"type": "ORDER_MODIFIER", "orders": []any{}},
		"distinct": false, "is_operator": false, "export_state": false,
	}
}

func subqueryRef(query node, alias string) node {
	return node{
		"type": "SUBQUERY", "alias": alias, "sample": nil, "column_name_alias": []any{},
		"subquery": node{"node": query, "named_param_map": []any{}},
	}
}

func child(n node, key string) node {
	c, _ := n[key].(node)
	return c
}

func list(n node, key string) []any {
	l, _ := n[key].([]any)
	return l
}

// elements returns those elements of the list n[key] that have the type T.
func elements[T any](n node, key string) (out []T) {
	for _, v := range list(n, key) {
		if e, ok := v.(T); ok {
			out = append(out, e)
		}
	}
	return out
}

func nodes(n node, key string) []node { return elements[node](n, key) }

func text(n node, key string) string {
	s, _ := n[key].(string)
	return s
}

func class(n node) string { return text(n, "class") }

func kind(n node) string { return text(n, "type") }

// names returns the parts of a column reference.
func names(ref node) []string { return elements[string](ref, "column_names") }

// functionName returns the name of the function that n calls, in lower case.
func functionName(n node) string { return lower(n, "function_name") }

// plainStar reports whether a star has no COLUMNS pattern, REPLACE or RENAME.
func plainStar(e node) bool {
	return e["expr"] == nil && len(list(e, "replace_list")) == 0 && len(list(e, "rename_list")) == 0
}

// fold lower-cases a name as DuckDB does when it compares names: only ASCII letters change. Using any other rule
// would be unsafe, because this package could accept a name as a table's while DuckDB treats it as a file name.
var fold = sqlname.Fold

var sameName = sqlname.Equal

// lower returns the string n[key] in lower case.
func lower(n node, key string) string { return fold(text(n, key)) }

// withQueries returns the entries of a query's WITH clause.
func withQueries(n node) []node { return nodes(child(n, "cte_map"), "map") }

// prependWith inserts copies of the entries at the start of a query's WITH clause, and returns the query.
func prependWith(query node, entries []node) node {
	query["cte_map"] = node{"map": append(copyValue(listOf(entries)).([]any), list(child(query, "cte_map"), "map")...)}
	return query
}

// overwrite replaces the contents of n with the contents of `with`, so that the tree that holds n changes in
// place.
func overwrite(n, with node) {
	clear(n)
	maps.Copy(n, with)
}

func copyOf(n node) node { return copyValue(n).(node) }

func copyValue(v any) any {
	switch v := v.(type) {
	case node:
		c := make(node, len(v))
		for k, e := range v {
			c[k] = copyValue(e)
		}
		return c
	case []any:
		c := make([]any, len(v))
		for i, e := range v {
			c[i] = copyValue(e)
		}
		return c
	default:
		return v
	}
}

var quote, quoteText = duckdb.QuoteName, duckdb.QuoteString

// expression parses an expression.
func expression(ctx context.Context, q Querier, sql string) (node, error) {
	query, err := parseOne(ctx, q, "SELECT "+sql)
	if err != nil {
		return nil, err
	}
	return nodes(query, "select_list")[0], nil
}
