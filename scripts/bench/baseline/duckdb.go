//go:build cgo

package main

import (
	"errors"
	"os"
	"runtime"
	"strings"

	duckdb "github.com/duckdb/duckdb-go-bindings"
	"golang.org/x/sync/errgroup"
)

// runDuckDBScript runs SQL statements in DuckDB with its default settings, and prints the result of the last one
// as CSV. The statements are separated by ";\n".
func runDuckDBScript(script string) error {
	statements := strings.Split(script, ";\n")
	setup := statements[:len(statements)-1]
	sql := statements[len(statements)-1]
	if !strings.HasPrefix(sql, "COPY ") {
		sql = "COPY (" + sql + ") TO '/dev/stdout' (FORMAT csv, HEADER)"
	}
	return withDuckDB(func(exec func(string) error) error { return exec(strings.Join(append(setup, sql), ";")) })
}

// runQueryPerLine runs one query for each line of a file, on all cores.
func runQueryPerLine(path string) error {
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}

	lines := make(chan string)
	var group errgroup.Group
	for range runtime.NumCPU() {
		group.Go(func() error {
			return withDuckDB(func(exec func(string) error) error {
				err := exec("SET threads = 1")
				for line := range lines {
					err = errors.Join(err, exec("SELECT upper(line) AS line FROM (VALUES ('"+line+"')) AS batch(line)"))
				}
				return err
			})
		})
	}

	for line := range strings.Lines(string(text)) {
		lines <- strings.TrimSuffix(line, "\n")
	}
	close(lines)
	return group.Wait()
}

// withDuckDB opens a new in-memory DuckDB, and calls do with a function that executes SQL in it.
func withDuckDB(do func(exec func(sql string) error) error) error {
	var db duckdb.Database
	if duckdb.Open(":memory:", &db) == duckdb.StateError {
		return errors.New("can't open DuckDB")
	}
	defer duckdb.Close(&db)

	var conn duckdb.Connection
	if duckdb.Connect(db, &conn) == duckdb.StateError {
		return errors.New("can't connect to DuckDB")
	}
	defer duckdb.Disconnect(&conn)

	return do(func(sql string) error {
		var result duckdb.Result
		defer duckdb.DestroyResult(&result)
		if duckdb.Query(conn, sql, &result) == duckdb.StateError {
			return errors.New(duckdb.ResultError(&result))
		}
		return nil
	})
}
