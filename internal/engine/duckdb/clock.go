package duckdb

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// frozenClockMacros defines macros that shadow DuckDB's functions for the current time. In a definition, $ stands for
// the frozen TIMESTAMPTZ. Shadowing also covers indirect uses, because DuckDB's binder resolves keywords such as
// current_date, and built-in macros such as ago, to these functions.
var frozenClockMacros = map[string]string{
	"now":                    "() AS $",
	"get_current_timestamp":  "() AS $",
	"transaction_timestamp":  "() AS $",
	"current_date":           "() AS CAST($ AS DATE)",
	"today":                  "() AS CAST($ AS DATE)",
	"get_current_time":       "() AS CAST($ AS TIMETZ)",
	"current_localtimestamp": "() AS CAST($ AS TIMESTAMP)",
	"current_localtime":      "() AS CAST(CAST($ AS TIMESTAMP) AS TIME)",
	"txid_current":           "() AS CAST(epoch_us($) AS UBIGINT)",
	// With a single timestamp that has no time zone, age measures the time up to midnight UTC of the current day.
	"age": "(a, b) AS system.main.age(a, b), (t) AS system.main.age(" +
		"CASE WHEN typeof(t) = 'TIMESTAMP WITH TIME ZONE' THEN CAST($ AS DATE) ELSE CAST(make_timestamp(epoch_us($)) AS DATE) END, t)",
}

// builtInClockMacros are DuckDB's built-in macros that read the current time.
var builtInClockMacros = []string{"ago", "pg_conf_load_time", "pg_postmaster_start_time"}

// IsClockFunction reports whether an SQL function reads the current time when it is called with the given number of
// arguments. The function's name must be in lower case.
func IsClockFunction(function string, arguments int) bool {
	if function == "age" {
		return arguments == 1
	}
	return frozenClockMacros[function] != "" || slices.Contains(builtInClockMacros, function)
}

// FreezeClocksSQL returns statements that make an instance's time functions, such as now(), always return the given
// time.
func FreezeClocksSQL(unixMicros int64) string {
	var statements strings.Builder
	for _, name := range slices.Sorted(maps.Keys(frozenClockMacros)) {
		fmt.Fprintf(&statements, "CREATE OR REPLACE TEMP MACRO %s%s;", QuoteName(name), frozenClockMacros[name])
	}
	return strings.ReplaceAll(statements.String(), "$", fmt.Sprintf("make_timestamptz(%d)", unixMicros))
}
