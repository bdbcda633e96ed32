// Package all links every driver, so that a program's workers can run the same jobs as those of the millrace command.
// A build without cgo leaves out DuckDB, and so has no SQL.
//
// Import it for its side effect:
//
//	import _ "github.com/millrace/millrace/worker/drivers/all"
//
// This package is part of the public API.
package all

import (
	_ "github.com/millrace/millrace/worker/drivers/avro"      // Avro files
	_ "github.com/millrace/millrace/worker/drivers/buckets"   // S3, Google Cloud Storage, Azure and web servers
	_ "github.com/millrace/millrace/worker/drivers/kafka"     // topics
	_ "github.com/millrace/millrace/worker/drivers/lakehouse" // Delta Lake and Iceberg
	_ "github.com/millrace/millrace/worker/drivers/postgres"  // tables, views and queries
	_ "github.com/millrace/millrace/worker/drivers/webhook"   // alerts
)
