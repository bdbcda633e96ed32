//go:build !cgo

package main

import "errors"

var errNoDuckDB = errors.New("built without cgo: no DuckDB")

// runDuckDBScript and runQueryPerLine need DuckDB, which needs cgo.
func runDuckDBScript(string) error { return errNoDuckDB }
func runQueryPerLine(string) error { return errNoDuckDB }
