package open

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"iter"
	mathrand "math/rand/v2"
	"net/http"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/store"
)

// client is one provider's protocol. Its methods don't retry: bucket does.
type client interface {
	// put creates an object in one request, unless it exists. It stores the writer ID in the
	// object's metadata.
	put(ctx context.Context, name, writerID string, data []byte) error
	// begin starts a multipart upload.
	begin(ctx context.Context, name, writerID string) (upload, error)
	// writerID returns the writer ID of an object.
	writerID(ctx context.Context, name string) (string, error)
	get(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error)
	list(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error]
	remove(ctx context.Context, name string) error
	// classify interprets an error of the other methods.
	classify(error) errorClass
}

// upload is a multipart upload in progress.
type upload interface {
	// putPart sends part n, counted from 0. It can be retried. All parts but the last have
	// partBytes.
	putPart(ctx context.Context, n int, data []byte, last bool) error
	// finish creates the object from the parts, unless it exists.
	finish(ctx context.Context) error
	abort(ctx context.Context)
}

// errorClass is the meaning of a provider's error.
type errorClass int

const (
	permanent errorClass = iota // a retry would fail, too
	exists                      // the name is taken
	missing                     // no object has the name
	pastEnd                     // the range starts after the object's end
	transient                   // the request may have taken effect, and can be retried
)

const (
	// partBytes is the size of a part, and the limit for a single put. A Create holds one part
	// in memory, in a buffer of up to twice this size. S3 requires at least 5 MiB, and allows
	// 10,000 parts.
	partBytes    = 8 << 20
	maxTries     = 5
	firstBackoff = 100 * time.Millisecond
	abortTimeout = 10 * time.Second
)

// bucket implements Store on top of a provider's client.
type bucket struct{ client }

var _ store.Store = (*bucket)(nil)

// CrossesNetwork is always true. See store.CrossesNetwork.
func (b *bucket) CrossesNetwork() bool { return true }

// retry retries transient errors, with exponential backoff and jitter.
func (b *bucket) retry(ctx context.Context, do func() error) error {
	pause := firstBackoff
	for try := 1; ; try++ {
		err := do()
		if err == nil || try == maxTries || ctx.Err() != nil || b.classify(err) != transient {
			return err
		}
		select {
		case <-ctx.Done():
			return err
		case <-time.After(mathrand.N(pause)):
			pause *= 2
		}
	}
}

// writerKey is the metadata key of the writer ID.
const writerKey = "writer"

// Create implements Store. If a response is lost, the retry finds the object of the earlier
// request. So each Create stores a random writer ID, to recognize its own object.
func (b *bucket) Create(ctx context.Context, name string, content io.Reader) error {
	err := store.CheckName(name)
	if err == nil {
		writerID := rand.Text()
		if err = b.create(ctx, name, writerID, bufio.NewReader(content)); err != nil {
			err = b.resolveCreate(ctx, name, writerID, err)
		}
	}
	if err != nil {
		return fmt.Errorf("create %s: %w", name, err)
	}
	return nil
}

// resolveCreate determines the outcome of a Create that returned an error, from the writer ID
// of the object.
func (b *bucket) resolveCreate(ctx context.Context, name, writerID string, err error) error {
	if b.classify(err) == permanent {
		return err
	}
	var found string
	errLookup := b.retry(ctx, func() (err error) {
		found, err = b.writerID(ctx, name)
		return err
	})
	switch {
	case errLookup != nil:
		return err
	case found == writerID:
		return nil
	}
	return store.ErrExists
}

func (b *bucket) create(ctx context.Context, name, writerID string, content *bufio.Reader) error {
	var buffer bytes.Buffer
	last, err := readPart(&buffer, content)
	if err != nil {
		return err
	}
	if last {
		return b.retry(ctx, func() error { return b.put(ctx, name, writerID, buffer.Bytes()) })
	}
	var u upload
	err = b.retry(ctx, func() (err error) {
		u, err = b.begin(ctx, name, writerID)
		return err
	})
	if err != nil {
		return err
	}
	if err = b.send(ctx, u, &buffer, content); err != nil {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), abortTimeout)
		defer cancel()
		u.abort(ctx)
	}
	return err
}

// send uploads the part in the buffer and all later parts, and finishes the upload.
func (b *bucket) send(ctx context.Context, u upload, buffer *bytes.Buffer, content *bufio.Reader) error {
	last := false
	for n := 0; ; n++ {
		err := b.retry(ctx, func() error { return u.putPart(ctx, n, buffer.Bytes(), last) })
		if err != nil {
			return err
		}
		if last {
			return b.finish(ctx, u)
		}
		if last, err = readPart(buffer, content); err != nil {
			return err
		}
	}
}

