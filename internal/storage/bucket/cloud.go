package bucket

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"path"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

// client implements the protocol of one cloud provider. Its methods don't retry. The cloud struct, which wraps a
// client, adds the retries.
type client interface {
	// signs reports whether the client signs its requests, which it does if it has found credentials.
	signs() bool
	// list returns one page of a listing, and the token of the next page, if there is one.
	list(ctx context.Context, q listing) (page []Object, next string, err error)
	stat(ctx context.Context, key string) (o Object, writerID string, err error)
	// get requests a byte range of an object in the version o.Version. If o.Version is empty, any version will do.
	// The length must not be 0.
	get(ctx context.Context, o Object, offset, length int64) (response, error)

	// put creates an object in one request. It fails if the object already exists.
	put(ctx context.Context, u upload, data []byte) error
	// begin starts a multipart upload, and returns its ID.
	begin(ctx context.Context, u upload) (string, error)
	// putPart sends part n, counted from 0, and returns its ID. Every part except the last has the size partBytes.
	putPart(ctx context.Context, u upload, n int, data []byte, last bool) (string, error)
	// finish creates the object from the parts.
	finish(ctx context.Context, u upload, parts []string) error
	abort(ctx context.Context, u upload) error

	// copy starts a copy, or continues the copy that the token identifies. It returns the token for the next call,
	// even with an error. The copy is complete when the token is empty and the error is nil.
	copy(ctx context.Context, from, to, token string) (string, error)
	// remove deletes at most service.maxDeletes objects.
	remove(ctx context.Context, keys []string) error
}

// listing holds the parameters of a request for one page of objects. Some servers ignore the `after` parameter.
type listing struct{ prefix, after, delimiter, token string }

const (
	// metadataTimeout is how long to wait for credentials from the machine's metadata service, if no other
	// credentials were found. The timeout is short because the service never answers outside a cloud, and a public
	// bucket can be read without credentials.
	metadataTimeout = time.Second
	// loginTimeout limits a request for a token.
	loginTimeout = 30 * time.Second
)

// cloud implements Bucket on top of a client.
type cloud struct {
	*server
	service service

	connect    connector
	connecting chan struct{} // a mutex whose wait can be cancelled by a context
	current    atomic.Pointer[client]
	checked    atomic.Bool // the bucket is known to exist, so a 404 means a missing object
}

