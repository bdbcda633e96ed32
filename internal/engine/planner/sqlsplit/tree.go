package sqlsplit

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
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
)

// This file parses SQL into DuckDB's parse trees, and has the functions that build and read their nodes. A tree is
// untyped JSON. An expression has a "class", such as COLUMN_REF, and a more specific "type", whereas queries and tables
// have only a "type". The accessors return zero values for missing fields and nil nodes, so calls such as
// child(child(n, "subquery"), "node") need no checks. Nodes are maps, so use cloneNode before modifying a shared tree.

// node is an object in DuckDB's parse tree, as json_serialize_sql writes it. Numbers stay
// json.Number, since some need all 64 bits.
type node = map[string]any

// ErrNoParseTree is the *QueryError for a statement that DuckDB can't serialize.
var ErrNoParseTree = queryErrorf("only a SELECT statement can be run: to write its result to files, use COPY (…) TO or --output")

// parseStatements returns the query nodes of one or several SELECT statements. It rejects other statements.
func parseStatements(ctx context.Context, q Querier, query string) ([]any, error) {
	if strings.IndexByte(query, 0) >= 0 {
		return nil, queryErrorf("the query holds a NUL byte")
	}
	documents, err := parseToJSON(ctx, q, query)
	if err != nil {
		return nil, err
	}

	document := documents[0]
	switch {
	// DuckDB can't serialize statements other than SELECT, or a PIVOT without a list of values.
	case stringField(document, "error_type") == "not implemented":
		return nil, ErrNoParseTree
	case document["error"] == true:
		return nil, &QueryError{
			Message:  "Parser Error: " + stringField(document, "error_message"),
			Position: byteOffset(query, toInt(document["position"])),
		}
	case len(listField(document, "statements")) == 0:
		return nil, queryErrorf("the query is empty: write a SELECT")

	}
	var queries []any
	for _, statement := range childNodes(document, "statements") {
		queries = append(queries, statement["node"])
	}
	return queries, restoreMaterializeHints(ctx, q, query, queries)
}

