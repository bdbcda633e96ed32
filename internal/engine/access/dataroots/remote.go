package dataroots

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"slices"
	"strings"
	"sync"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// This file confines jobs to the roots in buckets and on web servers. There is no os.Root for these, so every URL is
// compared with the roots as text. A job receives only a confinedBucket, which repeats that check for the key of each
// request. Redirects are checked too, and the cluster's store is excluded even if a root contains it.

// remoteRoot is a root in a bucket or on a web server.
type remoteRoot struct {
	url        string // without its settings and its final slash
	client     bucket.Bucket
	isReadOnly bool
}

// openRemoteRoot opens a root without sending a request, so that a worker can start during an outage.
func (r *Roots) openRemoteRoot(spec string) (remoteRoot, error) {
	spec, readOnly := strings.CutSuffix(spec, readOnlySuffix)
	l, settings, err := bucket.ParseSettings(spec)
	if err != nil {
		return remoteRoot{}, err
	}

	url := strings.TrimRight(l.String(), "/")
	if err := location.Check(l.String()); err != nil {
		return remoteRoot{}, err
	}
	if strings.ContainsAny(url, "*?") || strings.HasSuffix(url, readOnlySuffix) {
		return remoteRoot{}, errors.New("a data root must be a folder, not a pattern, and " + readOnlySuffix + " comes last: s3://bucket/folder?region=eu-west-1" + readOnlySuffix)
	}

	settings.CheckRedirect = func(target string) error {
		_, err := r.findRemoteRoot(target)
		return err
	}
	client, err := bucket.Open(l, settings)
	return remoteRoot{url, client, readOnly || l.IsWeb()}, err
}

// CheckBucketAccess sends a request to each root in a bucket, and calls `failed` for the roots that can't be listed.
// The calls may be concurrent. Roots on web servers are skipped, because no request to them is guaranteed to succeed.
func (r *Roots) CheckBucketAccess(ctx context.Context, failed func(root string, err error)) {
	var probes sync.WaitGroup
	for _, root := range r.remoteRoots {
		if location.Parse(root.url).IsWeb() {
			continue
		}
		probes.Go(func() {
			// The first result is enough to show whether the listing works.
			for _, err := range root.client.List(ctx, location.Parse(root.url+"/").Key, "", true) {
				if err != nil && ctx.Err() == nil {
					failed(root.url, err)
				}
				break
			}
		})
	}
	probes.Wait()
}

// checkRemoteNesting returns an error if a job could modify a read-only remote root through another, writable root.
func (r *Roots) checkRemoteNesting() error {
	for _, inner := range r.remoteRoots {
		for _, outer := range r.remoteRoots {
			if outer.containsURL(inner.url) && inner.isReadOnly && !outer.isReadOnly {
				return nestedReadOnlyRootError(inner.url, outer.url)
			}
		}
	}
	return nil
}

func (root *remoteRoot) containsURL(url string) bool {
	_, ok := location.RelativePath(root.url, location.WithoutQuery(url))
	return ok
}

// findRemoteRoot returns the innermost root that holds a URL.
func (r *Roots) findRemoteRoot(url string) (found *remoteRoot, err error) {
	for i := range r.remoteRoots {
		if root := &r.remoteRoots[i]; root.containsURL(url) && (found == nil || len(root.url) > len(found.url)) {
			found = root
		}
	}
	return found, r.checkURLInRoot(found, url)
}

// checkURLInRoot refuses a URL that may lead out of a root, or into the store. The root may be nil.
func (r *Roots) checkURLInRoot(root *remoteRoot, url string) error {
	switch l := location.Parse(url); {
	case root == nil || !root.containsURL(url):
		return r.deniedPathError(url, "")
	case l.HasDotSegments():
		return r.deniedPathError(url, "contains `.` or `..`, which servers interpret differently: give the URL without it")
	case r.isInDeniedStore(l):
		return r.deniedPathError(url, "is in the coordinator's store, which jobs can't use")
	}
	return nil
}

// DenyStoreAccess permanently denies jobs access to the cluster's store, even if the store's URL lies inside a root. It
// is a separate call because a worker learns that URL only from its coordinator. Local stores are ignored.
func (r *Roots) DenyStoreAccess(url string) {
	url, _, _ = strings.Cut(url, "?")
	if r != nil && location.IsURL(url) {
		r.deniedStores.Store(location.Parse(url), true)
	}
}

func (r *Roots) isInDeniedStore(l location.Location) bool {
	// Ignore trailing dots, as Azure does.
	sameName := func(a, b string) bool { return strings.TrimRight(a, ".") == strings.TrimRight(b, ".") }
	for key := range r.deniedStores.Range {
		store := key.(location.Location)
		if store.WithKey("") != l.WithKey("") {
			continue
		}

		folder := store.NormalizedSegments()
		names := l.NormalizedSegments()
		if len(names) >= len(folder) && slices.EqualFunc(folder, names[:len(folder)], sameName) {
			return true
		}
	}
	return false
}

