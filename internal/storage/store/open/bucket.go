package open

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"strings"

	"github.com/millrace/millrace/internal/storage/bucket"
	"github.com/millrace/millrace/internal/storage/store"
)

// inBucket implements Store on top of a bucket.
type inBucket struct{ bucket bucket.Bucket }

// CrossesNetwork is always true. See store.CrossesNetwork.
func (inBucket) CrossesNetwork() bool { return true }

// storeError converts a bucket's error to a store error. It never wraps a *bucket.Error, because a worker would
// mistake that type for a failure of the job's input or output.
func storeError(action, name string, err error) error {
	failed, ok := errors.AsType[*bucket.Error](err)
	switch {
	case err == nil:
		return nil
	case !ok:
	case failed.Kind == fs.ErrExist:
		err = store.ErrExists
	case failed.Kind == fs.ErrNotExist:
		err = store.ErrMissing
	default:
		err = errors.New(failed.Text)
	}
	return fmt.Errorf("%s %s: %w", action, name, err)
}

// Create implements Store.
func (s inBucket) Create(ctx context.Context, name string, content io.Reader) error {
	if err := store.CheckName(name); err != nil {
		return err
	}
	source := &watchedContent{Reader: content}
	err := s.bucket.Create(ctx, name, source)
	// If reading the content failed, wrap that error unchanged, because it may come from a bucket that the job
	// reads.
	if err != nil && source.err != nil {
		return fmt.Errorf("create %s: %w", name, source.err)
	}
	return storeError("create", name, err)
}

// watchedContent wraps a reader, and remembers the reader's error.
type watchedContent struct {
	io.Reader
	err error
}

func (c *watchedContent) Read(p []byte) (int, error) {
	n, err := c.Reader.Read(p)
	if err != io.EOF {
		c.err = err
	}
	return n, err
}

// Read implements Store.
func (s inBucket) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	if err := store.CheckName(name); err != nil {
		return nil, err
	}
	body, err := s.bucket.Read(ctx, bucket.Object{Key: name}, offset, length)
	if err != nil {
		return nil, storeError("read", name, err)
	}
	return reader{body, name}, nil
}

// reader translates the errors of an object's reader.
type reader struct {
	io.ReadCloser
	name string
}

func (r reader) Read(p []byte) (int, error) {
	n, err := r.ReadCloser.Read(p)
	if err != io.EOF {
		err = storeError("read", r.name, err)
	}
	return n, err
}

// List implements Store. It ignores keys that are not valid object names.
func (s inBucket) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		if strings.Contains("/"+prefix, "/../") {
			// No object has ".." in its name. Don't ask the server, because some servers answer with an error.
			return
		}
		for o, err := range s.bucket.List(ctx, prefix, after, false) {
			if err != nil {
				yield(store.Object{}, storeError("list", prefix+"*", err))
				return
			}
			if store.CheckName(o.Key) == nil && !yield(store.Object{Name: o.Key, Size: o.Size, Changed: o.Modified}, nil) {
				return
			}
		}
	}
}

// Delete implements Store.
func (s inBucket) Delete(ctx context.Context, name string) error {
	if err := store.CheckName(name); err != nil {
		return err
	}
	return storeError("delete", name, s.bucket.Delete(ctx, name))
}

// Close closes idle connections.
func (inBucket) Close() error {
	bucket.CloseIdleConnections()
	return nil
}
