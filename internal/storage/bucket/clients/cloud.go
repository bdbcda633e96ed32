package clients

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

	"github.com/millrace/millrace/internal/storage/bucket"
)

// cloudBucket implements everything that the clouds have in common. Each request passes through these layers:
//
//  1. serverState.retry repeats it after transient failures, and converts the final failure to an *Error.
//  2. runWithCredentials supplies a client, and replaces that client once if its credentials are rejected.
//  3. A providerClient (s3.go, google.go or azure.go) translates it to the cloud's protocol.
//  4. limitedTransport limits the number of concurrent requests, and cancels those that stall.

// providerClient implements the protocol of one cloud provider. Its methods don't retry. cloudBucket, which wraps a
// client, adds the retries.
type providerClient interface {
	// hasCredentials reports whether the client signs its requests, which it does if it has found credentials.
	hasCredentials() bool
	// listPage returns one page of a listing, and the token of the next page, if there is one.
	listPage(ctx context.Context, q listRequest) (page []bucket.Object, next string, err error)
	// stat describes an object, and returns the upload.writerID that is stored with it.
	stat(ctx context.Context, key string) (o bucket.Object, writerID string, err error)
	// getRange requests a byte range of an object in the version o.Version. If o.Version is empty, any version will do.
	// The length must not be 0.
	getRange(ctx context.Context, o bucket.Object, offset, length int64) (rangeResponse, error)

	// putIfAbsent creates an object in one request. It fails if the object already exists.
	putIfAbsent(ctx context.Context, u upload, data []byte) error
	// beginUpload starts a multipart upload, and returns its ID.
	beginUpload(ctx context.Context, u upload) (string, error)
	// putPart sends part n, counted from 0, and returns its ID. Every part except the last has the size
	// uploadPartBytes.
	putPart(ctx context.Context, u upload, n int, data []byte, last bool) (string, error)
	// completeUpload creates the object from the parts.
	completeUpload(ctx context.Context, u upload, parts []string) error
	abortUpload(ctx context.Context, u upload) error

	// copyObject starts a copy, or continues the copy that the token identifies. It returns the token for the next
	// call, even with an error. The copy is complete when the token is empty and the error is nil.
	copyObject(ctx context.Context, from, to, token string) (string, error)
	// deleteObjects deletes at most cloudProvider.maxKeysPerDelete objects.
	deleteObjects(ctx context.Context, keys []string) error
}

// listRequest holds the parameters of a request for one page of objects. Some servers ignore startAfter.
type listRequest struct{ prefix, startAfter, delimiter, pageToken string }

const (
	// shortMetadataTimeout is how long to wait for credentials from the machine's metadata service, if no other
	// credentials were found. The timeout is short because the service never responds outside a cloud, and a public
	// bucket can be read without credentials.
	shortMetadataTimeout = time.Second
	// longMetadataTimeout applies instead once the server has shown that it requires credentials. In a container on EC2,
	// for example, the AWS SDK may need four seconds to fall back to the older protocol of the metadata service.
	longMetadataTimeout = 10 * time.Second
	// longMetadataCooldown is how long the short timeout applies again after a long wait has found nothing. Without it,
	// each denied request to a partly public bucket would be delayed on a machine outside the cloud.
	longMetadataCooldown = time.Minute
	// loginTimeout limits a request for a token.
	loginTimeout = 30 * time.Second
)

// cloudBucket implements bucket.Bucket on top of a client.
type cloudBucket struct {
	*serverState
	provider     cloudProvider
	azureAccount string

	newClient            clientFactory
	clientLock           chan struct{} // a mutex whose wait can be cancelled by a context
	nextLongLookupAt     time.Time     // guarded by clientLock; see longMetadataCooldown
	currentClient        atomic.Pointer[providerClient]
	isBucketKnownToExist atomic.Bool // the bucket is known to exist, so a 404 means a missing object
}

// AzureAccount implements bucket.Bucket.
func (b *cloudBucket) AzureAccount() string { return b.azureAccount }

