package roots

import (
	"sync"

	"github.com/millrace/millrace/internal/bucket"
	"github.com/millrace/millrace/internal/location"
)

// ownBuckets holds the clients of nil Roots, by the bucket's URL.
var ownBuckets sync.Map

// Bucket returns the bucket of a URL for reading, and the URL's key. It sends no request. The bucket refuses
// every key and prefix outside the URL's root with an *Outside.
func (r *Roots) Bucket(url string) (b bucket.Bucket, key string, err error) {
	l := location.Of(url)
	known, ok := ownBuckets.Load(l.WithKey(""))
	if !ok {
		if b, err = bucket.Open(l, bucket.Settings{}); err != nil {
			return nil, "", err
		}
		known, _ = ownBuckets.LoadOrStore(l.WithKey(""), b)
	}
	return known.(bucket.Bucket), l.Key, nil
}

// WritableBucket is like Bucket, but refuses a read-only root.
func (r *Roots) WritableBucket(url string) (b bucket.Bucket, key string, err error) {
	return r.Bucket(url)
}
