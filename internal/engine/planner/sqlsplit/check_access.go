package sqlsplit

import (
	"fmt"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/millrace/millrace/internal/contract/formats"
)

// This file restricts what a user's query can reach. A query may read only the job's input, the job's other tables and
// its own WITH queries, and its result may depend only on that data. The checks work on the parse tree and must run
// before DuckDB binds the query, because binding already opens the files that a query names. DuckDB's own security
// settings are a second line of defence.

// The tables that a query may read.
const (
	inputTableName = "input"
	batchTableName = "batch"
)

// allowedTableFunctions are the only table functions that a query may call. Their rows depend only on their arguments.
var allowedTableFunctions = []string{
	"range", "generate_series", "unnest", "json_each", "json_tree", "repeat", "repeat_row",
}

// forbiddenScalarFunctions are the scalar functions that a query must not call. They have side effects, or depend on
// something other than their arguments and the clock.
var forbiddenScalarFunctions = []string{
	"write_log", "nextval", "currval", "current_setting",
	"json_execute_serialized_sql", "json_serialize_plan",
	"pg_get_viewdef", "pg_get_constraintdef", "format_type", "get_block_size", // macros that read the catalog
}

// systemViews are the views that DuckDB finds without a schema name. They expose its settings and the worker's
// paths. Their names are reserved, so that a mistake in resolving scopes can't give a query access to them.
var systemViews = strings.Fields(`
	duckdb_columns duckdb_constraints duckdb_databases duckdb_indexes duckdb_logs duckdb_schemas
	duckdb_tables duckdb_types duckdb_views pragma_database_list
	sqlite_master sqlite_schema sqlite_temp_master sqlite_temp_schema
	pg_am pg_attrdef pg_attribute pg_class pg_collation pg_constraint pg_database pg_depend
	pg_description pg_enum pg_index pg_indexes pg_namespace pg_prepared_statements pg_proc
	pg_sequence pg_sequences pg_settings pg_tables pg_tablespace pg_type pg_views`)

// checkAndCountReads returns a *QueryError if a query uses a forbidden table or function. It also counts how often the
// queries read `input` and `batch`.
func checkAndCountReads(queries []any, otherTables []string) (inputs, batches int, err error) {
	defined := countCTENames(queries, otherTables...)
	for _, name := range []string{inputTableName, batchTableName} {
		if defined[name] > 0 {
			return 0, 0, queryErrorf("the name %q is reserved for the input: give the WITH query another name", name)
		}
	}

	reads := map[string]int{}
	for n := range allNodes(queries) {
		if isInputTable(n) {
			reads[tableName(n)]++
		}
	}
	return reads[inputTableName], reads[batchTableName], checkTablesAndCalls(queries, otherTables)
}

// SkipSecurityChecks turns off the checks for forbidden tables and functions. A test sets it to show that DuckDB's own
// security settings also stop such queries.
var SkipSecurityChecks atomic.Bool

// checkTablesAndCalls rejects queries that read a forbidden table or call a forbidden function. Besides `input` and
// `batch`, they may read the given tables.
func checkTablesAndCalls(queries []any, tables []string) error {
	if SkipSecurityChecks.Load() {
		return nil
	}

	for _, at := range findNodes(queries, func(n node) bool { return isTable(n) || CheckCallAllowed(n) != nil }) {
		if !isTable(at.node) {
			return CheckCallAllowed(at.node)
		}
		isDefined := hasName(tables, tableName(at.node)) || at.refersToCTE()
		if err := checkTableAllowed(at.node, isDefined); err != nil {
			return err
		}
	}
	return nil
}

// refersToCTE reports whether a table reference names a WITH query that is in scope. Outside that scope, DuckDB
// would treat the name as a file name.
func (p *nodePath) refersToCTE() bool {
	name := tableName(p.node)
	for clause := range p.visibleWithClauses() {
		if slices.ContainsFunc(clause, func(entry node) bool { return lowerCaseField(entry, "key") == name }) {
			return true
		}
	}

	// A recursive WITH query can also refer to itself, but only on the right side of its UNION.
	for ; p.parent != nil; p = p.parent {
		if p.parentField == "right" && nodeType(p.parent.node) == "RECURSIVE_CTE_NODE" && lowerCaseField(p.parent.node, "cte_name") == name {
			return true
		}
	}
	return false
}

