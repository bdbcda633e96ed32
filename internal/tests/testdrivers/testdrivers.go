// Package testdrivers links the bucket driver into a test binary, and also DuckDB if the build has cgo. A test package
// that uses SQL or buckets imports it for its side effect. Without that import, its SQL tests would be skipped.
package testdrivers

import _ "github.com/millrace/millrace/worker/drivers/buckets" // registers the driver
