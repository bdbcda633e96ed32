package derive

import (
	"fmt"
	"slices"
	"strings"
)

// The tables that a query may read.
const (
	wholeInput = "input"
	microBatch = "batch"
)

// tableFunctions make rows of their arguments alone. No other may be called.
var tableFunctions = []string{
	"range", "generate_series", "unnest", "json_each", "json_tree", "repeat", "repeat_row",
}

// otherFunctions have an effect, or depend on more than their arguments and the clock.
var otherFunctions = []string{
	"write_log", "nextval", "currval", "current_setting", "getvariable", "getenv",
	"json_execute_serialized_sql", "json_serialize_plan",
	"pg_get_viewdef", "pg_get_constraintdef", "format_type", "get_block_size", // macros that read the catalog
}

// systemViews are the views that DuckDB finds without a schema. They show its settings and
// the worker's paths. A WITH query of the same name hides one only within its own scope, so
// the names are reserved.
var systemViews = strings.Fields(`
	duckdb_columns duckdb_constraints duckdb_databases duckdb_indexes duckdb_logs duckdb_schemas
	duckdb_tables duckdb_types duckdb_views pragma_database_list
	sqlite_master sqlite_schema sqlite_temp_master sqlite_temp_schema
	pg_am pg_attrdef pg_attribute pg_class pg_collation pg_constraint pg_database pg_depend
	pg_description pg_enum pg_index pg_indexes pg_namespace pg_prepared_statements pg_proc
	pg_sequence pg_sequences pg_settings pg_tables pg_tablespace pg_type pg_views`)

// check refuses what a query may not do, and counts how often it reads input and batch.
func check(queries []any, others []string) (inputs, batches int, err error) {
	defined := cteNames(queries, others...)
	for _, name := range []string{wholeInput, microBatch} {
		if defined[name] > 0 {
			return 0, 0, refuse("the name %q is reserved for the input: give the WITH query another name", name)
		}
	}
	reads := map[string]int{}
	for n := range objects(queries) {
		if isData(n) {
			reads[tableName(n)]++
		}
	}
	return reads[wholeInput], reads[microBatch], checkNodes(queries, defined)
}

// checkNodes refuses what a query may not read or call. Defined are its WITH queries and tables.
func checkNodes(queries []any, defined map[string]int) error {
	for n := range objects(queries) {
		if err := checkNode(n, defined); err != nil {
			return err
		}
	}
	return nil
}

func checkNode(n node, defined map[string]int) error {
	function := functionName(n)
	switch {
	case isTable(n):
		return checkTable(n, defined)
	case kind(n) == "TABLE_FUNCTION":
		if name := functionName(child(n, "function")); !slices.Contains(tableFunctions, name) {
			return at(n, "the table function %s is not allowed: write a file, folder or pattern in quotes, as in FROM 'logs/*.csv', and give format options as flags", name)
		}
	case kind(n) == "SHOW_REF" && n["query"] == nil:
		return at(n, "tables can't be listed: use DESCRIBE input to see the input's columns")
	case class(n) == "FUNCTION" && slices.Contains(otherFunctions, function):
		return at(n, "the function %s is not allowed: a query may depend only on its data", function)
	case class(n) == "PARAMETER":
		return at(n, "a query has no parameters: write the value itself")
	}
	return nil
}

func checkTable(n node, defined map[string]int) error {
	if text(n, "schema_name") != "" || text(n, "catalog_name") != "" {
		return at(n, "tables have no schema here: a query reads input (all of it) or batch (the micro-batch)")
	}
	if defined[tableName(n)] > 0 && slices.Contains(systemViews, tableName(n)) {
		return at(n, "the name %s is reserved by DuckDB: give the table or WITH query another name", tableName(n))
	}
	if isData(n) || defined[fold(text(n, "table_name"))] > 0 {
		return nil
	}
	name := text(n, "table_name")
	return at(n, "there is no table %s: write FROM input to read the job's input, or add the table with --table %s=FILE", quote(name), name)
}

// at returns a refusal with the position of n.
func at(n node, format string, args ...any) error {
	return &Refusal{Message: fmt.Sprintf(format, args...), Position: number(n["query_location"])}
}

// cteNames counts the names that WITH defines, in lower case, and those of some tables.
func cteNames(v any, tables ...string) map[string]int {
	names := map[string]int{}
	for _, name := range tables {
		names[fold(name)]++
	}
	for n := range objects(v) {
		for _, e := range withQueries(n) {
			if name := fold(text(e, "key")); !strings.Contains(name, "/") { // outside its scope, DuckDB would read the name as a file
				names[name]++
			}
		}
	}
	return names
}