// finish completes an upload, and retries transient errors. If the retries fail too, it returns the
// first error: the first request may have created the object, and resolveCreate then finds it.
func (b *bucket) finish(ctx context.Context, u upload) error {
	first := u.finish(ctx)
	if first == nil || b.classify(first) != transient {
		return first
	}
	if b.retry(ctx, func() error { return u.finish(ctx) }) == nil {
		return nil
	}
	return first
}

// readPart fills the buffer with the next part, and reports whether it is the last.
func readPart(buffer *bytes.Buffer, content *bufio.Reader) (last bool, err error) {
	buffer.Reset()
	if _, err = io.CopyN(buffer, content, partBytes); err == nil {
		_, err = content.Peek(1)
	}
	if err == io.EOF { // a wrapped EOF is a failure of the content's reader
		return true, nil
	}
	return false, err
}

// Read implements Store.
func (b *bucket) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	r := &reader{ctx: ctx, bucket: b, name: name, offset: offset, left: length}
	err := store.CheckName(name)
	if err == nil {
		err = r.open()
	}
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	return r, nil
}

// reader reads an object, and resumes at its offset if the connection breaks. That is safe
// because objects never change.
type reader struct {
	ctx     context.Context
	bucket  *bucket
	name    string
	offset  int64
	left    int64 // bytes still to read; negative means to the end
	body    io.ReadCloser
	resumes int
}

func (r *reader) open() error {
	err := r.bucket.retry(r.ctx, func() error {
		length := r.left
		if length == 0 {
			length = 1 // an HTTP range can't be empty
		}
		body, err := r.bucket.get(r.ctx, r.name, r.offset, length)
		if err == nil { // on an error, keep the old body for Close
			r.body = body
		}
		return err
	})
	switch {
	case err == nil:
		return nil
	case r.bucket.classify(err) == missing:
		return store.ErrMissing
	case r.bucket.classify(err) == pastEnd:
		r.body = http.NoBody
		return nil
	case errors.Is(err, io.EOF): // readers would take it for the object's end
		return fmt.Errorf("the bucket closed the connection: %v", err)
	}
	return err
}

// Read reads from the response, and reopens it after an error.
func (r *reader) Read(p []byte) (int, error) {
	if r.left == 0 {
		return 0, io.EOF
	}
	if r.left > 0 {
		p = p[:min(int64(len(p)), r.left)]
	}
	n, err := r.body.Read(p)
	r.offset += int64(n)
	if r.left > 0 {
		r.left -= int64(n)
	}
	if err == nil || err == io.EOF || r.ctx.Err() != nil || r.resumes == maxTries {
		return n, err
	}
	r.resumes++
	r.body.Close()
	if r.left != 0 {
		err = r.open()
	}
	return n, err
}

// Close ends the request.
func (r *reader) Close() error { return r.body.Close() }

// List implements Store. It ignores keys that are not valid object names.
func (b *bucket) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		if strings.Contains("/"+prefix, "/../") {
			return // no object has such a name, and some servers answer with an error
		}
		last := after
		var errOrder error // not returned to retry, because a retry would hide it
		err := b.retry(ctx, func() error {
			for o, err := range b.list(ctx, prefix, last) {
				if err != nil {
					return err
				} else if o.Name < last {
					errOrder = fmt.Errorf("the bucket doesn't list objects in the order of their names: %s comes after %s", o.Name, last)
					return nil
				}
				isNew := o.Name > last
				last = o.Name
				if isNew && store.CheckName(o.Name) == nil && !yield(o, nil) {
					return nil
				}
			}
			return nil
		})
		if err = cmp.Or(err, errOrder); err != nil {
			yield(store.Object{}, fmt.Errorf("list %q: %w", prefix, err))
		}
	}
}

// Delete implements Store.
func (b *bucket) Delete(ctx context.Context, name string) error {
	err := store.CheckName(name)
	if err == nil {
		err = b.retry(ctx, func() error { return b.remove(ctx, name) })
	}
	if err != nil && b.classify(err) != missing {
		return fmt.Errorf("delete %s: %w", name, err)
	}
	return nil
}

// Close closes idle connections.
func (b *bucket) Close() error {
	transport.CloseIdleConnections()
	return nil
}
