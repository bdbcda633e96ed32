//go:build cgo

package testdrivers

import _ "github.com/millrace/millrace/worker/drivers/duckdb" // registers the driver
