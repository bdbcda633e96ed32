package clients

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// Create sends a small object in one request, and a larger object as a multipart upload. Either way, the request that
// makes the object visible is conditional, and fails if the object exists.
//
// This makes retries ambiguous: if the response to a successful write is lost, the retry fails just as if another
// writer had won. Every upload therefore stores a random ID with its object, and resolveAmbiguousWrite reads it back.

const (
	// uploadPartBytes is the size of each part of a multipart upload. It is also the maximum size of an object that is
	// sent in a single request. S3 requires parts of at least 5 MiB, and some compatible servers require parts of
	// equal size.
	uploadPartBytes = 8 << 20
	// copyPartBytes is the maximum size that one request copies. S3 allows 5 GB, but smaller parts can be copied
	// in parallel, and finish within the idle timeout.
	copyPartBytes          = 256 << 20
	maxConcurrentCopyParts = 8 // concurrent requests for one object
	abortUploadTimeout     = 10 * time.Second
	// writerIDMetadataKey is the metadata key under which an object stores the random ID of its upload
	// (upload.writerID).
	writerIDMetadataKey = "writer"
)

// extraPartBuffers limits the memory that uploads use. Each call of Create has a buffer for one part. To send parts in
// the background, it needs extra buffers. This semaphore limits the number of extra buffers in the whole process.
var extraPartBuffers = semaphore.NewWeighted(8)

// upload describes an object that is being written.
type upload struct {
	key string
	// writerID is a random ID that is stored with the object. If the response to a successful write is lost, the
	// retry finds that the object already exists. The ID then shows that this upload created it.
	writerID     string
	multipartID  string // from providerClient.beginUpload
	mayOverwrite bool   // true if the upload may replace an existing object; set only for a copy
}

// Create implements bucket.Bucket.
func (b *cloudBucket) Create(ctx context.Context, key string, content io.Reader) error {
	if key == "" {
		return b.toPublicError(key, errEmptyKey)
	}

	u := upload{key: key, writerID: rand.Text()}
	rest := bufio.NewReader(content)
	first, last, err := readPart(nil, rest)
	if err != nil {
		return err
	}

	if last {
		ctx := b.withEarlyRetries(ctx)
		err := b.runWithRetries(ctx, key, func(c providerClient) error { return c.putIfAbsent(ctx, u, first) })
		return b.resolveAmbiguousWrite(ctx, u, err)
	}
	return b.runMultipartUpload(ctx, u, func(u upload) ([]*string, error) { return b.putParts(ctx, u, first, rest) })
}

// readPart reads the next part of an upload, and reports whether it is the last part. It reuses the given buffer,
// which may be nil.
func readPart(buffer []byte, content *bufio.Reader) (part []byte, last bool, err error) {
	filled := bytes.NewBuffer(buffer[:0])
	if _, err = io.CopyN(filled, content, uploadPartBytes); err == nil {
		_, err = content.Peek(1)
	}
	// Compare with == and not with errors.Is, because an error that wraps io.EOF means that reading has failed.
	if err == io.EOF {
		return filled.Bytes(), true, nil
	}
	return filled.Bytes(), false, err
}

// resolveAmbiguousWrite finds out whether a write that returned an error has succeeded after all. The write has
// succeeded if the stored object has the writerID of this upload.
func (b *cloudBucket) resolveAmbiguousWrite(ctx context.Context, u upload, err error) error {
	if err == nil || errors.Is(err, fs.ErrPermission) {
		return err
	}

	var storedWriterID string
	errLookup := b.runWithRetries(ctx, u.key, func(c providerClient) (err error) {
		_, storedWriterID, err = c.stat(ctx, u.key)
		return err
	})
	switch {
	case errLookup == nil && storedWriterID == u.writerID:
		return nil
	case errLookup == nil && !u.mayOverwrite:
		return b.toPublicError(u.key, &requestFailure{kindOverride: fs.ErrExist, message: "the object exists"})
	case !errors.Is(err, bucket.ErrChanged) || u.mayOverwrite:
		return err // the write didn't fail because of its condition, so the lookup explains nothing
	case errors.Is(errLookup, fs.ErrNotExist):
		return b.toPublicError(u.key, &requestFailure{class: classTransient, message: "another writer has created and deleted the object"})
	}
	return errLookup
}

