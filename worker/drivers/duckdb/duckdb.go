//go:build cgo

// Package duckdb links DuckDB into a worker. A worker needs it to run SQL, which worker.Config.SQL turns on, and to plan
// some other jobs, such as those over partitioned Parquet folders. Import it for its side effect:
//
//	import _ "github.com/millrace/millrace/worker/drivers/duckdb"
//
// A program that imports this package must be built with cgo and a C++ compiler. With CGO_ENABLED=0, the build fails
// with "build constraints exclude all Go files".
package duckdb

import _ "github.com/millrace/millrace/internal/engine/duckdb/native" // registers the driver
