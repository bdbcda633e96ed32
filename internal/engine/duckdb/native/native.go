//go:build cgo

// Package native is the DuckDB driver: it implements the interfaces of package duckdb with the DuckDB library, which
// needs cgo and a C++ compiler. Importing the package registers it. Programs import it through worker/drivers/duckdb.
package native

import (
	bindings "github.com/duckdb/duckdb-go-bindings"

	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/engine/duckdb"
)

func init() {
	duckdb.Register(driver{})
	drivers.MarkLinked(drivers.DuckDB)
}

// driver implements duckdb.Driver.
type driver struct{}

// Version implements duckdb.Driver.
func (driver) Version() string { return bindings.LibraryVersion() }
