//go:build cgo

package all

import _ "github.com/millrace/millrace/worker/drivers/duckdb" // SQL