// runMultipartUpload runs a multipart upload. The function send uploads the parts and returns their IDs. A failed
// upload is aborted, because unfinished uploads cost money and don't appear in listings.
func (b *cloudBucket) runMultipartUpload(ctx context.Context, u upload, send func(upload) ([]*string, error)) error {
	err := b.runWithRetries(ctx, u.key, func(c providerClient) (err error) {
		u.multipartID, err = c.beginUpload(ctx, u)
		return err
	})
	if err != nil {
		return b.resolveAmbiguousWrite(ctx, u, err)
	}

	parts, err := send(u)
	if err == nil {
		ids := make([]string, len(parts))
		for i, id := range parts {
			ids[i] = *id
		}
		err = b.runWithRetries(ctx, u.key, func(c providerClient) error { return c.completeUpload(ctx, u, ids) })
		err = b.resolveAmbiguousWrite(ctx, u, err)
	}

	if err != nil {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), abortUploadTimeout)
		defer cancel()
		b.runWithCredentials(ctx, func(c providerClient) error { return c.abortUpload(ctx, u) }) //nolint:errcheck // a lifecycle rule removes leftovers
	}
	return err
}

// putParts sends the first part, and then the rest of the content. It never waits for an extra buffer from
// extraPartBuffers. If no buffer is free, it finishes sending each part before it reads the next part. The IDs are
// returned as pointers, because background requests fill them in while the slice grows.
func (b *cloudBucket) putParts(ctx context.Context, u upload, part []byte, rest *bufio.Reader) (ids []*string, err error) {
	group, sendCtx := errgroup.WithContext(ctx)
	parallel := !b.provider.needsSequentialParts && !b.isClusterStore
	for n, last := 0, false; err == nil && sendCtx.Err() == nil; n++ {
		if n == b.provider.maxUploadParts {
			text := fmt.Sprintf("an object can have at most %d GiB: write several smaller files", int64(n)*uploadPartBytes>>30)
			err = b.toPublicError(u.key, &requestFailure{class: classRefused, message: text})
			break
		}

		// The request may outlive this iteration, so it uses copies of the variables that readPart overwrites.
		id := new(string)
		data := part
		isLast := last
		ids = append(ids, id)
		put := func() error {
			return b.runWithRetries(sendCtx, u.key, func(c providerClient) (err error) {
				*id, err = c.putPart(sendCtx, u, n, data, isLast)
				return err
			})
		}

		if last {
			// On Google, sending the last part creates the object. So after an error, check whether the object was
			// created anyway.
			group.Go(func() error { return b.resolveAmbiguousWrite(ctx, u, put()) })
			break
		}
		if parallel && extraPartBuffers.TryAcquire(1) {
			group.Go(func() error {
				defer extraPartBuffers.Release(1)
				return put()
			})
		} else if err = put(); err != nil {
			break
		}

		part, last, err = readPart(make([]byte, 0, uploadPartBytes+bytes.MinRead), rest)
	}

	sendErr := group.Wait()
	return ids, cmp.Or(sendErr, err, ctx.Err())
}

var errIncompleteCopy = &requestFailure{class: classTransient, message: "the server didn't complete the copy"}

// Copy implements bucket.Bucket.
func (b *cloudBucket) Copy(ctx context.Context, from bucket.Object, to string) error {
	if from.Key == "" || to == "" {
		return b.toPublicError("", errEmptyKey)
	}

	var err error
	if b.location.Scheme == location.S3 && from.Size > copyPartBytes {
		u := upload{key: to, writerID: rand.Text(), mayOverwrite: true}
		err = b.runMultipartUpload(ctx, u, func(u upload) ([]*string, error) { return b.copyParts(ctx, u, from) })
	} else {
		err = b.copyWholeObject(ctx, from.Key, to)
	}

	if errors.Is(err, fs.ErrNotExist) {
		return b.toPublicError(from.Key, &requestFailure{class: classObjectMissing})
	}
	return err
}

// copyWholeObject starts a copy, and continues it until the server reports that it is complete.
func (b *cloudBucket) copyWholeObject(ctx context.Context, from, to string) error {
	for token := ""; ; {
		err := b.runWithRetries(ctx, to, func(c providerClient) (err error) {
			token, err = c.copyObject(ctx, from, to, token)
			return err
		})
		if err != nil || token == "" {
			return err
		}
	}
}

// copyParts copies an S3 object into the parts of a multipart upload, and returns the parts' IDs.
func (b *cloudBucket) copyParts(ctx context.Context, u upload, from bucket.Object) (ids []*string, err error) {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxConcurrentCopyParts)
	size := max(copyPartBytes, from.Size/s3MaxParts+1) // a huge object needs larger parts to stay within s3MaxParts
	for offset := int64(0); offset < from.Size; offset += size {
		n := len(ids)
		id := new(string)
		ids = append(ids, id)
		group.Go(func() error {
			return b.runWithRetries(ctx, u.key, func(c providerClient) (err error) {
				*id, err = c.(*s3Client).copyPart(ctx, u, n, from.Key, offset, min(size, from.Size-offset))
				return err
			})
		})
	}
	return ids, group.Wait()
}
