package duckdb

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// clocks are the macros that hide DuckDB's functions which read the time. $ stands for a TIMESTAMPTZ.
// The binder then decides what is a clock: keywords such as current_date, and DuckDB's own macros such as
// ago, call these.
var clocks = map[string]string{
	"now":                    "() AS $",
	"get_current_timestamp":  "() AS $",
	"transaction_timestamp":  "() AS $",
	"current_date":           "() AS CAST($ AS DATE)",
	"today":                  "() AS CAST($ AS DATE)",
	"get_current_time":       "() AS CAST($ AS TIMETZ)",
	"current_localtimestamp": "() AS CAST($ AS TIMESTAMP)",
	"current_localtime":      "() AS CAST(CAST($ AS TIMESTAMP) AS TIME)",
	"txid_current":           "() AS CAST(epoch_us($) AS UBIGINT)",
	// The age of a time without a zone counts from midnight in UTC.
	"age": "(a, b) AS system.main.age(a, b), (t) AS system.main.age(" +
		"CASE WHEN typeof(t) = 'TIMESTAMP WITH TIME ZONE' THEN CAST($ AS DATE) ELSE CAST(make_timestamp(epoch_us($)) AS DATE) END, t)",
}

// clockMacros are DuckDB's own macros that call a clock.
var clockMacros = []string{"ago", "pg_conf_load_time", "pg_postmaster_start_time"}

// IsClock reports whether a call of a function reads the time. The name is in lower case.
func IsClock(function string, arguments int) bool {
	if function == "age" {
		return arguments == 1
	}
	return clocks[function] != "" || slices.Contains(clockMacros, function)
}

// FreezeClocks returns the statements after which an instance's clocks show one time.
func FreezeClocks(unixMicros int64) string {
	var statements strings.Builder
	for _, name := range slices.Sorted(maps.Keys(clocks)) {
		fmt.Fprintf(&statements, "CREATE OR REPLACE TEMP MACRO %s%s;", QuoteName(name), clocks[name])
	}
	return strings.ReplaceAll(statements.String(), "$", fmt.Sprintf("make_timestamptz(%d)", unixMicros))
}