// client returns the current client. If there is no client yet, it looks up the credentials and creates one. If
// the server has rejected a client's credentials, the caller passes that client as the last argument to have it
// replaced.
func (b *cloud) client(ctx context.Context, rejected *client) (*client, error) {
	if c := b.current.Load(); c != rejected {
		return c, nil
	}
	select {
	case b.connecting <- struct{}{}:
		defer func() { <-b.connecting }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if b.current.Load() == rejected {
		c, err := b.connect(ctx)
		if err != nil {
			return nil, err
		}
		b.current.Store(&c)
	}
	return b.current.Load(), nil
}

// authorized runs a request. If the server rejects the credentials, authorized looks them up again and repeats the
// request once. That helps if a tool has renewed the credentials file, or if the metadata service was slow.
func (b *cloud) authorized(ctx context.Context, request func(client) error) (err error) {
	var c *client
	for range 2 {
		if c, err = b.client(ctx, c); err != nil {
			return err
		}
		err = request(*c)
		if is(err, denied) && (*c).signs() {
			return err
		} else if !is(err, denied) && !is(err, badCredentials) {
			return b.checkBucket(ctx, *c, err)
		}
	}
	if !(*c).signs() {
		return &failure{class: noCredentials, text: classify(err).text}
	}
	return err
}

// checkBucket takes the error of a request. If the error says that an object is missing, checkBucket checks
// whether the whole bucket is missing, and reports that instead. A 404 response doesn't always distinguish the two
// cases. Any other error is returned unchanged.
func (b *cloud) checkBucket(ctx context.Context, c client, result error) error {
	if is(result, missing) && !b.checked.Load() {
		// Any list request shows whether the bucket exists. Use a prefix that is unlikely to match any object, and
		// that is inside the opened location.
		_, _, err := c.list(ctx, listing{prefix: path.Join(b.location.Key, "_none")})
		if is(err, noBucket) || is(err, missing) {
			return &failure{class: noBucket}
		}
	}
	if result == nil || is(result, missing) {
		b.checked.Store(true)
	}
	return result
}

// do runs a request with credentials, and retries it if necessary. The key names the object that the request is
// for.
func (b *cloud) do(ctx context.Context, key string, request func(client) error) error {
	return b.retry(ctx, key, func() error { return b.authorized(ctx, request) })
}

// List implements Bucket.
func (b *cloud) List(ctx context.Context, prefix, after string, oneLevel bool) iter.Seq2[Object, error] {
	return func(yield func(Object, error) bool) {
		q := listing{prefix: prefix, after: after}
		if oneLevel {
			q.delimiter = "/"
		}
		for last := ""; ; {
			page, next, err := b.page(ctx, q)
			if err != nil {
				yield(Object{}, err)
				return
			}
			for _, o := range page {
				if b.isStore && o.Key < last {
					text := fmt.Sprintf("the bucket doesn't list objects in the order of their names: %s comes after %s", o.Key, last)
					yield(Object{}, b.report(prefix, &failure{class: refused, text: text}))
					return
				}
				if o.Key > after && o.Key != last && !yield(o, nil) {
					return
				}
				last = o.Key
			}
			q.token = next
			if next == "" {
				return
			}
		}
	}
}

// page returns one page of a listing. It leaves out the placeholder objects that stand for folders.
func (b *cloud) page(ctx context.Context, q listing) (page []Object, next string, err error) {
	err = b.do(ctx, q.prefix, func(c client) (err error) {
		page, next, err = c.list(ctx, q)
		if is(err, missing) {
			return &failure{class: noBucket}
		} else if next != "" && next == q.token {
			return &failure{class: refused, text: "the server repeats a page of the listing"}
		}
		return err
	})
	page = slices.DeleteFunc(page, func(o Object) bool { return isMarker(o) || !strings.HasPrefix(o.Key, q.prefix) })
	// Servers send folders and objects in separate lists, so sort the combined page. A cluster's store is an
	// exception. Its listings have no folders, and a check at startup must see the order in which the server
	// returns keys.
	if !b.isStore {
		slices.SortFunc(page, func(a, b Object) int { return strings.Compare(a.Key, b.Key) })
	}
	return page, next, err
}

// isMarker reports whether an object is a placeholder for a folder. Web consoles and Hadoop create such objects.
func isMarker(o Object) bool {
	byHadoop := o.Size == 0 && strings.HasSuffix(o.Key, "_$folder$")
	return !o.Folder && (byHadoop || isFolderKey(o.Key))
}

func isFolderKey(key string) bool { return key == "" || strings.HasSuffix(key, "/") }

// Stat implements Bucket.
func (b *cloud) Stat(ctx context.Context, key string) (o Object, err error) {
	if isFolderKey(key) {
		return o, b.report(key, &failure{class: missing})
	}
	err = b.do(ctx, key, func(c client) (err error) {
		o, _, err = c.stat(ctx, key)
		return err
	})
	return o, err
}

// Read implements Bucket.
func (b *cloud) Read(ctx context.Context, o Object, offset, length int64) (io.ReadCloser, error) {
	// A folder is not an object. With an empty key, the server would even take the request for a listing.
	if isFolderKey(o.Key) {
		return nil, b.report(o.Key, &failure{class: missing})
	}
	return b.read(ctx, b.get, o, offset, length)
}

func (b *cloud) get(ctx context.Context, o Object, offset, length int64) (r response, err error) {
	err = b.authorized(ctx, func(c client) (err error) {
		r, err = c.get(ctx, o, offset, length)
		// These errors don't tell whether the object has changed, so look up its current version. For example, a
		// server may check the range before the version. Google reports an old version as missing, and Azure
		// reports a missing object as changed.
		ambiguous := is(err, pastEnd) || is(err, missing) || is(err, changed)
		if ambiguous && o.Version != "" {
			if now, _, err := c.stat(ctx, o.Key); err != nil {
				return err
			} else if now.Version != o.Version {
				return &failure{class: changed}
			}
		}
		return err
	})
	return r, err
}

// Delete implements Bucket.
func (b *cloud) Delete(ctx context.Context, keys ...string) error {
	if slices.Contains(keys, "") {
		return b.report("", errNoKey)
	}
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(Requests)
	for batch := range slices.Chunk(keys, b.service.maxDeletes) {
		group.Go(func() error {
			err := b.do(ctx, batch[0], func(c client) error { return c.remove(ctx, batch) })
			if errors.Is(err, fs.ErrNotExist) {
				return nil
			}
			return err
		})
	}
	return group.Wait()
}

// errNoKey is the error for a write without an object name. The server would apply such a request to the bucket
// itself.
var errNoKey = &failure{class: refused, text: "the object's name is missing after the bucket's"}