// CheckCallAllowed returns a *QueryError if the parse tree node n calls a forbidden function.
func CheckCallAllowed(n map[string]any) error {
	function := functionName(n)
	switch {
	case SkipSecurityChecks.Load():
	case nodeType(n) == "TABLE_FUNCTION":
		if name := functionName(child(n, "function")); !slices.Contains(allowedTableFunctions, name) {
			return queryErrorAt(n, "the table function %s is not supported: %s", name, tableFunctionAdvice(name))
		}
	case nodeType(n) == "SHOW_REF" && n["query"] == nil:
		return queryErrorAt(n, "tables can't be listed: use DESCRIBE input to see the input's columns")
	case nodeClass(n) == "FUNCTION" && (function == "getenv" || function == "getvariable"):
		return queryErrorAt(n, "the function %s is not allowed: write $name, and add --param name=VALUE", function)
	case nodeClass(n) == "FUNCTION" && slices.Contains(forbiddenScalarFunctions, function):
		return queryErrorAt(n, "the function %s is not allowed: a query may depend only on its data", function)
	case nodeClass(n) == "PARAMETER":
		return queryErrorAt(n, "a parameter needs a name: write $name, and add --param name=VALUE")
	}
	return nil
}

// checkTableAllowed returns a *QueryError unless the table reference n names the input or a defined table. The argument
// defined means that the name belongs to one of the job's tables, or to a WITH query that is in scope.
func checkTableAllowed(n node, defined bool) error {
	if stringField(n, "schema_name") != "" || stringField(n, "catalog_name") != "" {
		return queryErrorAt(n, "tables have no schema here: a query reads input (all of it) or batch (the micro-batch)")
	}
	if slices.Contains(systemViews, tableName(n)) {
		return queryErrorAt(n, "the name %s is reserved by DuckDB: give the table or WITH query another name", tableName(n))
	}
	if isInputTable(n) || defined {
		return nil
	}
	return queryErrorAt(n, "%v", UnknownTableError(stringField(n, "table_name")))
}

// UnknownTableError returns the *QueryError for a table that the job doesn't have.
func UnknownTableError(name string) error {
	return queryErrorf("there is no table %s: write FROM input to read the job's input, put a path in single quotes, or add the table with --table %s=FILE", quoteName(name), name)
}

// tableFunctionAlternatives lists advice for users who call a forbidden table function. An entry applies if the
// function's name starts with one of its prefixes.
var tableFunctionAlternatives = []struct{ prefixes, advice string }{
	{"delta_ iceberg_", "only delta_scan and iceberg_scan read such a table, and millrace describe TABLE shows its version and columns"},
	{"table_changes", "to read the rows that were appended since the last run, use --incremental"},
	{"ducklake_", "export the table's current version as plain Parquet files, and write FROM 'folder'"},
	{"postgres_", "write FROM 'postgres://user@host/database?table=name', or ?query=SELECT …"},
	{"mysql_ sqlite_ odbc_ read_duckdb", "export the table as CSV or Parquet; a pipe works too, as in --table t=<(sqlite3 -csv -header a.db 'SELECT * FROM t')"},
	{"parquet_ sniff_csv", "millrace describe FILE shows a file's format, columns and types"},
	{"read_xlsx st_read", "save the data as CSV or Parquet, and write FROM 'data.csv'"},
	{"read_text read_blob read_json_objects read_ndjson_objects", "name the files as the input, add --format lines, and write SELECT filename, line FROM input"},
	{"glob", "write the pattern in quotes, as in SELECT DISTINCT filename FROM 'logs/*.csv'"},
	{"histogram", "use the aggregate, as in SELECT histogram(x) FROM t, or histogram(x, equi_width_bins(0, 100, 10, true))"},
	{"query", "write the query or the table's name itself"},
	{"duckdb_ pragma_", "a job has no database, and DESCRIBE shows a table's columns"},
}

// tableFunctionAdvice returns the advice for a table function that a query may not call.
func tableFunctionAdvice(function string) string {
	for _, a := range tableFunctionAlternatives {
		if slices.ContainsFunc(strings.Fields(a.prefixes), func(prefix string) bool { return strings.HasPrefix(function, prefix) }) {
			return a.advice
		}
	}
	return "a query can read files, as in FROM 'logs/*.csv', and call " + strings.Join(append(formats.SQLTableFunctions(), allowedTableFunctions...), ", ")
}

// queryErrorAt returns a *QueryError that points to n's position in the query text.
func queryErrorAt(n node, format string, args ...any) error {
	return &QueryError{Message: fmt.Sprintf(format, args...), Position: toInt(n["query_location"])}
}

// countCTENames counts how often each name occurs among the WITH definitions in v and the given tables. Names are in
// lower case.
func countCTENames(v any, tables ...string) map[string]int {
	names := map[string]int{}
	for _, name := range tables {
		names[foldCase(name)]++
	}
	for n := range allNodes(v) {
		for _, e := range cteEntries(n) {
			names[lowerCaseField(e, "key")]++
		}
	}
	return names
}
