// Package buckets links the clients for S3, Google Cloud Storage, Azure and web servers into a worker. A worker needs
// them to read or write a URL such as s3://logs/2026, and to have one in worker.Config.DataRoots. Import the package for
// its side effect:
//
//	import _ "github.com/millrace/millrace/worker/drivers/buckets"
package buckets

import _ "github.com/millrace/millrace/internal/storage/bucket/clients" // registers the driver
