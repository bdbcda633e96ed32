// Package clients is the bucket driver: it implements bucket.Bucket for S3, Google Cloud Storage, Azure and web servers.
// It decides where credentials come from, which requests are retried, and how many run at once. Importing the package
// registers it. Programs import it through worker/drivers/buckets.
package clients

import (
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/storage/bucket"
)

func init() {
	bucket.Register(driver{})
	drivers.MarkLinked(drivers.Buckets)
}

// driver implements bucket.Driver.
type driver struct{}
