//go:build cgo

package duckdb

import (
	"context"
	"strings"
)

// Statements returns the statements that DuckDB makes of one query. A PIVOT without a list of values
// is several: all but the last create the types for the values. They run in a new, locked instance,
// after the statements in tables. If one fails, its error comes with the statements up to it.
func Statements(ctx context.Context, tables, query string) ([]string, error) {
	db, err := Open()
	if err != nil {
		return nil, err
	}
	defer db.Close()
	if err := db.Lock(ctx, Options{}); err != nil {
		return nil, err
	}
	if err := db.Exec(ctx, tables+"; CALL enable_logging('QueryLog')"); err != nil {
		return nil, err
	}
	// The parentheses let a single query through, and nothing else.
	const prepare = "PREPARE made AS "
	var failed error
	if err := db.watchdog.run(ctx, func() { failed = db.exec(ctx, prepare+"(\n"+strings.TrimRight(query, "; \t\r\n")+"\n)") }); err != nil {
		return nil, err
	}
	if failed != nil {
		_ = db.Exec(ctx, "ROLLBACK") // the log can't be read before
	}
	rows, err := db.Rows(ctx, "SELECT message FROM duckdb_logs() WHERE starts_with(message, 'CREATE ') OR starts_with(message, '"+prepare+"')")
	if err != nil {
		return nil, err
	}
	statements := make([]string, len(rows))
	for i, row := range rows {
		statements[i] = strings.TrimRight(strings.TrimPrefix(row[0], prepare), "; ")
	}
	return statements, failed
}
