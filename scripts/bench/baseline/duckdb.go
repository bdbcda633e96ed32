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

// query runs statements in a plain DuckDB with all its defaults, and prints the answer to the last
// one as CSV. A semicolon and a newline separate the statements.
func query(script string) error {
	statements := strings.Split(script, ";\n")
	setup, sql := statements[:len(statements)-1], statements[len(statements)-1]
	if !strings.HasPrefix(sql, "COPY ") {
		sql = "COPY (" + sql + ") TO '/dev/stdout' (FORMAT csv, HEADER)"
	}
	return connected(func(ask func(string) error) error { return ask(strings.Join(append(setup, sql), ";")) })
}

// queries asks it for each line of a file by itself, on all processors at a time.
func queries(path string) error {
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	lines := make(chan string)
	var asking errgroup.Group
	for range runtime.NumCPU() {
		asking.Go(func() error {
			return connected(func(ask func(string) error) error {
				err := ask("SET threads = 1")
				for line := range lines {
					err = errors.Join(err, ask("SELECT upper(line) AS line FROM (VALUES ('"+line+"')) AS batch(line)"))
				}
				return err
			})
		})
	}
	for line := range strings.Lines(string(text)) {
		lines <- strings.TrimSuffix(line, "\n")
	}
	close(lines)
	return asking.Wait()
}

// connected has something done with a DuckDB of its own.
func connected(do func(ask func(sql string) error) error) error {
	var db duckdb.Database
	if duckdb.Open(":memory:", &db) == duckdb.StateError {
		return errors.New("DuckDB does not open")
	}
	defer duckdb.Close(&db)
	var conn duckdb.Connection
	if duckdb.Connect(db, &conn) == duckdb.StateError {
		return errors.New("DuckDB does not connect")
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
