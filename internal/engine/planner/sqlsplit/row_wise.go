package sqlsplit

import (
	"context"
	"errors"
	"regexp"
	"slices"
)

// RewriteIfRowWise checks whether a query over `input` treats each row independently, without knowing the input's
// columns. If so, it returns the query rewritten to read `batch`. Otherwise it returns "". It recognizes only `SELECT
// expressions FROM input WHERE condition`, possibly nested.
func RewriteIfRowWise(ctx context.Context, q Querier, query string) (string, error) {
	queries, err := parseStatements(ctx, q, query)
	if errors.Is(err, ErrNoParseTree) {
		return "", nil
	}
	if err != nil || len(queries) > 1 {
		return "", err
	}

	root := queries[0].(node)
	layers := selectChainToInput(root)
	seesOtherRows := func(n node) bool { return nodeClass(n) == "WINDOW" || nodeClass(n) == "SUBQUERY" || n["sample"] != nil }
	if layers == nil || anyNode(root, seesOtherRows) {
		return "", nil
	}

	// Each SELECT must equal one that is built from only its select list, FROM and WHERE.
	var table node
	var items []any
	for _, layer := range layers {
		table = child(layer, "from_table")
		items = append(items, listField(layer, "select_list")...)
		plain := selectNode(listField(layer, "select_list"), table)
		plain["where_clause"] = layer["where_clause"]
		if encodeTree(layer) != encodeTree(plain) {
			return "", nil
		}
	}
	if aggregates, err := callsAggregate(ctx, q, items); aggregates || err != nil {
		return "", err
	}

	if stringField(table, "alias") == "" {
		table["alias"] = table["table_name"]
	}
	table["table_name"] = batchTableName
	overBatch, err := printQuery(ctx, q, root)
	if _, is := errors.AsType[misprintError](err); is {
		return "", nil
	}
	return overBatch, err
}

// functionCallPattern finds the names of the functions that a macro's definition calls.
var functionCallPattern = regexp.MustCompile(`(\w+)"?\(`)

// callsAggregate reports whether any of the expressions calls an aggregate, either directly or through a macro
// such as geomean.
func callsAggregate(ctx context.Context, q Querier, expressions []any) (bool, error) {
	var called []string
	for n := range allNodes(expressions) {
		isScalar := n["is_operator"] == true || slices.Contains([]string{"unnest", "list_value", "struct_update"}, functionName(n))
		if nodeClass(n) == "FUNCTION" && !isScalar {
			called = append(called, functionName(n))
		}
	}

	isWellKnown := func(name string) bool {
		return slices.Contains([]string{"count_star", "count", "sum", "avg", "min", "max"}, name)
	}
	// Avoid querying the catalog if possible, because that is slow.
	if found := slices.ContainsFunc(called, isWellKnown); found || len(called) == 0 {
		return found, nil
	}

	// In the catalog, a macro has a definition and an aggregate has none. The list `called` grows by the functions that
	// each macro calls, so nested macros are searched too.
	functions, err := q.Rows(ctx, `SELECT DISTINCT lower(function_name), lower(coalesce(macro_definition, ''))
		FROM duckdb_functions() WHERE function_type IN ('aggregate', 'macro')`)
	for i := 0; i < len(called); i++ {
		for _, f := range functions {
			name := f[0]
			definition := f[1]
			if name != called[i] {
				continue
			}
			if definition == "" {
				return true, nil
			}
			for _, match := range functionCallPattern.FindAllStringSubmatch(definition, -1) {
				if !slices.Contains(called, match[1]) {
					called = append(called, match[1])
				}
			}
		}
	}
	return false, err
}