// authorizeURL checks that a job may read a URL, or write to it, and returns the root that contains the URL. The root
// is nil if r is unconfined.
func (r *Roots) authorizeURL(url string, write bool) (*remoteRoot, error) {
	if err := location.Check(url); err != nil {
		return nil, fmt.Errorf("%s: %w", location.Redacted(url), err)
	}
	if r.isUnconfined() {
		return nil, nil
	}

	root, err := r.findRemoteRoot(url)
	if err == nil && write && root.isReadOnly {
		err = r.readOnlyError(url, root.url)
	}
	return root, err
}

// Bucket returns a client for reading from a URL's bucket, and the URL's key. It sends no request. The client
// returns a *DeniedPathError for every key and prefix outside the URL's root.
func (r *Roots) Bucket(url string) (b bucket.Bucket, key string, err error) {
	return r.openBucket(url, false)
}

// WritableBucket is like Bucket, but refuses a read-only root.
func (r *Roots) WritableBucket(url string) (b bucket.Bucket, key string, err error) {
	return r.openBucket(url, true)
}

func (r *Roots) openBucket(url string, write bool) (b bucket.Bucket, key string, err error) {
	l := location.Parse(url)
	root, err := r.authorizeURL(url, write)
	switch {
	case err != nil:
		return nil, "", err
	case r.isUnconfined():
		b, err = openUnconfinedBucket(l)
		return b, l.Key, err
	}
	return confinedBucket{r, root}, l.Key, nil
}

// unconfinedBuckets caches the bucket clients that a nil Roots uses, by the bucket's URL.
var unconfinedBuckets sync.Map

func openUnconfinedBucket(l location.Location) (bucket.Bucket, error) {
	known, ok := unconfinedBuckets.Load(l.WithKey(""))
	if !ok {
		b, err := bucket.Open(l, bucket.Settings{})
		if err != nil {
			return nil, err
		}
		known, _ = unconfinedBuckets.LoadOrStore(l.WithKey(""), b)
	}
	return known.(bucket.Bucket), nil
}

// confinedBucket wraps a bucket client, and restricts it to one root. It checks the keys of every request, because they
// may come from a pattern, a listing or another worker's report.
type confinedBucket struct {
	roots *Roots
	root  *remoteRoot
}

func (c confinedBucket) urlForKey(key string) string { return location.Parse(c.root.url).WithKey(key) }

func (c confinedBucket) checkKey(key string) error {
	return c.roots.checkURLInRoot(c.root, c.urlForKey(key))
}

func (c confinedBucket) checkWritable(keys ...string) error {
	for _, key := range keys {
		if c.root.isReadOnly {
			return c.roots.readOnlyError(c.urlForKey(key), c.root.url)
		}
		if err := c.checkKey(key); err != nil {
			return err
		}
	}
	return nil
}

// List implements bucket.Bucket. It omits the store's objects.
func (c confinedBucket) List(ctx context.Context, prefix, after string, oneLevel bool) iter.Seq2[bucket.Object, error] {
	return func(yield func(bucket.Object, error) bool) {
		// Check the prefix with one more character appended. The prefix `data` may be a root itself, but listing
		// it would also return `data2`, which is outside.
		if err := c.checkKey(prefix + "*"); err != nil {
			yield(bucket.Object{}, err)
			return
		}

		l := location.Parse(c.root.url)
		for o, err := range c.root.client.List(ctx, prefix, after, oneLevel) {
			l.Key = o.Key
			if err == nil && c.roots.isInDeniedStore(l) {
				continue
			}
			if !yield(o, err) {
				return
			}
		}
	}
}

// Stat implements bucket.Bucket.
func (c confinedBucket) Stat(ctx context.Context, key string) (bucket.Object, error) {
	if err := c.checkKey(key); err != nil {
		return bucket.Object{}, err
	}
	return c.root.client.Stat(ctx, key)
}

// Read implements bucket.Bucket.
func (c confinedBucket) Read(ctx context.Context, o bucket.Object, offset, length int64) (io.ReadCloser, error) {
	if err := c.checkKey(o.Key); err != nil {
		return nil, err
	}
	return c.root.client.Read(ctx, o, offset, length)
}

// Create implements bucket.Bucket.
func (c confinedBucket) Create(ctx context.Context, key string, content io.Reader) error {
	if err := c.checkWritable(key); err != nil {
		return err
	}
	return c.root.client.Create(ctx, key, content)
}

// Copy implements bucket.Bucket.
func (c confinedBucket) Copy(ctx context.Context, from bucket.Object, to string) error {
	if err := c.checkWritable(to, from.Key); err != nil {
		return err
	}
	return c.root.client.Copy(ctx, from, to)
}

// Delete implements bucket.Bucket.
func (c confinedBucket) Delete(ctx context.Context, keys ...string) error {
	if err := c.checkWritable(keys...); err != nil {
		return err
	}
	return c.root.client.Delete(ctx, keys...)
}

// DeleteEmptyFolder implements bucket.Bucket.
func (c confinedBucket) DeleteEmptyFolder(ctx context.Context, key string) error {
	if err := c.checkWritable(key); err != nil {
		return err
	}
	return c.root.client.DeleteEmptyFolder(ctx, key)
}

// AzureAccount implements bucket.Bucket.
func (c confinedBucket) AzureAccount() string { return c.root.client.AzureAccount() }
