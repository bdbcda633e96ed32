package storeurl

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

// bucketStore implements Store on top of a bucket.
type bucketStore struct{ bucket bucket.Bucket }

// CrossesNetwork is always true. See store.CrossesNetwork.
func (bucketStore) CrossesNetwork() bool { return true }

// toStoreError converts a bucket's error to a store error. It never wraps a *bucket.Error, because a worker would
// mistake that type for a failure of the job's input or output.
func toStoreError(action, name string, err error) error {
	failed, ok := errors.AsType[*bucket.Error](err)
	switch {
	case err == nil:
		return nil
	case !ok: // the error of the context or of the content
	case failed.Kind == fs.ErrExist:
		err = store.ErrExists
	case failed.Kind == fs.ErrNotExist:
		err = store.ErrMissing
	default:
		err = errors.New(failed.Message)
	}
	return fmt.Errorf("%s %s: %w", action, name, err)
}

// Create implements Store.
func (s bucketStore) Create(ctx context.Context, name string, content io.Reader) error {
	if err := store.CheckName(name); err != nil {
		return err
	}

	source := &errorRecordingReader{Reader: content}
	err := s.bucket.Create(ctx, name, source)
	// If reading the content failed, wrap that error unchanged, because it may come from a bucket that the job
	// reads.
	if err != nil && source.err != nil {
		return fmt.Errorf("create %s: %w", name, source.err)
	}
	return toStoreError("create", name, err)
}

// errorRecordingReader wraps a reader, and remembers the reader's error.
type errorRecordingReader struct {
	io.Reader
	err error
}

func (r *errorRecordingReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	if err != io.EOF {
		r.err = err
	}
	return n, err
}

// Read implements Store.
func (s bucketStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	if err := store.CheckName(name); err != nil {
		return nil, err
	}
	body, err := s.bucket.Read(ctx, bucket.Object{Key: name}, offset, length)
	if err != nil {
		return nil, toStoreError("read", name, err)
	}
	return objectReader{body, name}, nil
}

// objectReader translates the errors of an object's reader.
type objectReader struct {
	io.ReadCloser
	objectName string
}

func (r objectReader) Read(p []byte) (int, error) {
	n, err := r.ReadCloser.Read(p)
	if err != io.EOF {
		err = toStoreError("read", r.objectName, err)
	}
	return n, err
}

// List implements Store. It ignores keys that are not valid object names.
func (s bucketStore) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		if strings.Contains("/"+prefix, "/../") {
			// No object has ".." in its name. Don't send the request, because some servers respond with an error.
			return
		}
		for o, err := range s.bucket.List(ctx, prefix, after, false) {
			if err != nil {
				yield(store.Object{}, toStoreError("list", prefix+"*", err))
				return
			}
			if store.CheckName(o.Key) == nil && !yield(store.Object{Name: o.Key, Size: o.Size, ModifiedAt: o.ModifiedAt}, nil) {
				return
			}
		}
	}
}

// Delete implements Store.
func (s bucketStore) Delete(ctx context.Context, name string) error {
	if err := store.CheckName(name); err != nil {
		return err
	}
	return toStoreError("delete", name, s.bucket.Delete(ctx, name))
}

// Close closes idle connections.
func (bucketStore) Close() error {
	bucket.CloseIdleConnections()
	return nil
}
