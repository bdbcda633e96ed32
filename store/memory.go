package store

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"slices"
	"strings"
	"sync"
	"time"
)

// Memory is a store in the memory of one process.
type Memory struct {
	mu      sync.Mutex
	objects map[string]memoryObject
}

type memoryObject struct {
	data    chunks
	changed time.Time
}

// chunks holds an object's content as it was written, because joining it would copy it again.
type chunks [][]byte

// Write appends a copy of p.
func (s *chunks) Write(p []byte) (int, error) {
	*s = append(*s, bytes.Clone(p))
	return len(p), nil
}

func (s chunks) size() (n int64) {
	for _, p := range s {
		n += int64(len(p))
	}
	return n
}

func (s chunks) reader() io.Reader {
	readers := make([]io.Reader, len(s))
	for i, p := range s {
		readers[i] = bytes.NewReader(p)
	}
	return io.MultiReader(readers...)
}

var _ Store = (*Memory)(nil)

// NewMemory returns an empty store.
func NewMemory() *Memory { return &Memory{objects: map[string]memoryObject{}} }

// Create implements Store.
func (m *Memory) Create(ctx context.Context, name string, content io.Reader) error {
	if err := CheckName(name); err != nil {
		return fmt.Errorf("create %w", err)
	}
	var data chunks
	_, err := io.Copy(&data, content)
	if err = cmp.Or(err, ctx.Err()); err != nil {
		return fmt.Errorf("create %s: %w", name, err)
	}
	return m.insert(name, data)
}

func (m *Memory) insert(name string, data chunks) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if _, ok := m.objects[name]; ok {
		return fmt.Errorf("create %s: %w", name, ErrExists)
	}
	m.objects[name] = memoryObject{data, time.Now()}
	return nil
}

// Read implements Store.
func (m *Memory) Read(_ context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	o, ok := m.objects[name]
	if !ok {
		return nil, fmt.Errorf("read %s: %w", name, ErrMissing)
	}
	from := o.data.reader()
	if _, err := io.CopyN(io.Discard, from, offset); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	if length >= 0 {
		from = io.LimitReader(from, length)
	}
	return io.NopCloser(from), nil
}

// List implements Store.
func (m *Memory) List(_ context.Context, prefix, after string) iter.Seq2[Object, error] {
	return func(yield func(Object, error) bool) {
		for _, o := range m.list(prefix, after) {
			if !yield(o, nil) {
				return
			}
		}
	}
}

func (m *Memory) list(prefix, after string) []Object {
	m.mu.Lock()
	defer m.mu.Unlock()
	var found []Object
	for name, o := range m.objects {
		if strings.HasPrefix(name, prefix) && name > after {
			found = append(found, Object{name, o.data.size(), o.changed})
		}
	}
	slices.SortFunc(found, func(a, b Object) int { return strings.Compare(a.Name, b.Name) })
	return found
}

// Delete implements Store.
func (m *Memory) Delete(_ context.Context, name string) error {
	m.drop(name)
	return nil
}

// drop removes an object and returns its size in bytes.
func (m *Memory) drop(name string) int64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	size := m.objects[name].data.size()
	delete(m.objects, name)
	return size
}

// Close does nothing.
func (m *Memory) Close() error { return nil }
