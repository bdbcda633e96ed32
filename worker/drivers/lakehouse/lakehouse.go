// Package lakehouse is the driver that lets a program's workers read and write Delta Lake and Iceberg tables. A table
// in a bucket also needs the buckets driver. Import it for its side effect:
//
//	import _ "github.com/millrace/millrace/worker/drivers/lakehouse"
//
// This package is part of the public API.
package lakehouse

import _ "github.com/millrace/millrace/internal/engine/connectors/lakehouse" // registers itself
