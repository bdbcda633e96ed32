package roots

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

// remote is a root in a bucket or on a web server.
type remote struct {
	url      string // without its settings and its final slash
	client   bucket.Bucket
	readOnly bool
}

// openRemote opens a root without sending a request, so that a worker can start during an outage.
func (r *Roots) openRemote(given string) (remote, error) {
	given, readOnly := strings.CutSuffix(given, readOnlySuffix)
	l, settings, err := bucket.ParseSettings(given)
	if err != nil {
		return remote{}, err
	}
	url := strings.TrimRight(l.String(), "/")
	if err := location.Check(l.String()); err != nil {
		return remote{}, err
	}
	if strings.ContainsAny(url, "*?") || strings.HasSuffix(url, readOnlySuffix) {
		return remote{}, errors.New("a root is a folder, not a pattern, and " + readOnlySuffix + " comes last: s3://bucket/folder?region=eu-west-1" + readOnlySuffix)
	}
	settings.CheckRedirect = func(target string) error {
		_, err := r.findRemote(target)
		return err
	}
	client, err := bucket.Open(l, settings)
	return remote{url, client, readOnly || l.IsWeb()}, err
}

// Probe sends a request to each root in a bucket, and calls `failed` for the roots that can't be listed. The calls
// may be concurrent. Roots on web servers are skipped, because no request to them is guaranteed to succeed.
func (r *Roots) Probe(ctx context.Context, failed func(root string, err error)) {
	var probes sync.WaitGroup
	for _, m := range r.remotes {
		if location.Of(m.url).IsWeb() {
			continue
		}
		probes.Go(func() {
			for _, err := range m.client.List(ctx, location.Of(m.url+"/").Key, "", true) {
				if err != nil && ctx.Err() == nil {
					failed(m.url, err)
				}
				break
			}
		})
	}
	probes.Wait()
}

// checkRemotes returns an error if a job could modify a read-only remote root through another, writable root.
func (r *Roots) checkRemotes() error {
	for _, inner := range r.remotes {
		for _, outer := range r.remotes {
			if outer.holds(inner.url) && inner.readOnly && !outer.readOnly {
				return readOnlyInside(inner.url, outer.url)
			}
		}
	}
	return nil
}

func (m *remote) holds(url string) bool {
	_, ok := location.Inside(m.url, location.WithoutQuery(url))
	return ok
}

// findRemote returns the innermost root that holds a URL.
func (r *Roots) findRemote(url string) (found *remote, err error) {
	for i := range r.remotes {
		if m := &r.remotes[i]; m.holds(url) && (found == nil || len(m.url) > len(found.url)) {
			found = m
		}
	}
	return found, r.checkRemote(found, url)
}

// checkRemote refuses a URL that may lead out of a root, or into the store. The root may be nil.
func (r *Roots) checkRemote(root *remote, url string) error {
	switch l := location.Of(url); {
	case root == nil || !root.holds(url):
		return r.outside(url, "")
	case l.HasDots():
		return r.outside(url, "has a name `.` or `..`, on whose meaning servers disagree")
	case r.inStore(l):
		return r.outside(url, "is in the coordinator's store, which jobs can't use")
	}
	return nil
}

// HideStore permanently denies jobs access to the cluster's store, even if the store's URL lies inside a root. It
// is a separate call because a worker learns that URL only from its coordinator. Local stores are ignored.
func (r *Roots) HideStore(url string) {
	url, _, _ = strings.Cut(url, "?")
	if r != nil && location.IsURL(url) {
		r.stores.Store(location.Of(url), true)
	}
}

func (r *Roots) inStore(l location.Location) bool {
	// Ignore trailing dots, as Azure does.
	sameName := func(a, b string) bool { return strings.TrimRight(a, ".") == strings.TrimRight(b, ".") }
	for key := range r.stores.Range {
		store := key.(location.Location)
		if store.WithKey("") != l.WithKey("") {
			continue
		}
		folder := store.Names()
		names := l.Names()
		if len(names) >= len(folder) && slices.EqualFunc(folder, names[:len(folder)], sameName) {
			return true
		}
	}
	return false
}

