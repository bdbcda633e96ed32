//go:build cgo

package cli

import _ "github.com/millrace/millrace/worker/drivers/duckdb" // the command line has every driver
