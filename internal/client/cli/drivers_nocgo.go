//go:build !cgo

package cli

import "github.com/millrace/millrace/internal/engine/duckdb"

func init() { duckdb.MarkOnlyCgoMissing() }
