// Package connectors links the connectors that Millrace ships. It has no code: each connector registers itself. See
// package connector for the contract.
package connectors

import (
	_ "github.com/millrace/millrace/internal/engine/connectors/files"     // folders, buckets and archives
	_ "github.com/millrace/millrace/internal/engine/connectors/kafka"     // topics
	_ "github.com/millrace/millrace/internal/engine/connectors/lakehouse" // Delta Lake and Iceberg
	_ "github.com/millrace/millrace/internal/engine/connectors/postgres"  // tables, views and queries
	_ "github.com/millrace/millrace/internal/engine/connectors/webhook"   // alerts
)