// restoreMaterializeHints restores the hints MATERIALIZED and NOT MATERIALIZED in the parse trees. DuckDB's default
// serialization format omits them, so they are copied from the newer format, by the WITH query's name. This is
// done only if the query calls a volatile function, because only then can the hints change the result.
// checkReprintKeepsPlan confirms the outcome.
func restoreMaterializeHints(ctx context.Context, q Querier, query string, trees []any) error {
	if !strings.Contains(foldCase(query), "materialized") || !anyNode(trees, isVolatile) {
		return nil
	}
	newer, err := parseToNewFormatJSON(ctx, q, query)

	hints := map[string]any{}
	for n := range allNodes(newer) {
		for _, entry := range cteEntries(n) {
			hints[stringField(entry, "key")] = child(entry, "value")["materialized"]
		}
	}
	for n := range allNodes(trees) {
		for _, entry := range cteEntries(n) {
			child(entry, "value")["materialized"] = hints[stringField(entry, "key")]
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

// parseQuery parses a SELECT that this package has written.
func parseQuery(ctx context.Context, q Querier, query string) (node, error) {
	queries, err := parseStatements(ctx, q, query)
	if err != nil {
		return nil, err
	}
	return queries[0].(node), nil
}

// parseToJSON parses each text with json_serialize_sql, and returns the decoded JSON documents. A document holds
// either the parse trees of the text's statements or an error.
func parseToJSON(ctx context.Context, q Querier, texts ...string) ([]node, error) {
	encoded, err := evaluateForEach(ctx, q, serializeSQLCall, texts)
	if err != nil {
		return nil, toQueryError(err)
	}

	documents := make([]node, len(texts))
	for i, document := range encoded {
		documents[i], err = decodeTree(document)
		if stringField(documents[i], "error_type") == "serialization" {
			documents[i], err = parseToNewFormatJSON(ctx, q, texts[i])
		}
		if err != nil {
			return nil, err
		}
	}
	return documents, nil
}

const serializeSQLCall = "json_serialize_sql(CAST(? AS VARCHAR))"

// parseToNewFormatJSON is like parseToJSON for one text, but uses DuckDB's newer serialization format. Only that format
// can represent PivotValuesFunction and casts to an ENUM.
func parseToNewFormatJSON(ctx context.Context, q Querier, text string) (node, error) {
	const setVersion = "SET storage_compatibility_version = "
	// Ignore cancellation while changing and restoring the setting. It must be restored, because the next job
	// reuses this DuckDB instance.
	uninterrupted := context.WithoutCancel(ctx)
	if _, err := q.Rows(uninterrupted, setVersion+"'v1.5.0'"); err != nil {
		return nil, err
	}
	encoded, err := evaluateForEach(ctx, q, serializeSQLCall, []string{text})
	_, restoreErr := q.Rows(uninterrupted, setVersion+"'v0.10.2'")
	if err != nil || restoreErr != nil {
		return nil, toQueryError(cmp.Or(err, restoreErr))
	}
	return decodeTree(encoded[0])
}

func decodeTree(encoded string) (document node, err error) {
	decoder := json.NewDecoder(strings.NewReader(logicalplan.QuoteNonFiniteNumbers(encoded)))
	decoder.UseNumber()
	if err := decoder.Decode(&document); err != nil {
		return nil, fmt.Errorf("read the parse tree: %w", err)
	}
	return document, nil
}

// evaluateForEach evaluates an SQL expression once for each argument, and returns the results. The expression must have
// one parameter. All evaluations share a single call to DuckDB.
func evaluateForEach(ctx context.Context, q Querier, expression string, arguments []string) ([]string, error) {
	if len(arguments) == 0 {
		return nil, nil
	}
	rows, err := q.Rows(ctx, "SELECT "+repeatCommaSeparated(expression, len(arguments)), arguments...)
	if err != nil {
		return nil, err
	}
	return rows[0], nil
}

// toInt converts a value of a parse tree to an int. It returns -1 if v is not an integer.
func toInt(v any) int {
	n, err := strconv.Atoi(fmt.Sprint(v))
	if err != nil {
		return -1
	}
	return n
}

func encodeTree(n node) string {
	document, err := json.Marshal(n)
	if err != nil {
		panic(fmt.Sprintf("a parse tree holds what JSON can't: %v", err))
	}
	return string(document)
}

// repeatCommaSeparated returns a SQL list of n equal items.
func repeatCommaSeparated(item string, n int) string {
	return strings.Join(slices.Repeat([]string{item}, n), ", ")
}

// selectNode returns the query SELECT items FROM from.
func selectNode(items []any, from node) node {
	return node{
		"type": "SELECT_NODE", "modifiers": []any{}, "cte_map": node{"map": []any{}},
		"select_list": items, "from_table": from, "where_clause": nil,
		"group_expressions": []any{}, "group_sets": []any{},
		"aggregate_handling": "STANDARD_HANDLING", "having": nil, "sample": nil, "qualify": nil,
	}
}

func columnRef(names ...string) node {
	return node{"class": "COLUMN_REF", "type": "COLUMN_REF", "alias": "", "column_names": toAnySlice(names)}
}

// setAlias gives an expression an alias, and returns it.
func setAlias(e node, alias any) node {
	e["alias"] = alias
	return e
}

// toAnySlice converts a slice to []any, the type of lists in a parse tree.
func toAnySlice[T any](items []T) []any {
	out := make([]any, len(items))
	for i, item := range items {
		out[i] = item
	}
	return out
}

// starNode returns the expression `*`.
func starNode() node {
	return node{
		"class": "STAR", "type": "STAR", "alias": "", "relation_name": "", "exclude_list": []any{},
		"replace_list": []any{}, "columns": false, "expr": nil, "qualified_exclude_list": []any{}, "rename_list": []any{},
	}
}

func integerNode(n int) node {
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

// callNode returns a parse tree node for a function call.
func callNode(function string, arguments ...any) node {
	return node{
		"class": "FUNCTION", "type": "FUNCTION", "alias": "", "function_name": function, "schema": "", "catalog": "",
		"children": toAnySlice(arguments), "filter": nil, "order_bys": node{"type": "ORDER_MODIFIER", "orders": []any{}},
		"distinct": false, "is_operator": false, "export_state": false,
	}
}

// subqueryRef returns the entry of a FROM clause that reads a query.
func subqueryRef(query node, alias string) node {
	return node{
		"type": "SUBQUERY", "alias": alias, "sample": nil, "column_name_alias": []any{},
		"subquery": node{"node": query, "named_param_map": []any{}},
	}
}

// child returns the node n[key], or nil if there is none.
func child(n node, key string) node {
	c, _ := n[key].(node)
	return c
}

func listField(n node, key string) []any {
	l, _ := n[key].([]any)
	return l
}

// listFieldOf returns those elements of the list n[key] that have the type T.
func listFieldOf[T any](n node, key string) (out []T) {
	for _, v := range listField(n, key) {
		if e, ok := v.(T); ok {
			out = append(out, e)
		}
	}
	return out
}

func childNodes(n node, key string) []node { return listFieldOf[node](n, key) }

func stringField(n node, key string) string {
	s, _ := n[key].(string)
	return s
}

func nodeClass(n node) string { return stringField(n, "class") }

func nodeType(n node) string { return stringField(n, "type") }

// columnRefParts returns the parts of a column reference.
func columnRefParts(ref node) []string { return listFieldOf[string](ref, "column_names") }

// functionName returns the name of the function that n calls, in lower case.
func functionName(n node) string { return lowerCaseField(n, "function_name") }

// isPlainStar reports whether a star has no COLUMNS pattern, REPLACE or RENAME.
func isPlainStar(e node) bool {
	return e["expr"] == nil && len(listField(e, "replace_list")) == 0 && len(listField(e, "rename_list")) == 0
}

// foldCase lower-cases a name as DuckDB does when it compares names: only ASCII letters change. Using any other rule
// would be unsafe, because this package could accept a name as a table's while DuckDB treats it as a file name.
var foldCase = sqlname.FoldCase

var sameName = sqlname.Equal

// lowerCaseField returns the string n[key] in lower case.
func lowerCaseField(n node, key string) string { return foldCase(stringField(n, key)) }

// cteEntries returns the entries of a query's WITH clause.
func cteEntries(n node) []node { return childNodes(child(n, "cte_map"), "map") }

// prependCTEs inserts copies of the entries at the start of a query's WITH clause, and returns the query.
func prependCTEs(query node, entries []node) node {
	query["cte_map"] = node{"map": append(cloneValue(toAnySlice(entries)).([]any), listField(child(query, "cte_map"), "map")...)}
	return query
}

// overwriteNode replaces the contents of n with the contents of `with`, so that the tree that holds n changes in
// place.
func overwriteNode(n, with node) {
	clear(n)
	maps.Copy(n, with)
}

// cloneNode returns a deep copy of a tree.
func cloneNode(n node) node { return cloneValue(n).(node) }

func cloneValue(v any) any {
	switch v := v.(type) {
	case node:
		c := make(node, len(v))
		for k, e := range v {
			c[k] = cloneValue(e)
		}
		return c
	case []any:
		c := make([]any, len(v))
		for i, e := range v {
			c[i] = cloneValue(e)
		}
		return c
	default:
		return v
	}
}

var quoteName, quoteString = duckdb.QuoteName, duckdb.QuoteString

// parseExpr parses an expression.
func parseExpr(ctx context.Context, q Querier, sql string) (node, error) {
	query, err := parseQuery(ctx, q, "SELECT "+sql)
	if err != nil {
		return nil, err
	}
	return childNodes(query, "select_list")[0], nil
}
