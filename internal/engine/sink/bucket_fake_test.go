package sink

import (
	"context"
	"io"
	"io/fs"
	"iter"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/millrace/millrace/internal/storage/bucket"
)

// mapBucket is an in-memory bucket, backed by a map.
type mapBucket struct {
	mu      sync.Mutex
	objects map[string]string
}

func (m *mapBucket) snapshot() map[string]string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return maps.Clone(m.objects)
}

func (m *mapBucket) List(_ context.Context, prefix, _ string, oneLevel bool) iter.Seq2[bucket.Object, error] {
	return func(yield func(bucket.Object, error) bool) {
		all, last := m.snapshot(), ""
		for _, key := range slices.Sorted(maps.Keys(all)) {
			rest, inside := strings.CutPrefix(key, prefix)
			o := bucket.Object{Key: key, Size: int64(len(all[key]))}
			if folder, _, deep := strings.Cut(rest, "/"); deep && oneLevel {
				o = bucket.Object{Key: prefix + folder + "/", IsFolder: true}
			}
			if inside && o.Key != last && !yield(o, nil) {
				return
			}
			last = o.Key
		}
	}
}

func (m *mapBucket) Stat(_ context.Context, key string) (bucket.Object, error) {
	if text, ok := m.snapshot()[key]; ok {
		return bucket.Object{Key: key, Size: int64(len(text))}, nil
	}
	return bucket.Object{}, fs.ErrNotExist
}

func (m *mapBucket) Read(_ context.Context, o bucket.Object, _, _ int64) (io.ReadCloser, error) {
	if text, ok := m.snapshot()[o.Key]; ok {
		return io.NopCloser(strings.NewReader(text)), nil
	}
	return nil, fs.ErrNotExist
}

func (m *mapBucket) Create(_ context.Context, key string, content io.Reader) error {
	text, err := io.ReadAll(content)
	m.mu.Lock()
	defer m.mu.Unlock()
	if _, taken := m.objects[key]; taken {
		return fs.ErrExist
	} else if err == nil {
		m.objects[key] = string(text)
	}
	return err
}

func (m *mapBucket) Copy(_ context.Context, from bucket.Object, to string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	text, ok := m.objects[from.Key]
	if !ok {
		return fs.ErrNotExist
	}
	m.objects[to] = text
	return nil
}

func (m *mapBucket) Delete(_ context.Context, keys ...string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, key := range keys {
		delete(m.objects, key)
	}
	return nil
}

func (*mapBucket) DeleteEmptyFolder(context.Context, string) error { return nil }
func (*mapBucket) AzureAccount() string                            { return "" }

// hookedBucket calls a function before each request. The function may make the request fail.
type hookedBucket struct {
	bucket.Bucket
	before func() error
}

func (h hookedBucket) List(ctx context.Context, prefix, after string, oneLevel bool) iter.Seq2[bucket.Object, error] {
	if err := h.before(); err != nil {
		return func(yield func(bucket.Object, error) bool) { yield(bucket.Object{}, err) }
	}
	return h.Bucket.List(ctx, prefix, after, oneLevel)
}

func (h hookedBucket) Stat(ctx context.Context, key string) (bucket.Object, error) {
	if err := h.before(); err != nil {
		return bucket.Object{}, err
	}
	return h.Bucket.Stat(ctx, key)
}

func (h hookedBucket) Read(ctx context.Context, o bucket.Object, offset, length int64) (io.ReadCloser, error) {
	if err := h.before(); err != nil {
		return nil, err
	}
	return h.Bucket.Read(ctx, o, offset, length)
}

func (h hookedBucket) Create(ctx context.Context, key string, content io.Reader) error {
	if err := h.before(); err != nil {
		return err
	}
	return h.Bucket.Create(ctx, key, content)
}

func (h hookedBucket) Copy(ctx context.Context, from bucket.Object, to string) error {
	if err := h.before(); err != nil {
		return err
	}
	return h.Bucket.Copy(ctx, from, to)
}

// Delete sends a request for each key.
func (h hookedBucket) Delete(ctx context.Context, keys ...string) error {
	for _, key := range keys {
		if err := h.before(); err != nil {
			return err
		}
		if err := h.Bucket.Delete(ctx, key); err != nil {
			return err
		}
	}
	return nil
}