// checkURL returns the root of a job's URL, or nil if r is unconfined.
func (r *Roots) checkURL(url string, write bool) (*remote, error) {
	if err := location.Check(url); err != nil {
		return nil, fmt.Errorf("%s: %w", location.Redacted(url), err)
	}
	if r.unconfined() {
		return nil, nil
	}
	root, err := r.findRemote(url)
	if err == nil && write && root.readOnly {
		err = r.readOnly(url, root.url)
	}
	return root, err
}

// Bucket returns a client for reading from a URL's bucket, and the URL's key. It sends no request. The client
// returns an *Outside error for every key and prefix outside the URL's root.
func (r *Roots) Bucket(url string) (b bucket.Bucket, key string, err error) {
	return r.bucket(url, false)
}

// WritableBucket is like Bucket, but refuses a read-only root.
func (r *Roots) WritableBucket(url string) (b bucket.Bucket, key string, err error) {
	return r.bucket(url, true)
}

func (r *Roots) bucket(url string, write bool) (b bucket.Bucket, key string, err error) {
	l := location.Of(url)
	root, err := r.checkURL(url, write)
	switch {
	case err != nil:
		return nil, "", err
	case r.unconfined():
		b, err = ownBucket(l)
		return b, l.Key, err
	}
	return confined{r, root}, l.Key, nil
}

// ownBuckets caches the bucket clients that a nil Roots uses, by the bucket's URL.
var ownBuckets sync.Map

func ownBucket(l location.Location) (bucket.Bucket, error) {
	known, ok := ownBuckets.Load(l.WithKey(""))
	if !ok {
		b, err := bucket.Open(l, bucket.Settings{})
		if err != nil {
			return nil, err
		}
		known, _ = ownBuckets.LoadOrStore(l.WithKey(""), b)
	}
	return known.(bucket.Bucket), nil
}

// confined wraps a bucket client, and restricts it to one root. It checks the keys of every request, because they
// may come from a pattern, a listing or another worker's report.
type confined struct {
	roots *Roots
	root  *remote
}

func (c confined) url(key string) string { return location.Of(c.root.url).WithKey(key) }

func (c confined) check(key string) error { return c.roots.checkRemote(c.root, c.url(key)) }

func (c confined) checkWritable(keys ...string) error {
	for _, key := range keys {
		if c.root.readOnly {
			return c.roots.readOnly(c.url(key), c.root.url)
		}
		if err := c.check(key); err != nil {
			return err
		}
	}
	return nil
}

// List implements bucket.Bucket. It omits the store's objects.
func (c confined) List(ctx context.Context, prefix, after string, oneLevel bool) iter.Seq2[bucket.Object, error] {
	return func(yield func(bucket.Object, error) bool) {
		// Check the prefix with one more character appended. The prefix `data` may be a root itself, but listing
		// it would also return `data2`, which is outside.
		if err := c.check(prefix + "*"); err != nil {
			yield(bucket.Object{}, err)
			return
		}
		l := location.Of(c.root.url)
		for o, err := range c.root.client.List(ctx, prefix, after, oneLevel) {
			l.Key = o.Key
			if err == nil && c.roots.inStore(l) {
				continue
			}
			if !yield(o, err) {
				return
			}
		}
	}
}

// Stat implements bucket.Bucket.
func (c confined) Stat(ctx context.Context, key string) (bucket.Object, error) {
	if err := c.check(key); err != nil {
		return bucket.Object{}, err
	}
	return c.root.client.Stat(ctx, key)
}

// Read implements bucket.Bucket.
func (c confined) Read(ctx context.Context, o bucket.Object, offset, length int64) (io.ReadCloser, error) {
	if err := c.check(o.Key); err != nil {
		return nil, err
	}
	return c.root.client.Read(ctx, o, offset, length)
}

// Create implements bucket.Bucket.
func (c confined) Create(ctx context.Context, key string, content io.Reader) error {
	if err := c.checkWritable(key); err != nil {
		return err
	}
	return c.root.client.Create(ctx, key, content)
}

// Copy implements bucket.Bucket.
func (c confined) Copy(ctx context.Context, from bucket.Object, to string) error {
	if err := c.checkWritable(to, from.Key); err != nil {
		return err
	}
	return c.root.client.Copy(ctx, from, to)
}

// Delete implements bucket.Bucket.
func (c confined) Delete(ctx context.Context, keys ...string) error {
	if err := c.checkWritable(keys...); err != nil {
		return err
	}
	return c.root.client.Delete(ctx, keys...)
}