// getOrRefreshClient returns the current client. If there is no client yet, it looks up the credentials and creates
// one. If the server has rejected a client's credentials, the caller passes that client as the last argument to have it
// replaced.
func (b *cloudBucket) getOrRefreshClient(ctx context.Context, rejected *providerClient) (*providerClient, error) {
	if c := b.currentClient.Load(); c != rejected {
		return c, nil
	}

	select {
	case b.clientLock <- struct{}{}:
		defer func() { <-b.clientLock }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	// Another request may have replaced the client while this one was waiting for the lock.
	if c := b.currentClient.Load(); c != rejected {
		return c, nil
	}

	timeout := shortMetadataTimeout
	if rejected != nil && !time.Now().Before(b.nextLongLookupAt) {
		timeout = longMetadataTimeout
	}
	c, err := b.newClient(ctx, timeout)
	if err != nil {
		return nil, err
	}

	if timeout == longMetadataTimeout && !c.hasCredentials() {
		b.nextLongLookupAt = time.Now().Add(longMetadataCooldown)
	}
	b.currentClient.Store(&c)
	return &c, nil
}

// runWithCredentials runs a request. If the server rejects the credentials, it looks them up again and repeats the
// request once. That helps if a tool has renewed the credentials file, or if the metadata service was slow.
func (b *cloudBucket) runWithCredentials(ctx context.Context, request func(providerClient) error) (err error) {
	var c *providerClient
	for range 2 {
		if c, err = b.getOrRefreshClient(ctx, c); err != nil {
			return err
		}

		err = request(*c)
		isDenied := hasClass(err, classAccessDenied)
		if isDenied && (*c).hasCredentials() {
			return err // the credentials are valid but lack a permission, so looking them up again won't help
		}
		if !isDenied && !hasClass(err, classBadCredentials) {
			return b.detectMissingBucket(ctx, *c, err)
		}
	}

	if !(*c).hasCredentials() {
		return &requestFailure{class: classNoCredentials, message: classifyError(err).message}
	}
	return err
}

// detectMissingBucket takes the error of a request. If the error says that an object is missing, detectMissingBucket
// checks whether the whole bucket is missing, and reports that instead. A 404 response doesn't always distinguish the
// two cases. Any other error is returned unchanged.
func (b *cloudBucket) detectMissingBucket(ctx context.Context, c providerClient, result error) error {
	if hasClass(result, classObjectMissing) && !b.isBucketKnownToExist.Load() {
		// Any list request shows whether the bucket exists. Use a prefix that is unlikely to match any object, and
		// that is inside the opened location.
		_, _, err := c.listPage(ctx, listRequest{prefix: path.Join(b.location.Key, "_none")})
		if hasClass(err, classBucketMissing) || hasClass(err, classObjectMissing) {
			return &requestFailure{class: classBucketMissing}
		}
	}
	if result == nil || hasClass(result, classObjectMissing) {
		b.isBucketKnownToExist.Store(true)
	}
	return result
}

// runWithRetries runs a request with credentials, and retries it if necessary. The key names the object that the
// request is for.
func (b *cloudBucket) runWithRetries(ctx context.Context, key string, request func(providerClient) error) error {
	return b.retry(ctx, key, func() error { return b.runWithCredentials(ctx, request) })
}

// List implements bucket.Bucket.
func (b *cloudBucket) List(ctx context.Context, prefix, after string, oneLevel bool) iter.Seq2[bucket.Object, error] {
	return func(yield func(bucket.Object, error) bool) {
		q := listRequest{prefix: prefix, startAfter: after}
		if oneLevel {
			q.delimiter = "/"
		}

		var previousKey string
		for {
			page, next, err := b.listPage(ctx, q)
			if err != nil {
				yield(bucket.Object{}, err)
				return
			}

			for _, o := range page {
				if b.isClusterStore && o.Key < previousKey {
					text := fmt.Sprintf("the bucket doesn't list objects in the order of their names: %s comes after %s", o.Key, previousKey)
					yield(bucket.Object{}, b.toPublicError(prefix, &requestFailure{class: classRefused, message: text}))
					return
				}
				// Some servers ignore startAfter, or repeat a key on the next page.
				isNew := o.Key > after && o.Key != previousKey
				if isNew && !yield(o, nil) {
					return
				}
				previousKey = o.Key
			}

			q.pageToken = next
			if next == "" {
				return
			}
		}
	}
}

// listPage returns one page of a listing. It leaves out the placeholder objects that stand for folders.
func (b *cloudBucket) listPage(ctx context.Context, q listRequest) (page []bucket.Object, next string, err error) {
	ctx = b.withEarlyRetries(ctx)
	err = b.runWithRetries(ctx, q.prefix, func(c providerClient) (err error) {
		page, next, err = c.listPage(ctx, q)
		if hasClass(err, classObjectMissing) {
			return &requestFailure{class: classBucketMissing}
		} else if next != "" && next == q.pageToken {
			return &requestFailure{class: classRefused, message: "the server repeats a page of the listing"}
		}
		return err
	})

	page = slices.DeleteFunc(page, func(o bucket.Object) bool { return isFolderPlaceholder(o) || !strings.HasPrefix(o.Key, q.prefix) })
	// Servers send folders and objects in separate lists, so sort the combined page. A cluster's store is an
	// exception. Its listings have no folders, and a check at startup must see the order in which the server
	// returns keys.
	if !b.isClusterStore {
		slices.SortFunc(page, func(a, b bucket.Object) int { return strings.Compare(a.Key, b.Key) })
	}
	return page, next, err
}

// isFolderPlaceholder reports whether an object is a placeholder for a folder. Web consoles and Hadoop create such
// objects.
func isFolderPlaceholder(o bucket.Object) bool {
	byHadoop := o.Size == 0 && strings.HasSuffix(o.Key, "_$folder$")
	return !o.IsFolder && (byHadoop || isFolderKey(o.Key))
}

func isFolderKey(key string) bool { return key == "" || strings.HasSuffix(key, "/") }

// Stat implements bucket.Bucket.
func (b *cloudBucket) Stat(ctx context.Context, key string) (o bucket.Object, err error) {
	if isFolderKey(key) {
		return o, b.toPublicError(key, &requestFailure{class: classObjectMissing})
	}
	err = b.runWithRetries(ctx, key, func(c providerClient) (err error) {
		o, _, err = c.stat(ctx, key)
		return err
	})
	return o, err
}

// Read implements bucket.Bucket.
func (b *cloudBucket) Read(ctx context.Context, o bucket.Object, offset, length int64) (io.ReadCloser, error) {
	// A folder is not an object. With an empty key, the server would even interpret the request as a listing.
	if isFolderKey(o.Key) {
		return nil, b.toPublicError(o.Key, &requestFailure{class: classObjectMissing})
	}
	return b.openRangeReader(b.withEarlyRetries(ctx), b.getRange, o, offset, length)
}

func (b *cloudBucket) getRange(ctx context.Context, o bucket.Object, offset, length int64) (r rangeResponse, err error) {
	err = b.runWithCredentials(ctx, func(c providerClient) (err error) {
		r, err = c.getRange(ctx, o, offset, length)

		// These errors don't tell whether the object has changed, so look up its current version. For example, a
		// server may check the range before the version. Google reports an old version as missing, and Azure
		// reports a missing object as changed.
		ambiguous := hasClass(err, classRangePastEnd) || hasClass(err, classObjectMissing) || hasClass(err, classObjectChanged)
		if ambiguous && o.Version != "" {
			if now, _, err := c.stat(ctx, o.Key); err != nil {
				return err
			} else if now.Version != o.Version {
				return &requestFailure{class: classObjectChanged}
			}
		}
		return err
	})
	return r, err
}

// Delete implements bucket.Bucket.
func (b *cloudBucket) Delete(ctx context.Context, keys ...string) error {
	if slices.Contains(keys, "") {
		return b.toPublicError("", errEmptyKey)
	}

	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(bucket.DefaultConcurrency)
	for batch := range slices.Chunk(keys, b.provider.maxKeysPerDelete) {
		group.Go(func() error {
			err := b.runWithRetries(ctx, batch[0], func(c providerClient) error { return c.deleteObjects(ctx, batch) })
			if errors.Is(err, fs.ErrNotExist) {
				return nil
			}
			return err
		})
	}
	return group.Wait()
}

// errEmptyKey is the error for a write without an object name. The server would apply such a request to the bucket
// itself.
var errEmptyKey = &requestFailure{class: classRefused, message: "the object's name is missing: add it after the bucket's name"}
