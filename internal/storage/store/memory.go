package store

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"iter"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// Memory is a store for one process. It keeps objects in memory up to a budget, and spills any further objects to
// a folder.
type Memory struct {
	folder *Folder      // nil if the budget is unlimited
	free   atomic.Int64 // the unused budget, in bytes

	mu      sync.Mutex
	objects map[string]memoryObject
}

type memoryObject struct {
	Object
	data chunks
	file string // the random name of the spilled content, or ""
}

// chunks holds an object's content in the pieces in which it was written. Joining the pieces would cost another
// copy.
type chunks [][]byte

// Write appends a copy of p.
func (s *chunks) Write(p []byte) (int, error) {
	*s = append(*s, bytes.Clone(p))
	return len(p), nil
}

func (s chunks) reader() io.Reader {
	readers := make([]io.Reader, len(s))
	for i, p := range s {
		readers[i] = bytes.NewReader(p)
	}
	return io.MultiReader(readers...)
}

var _ Store = (*Memory)(nil)

// NewMemory returns an empty store that never spills.
func NewMemory() *Memory { return NewSpill(math.MaxInt64, nil) }

// NewSpill returns an empty store with a memory budget in bytes. The store owns the folder.
func NewSpill(memory int64, folder *Folder) *Memory {
	m := &Memory{folder: folder, objects: map[string]memoryObject{}}
	m.free.Store(memory)
	return m
}

// Create implements Store.
func (m *Memory) Create(ctx context.Context, name string, content io.Reader) error {
	if err := CheckName(name); err != nil {
		return fmt.Errorf("create %w", err)
	}
	o, err := m.write(ctx, content)
	if err = cmp.Or(err, ctx.Err()); err == nil {
		err = m.insert(name, o)
	}
	if err != nil {
		return fmt.Errorf("create %s: %w", name, errors.Join(err, m.release(ctx, o)))
	}
	return nil
}

// bufferStepBytes is how much is read between two checks of the memory budget.
const bufferStepBytes = 256 << 10

// write stores content in memory, or in a file if the memory budget runs out. It deducts from the budget while it
// reads, because other Creates run concurrently. After an error, the caller must release the object.
func (m *Memory) write(ctx context.Context, content io.Reader) (o memoryObject, err error) {
	for err == nil && m.free.Load() >= 0 {
		var n int64
		n, err = io.CopyN(&o.data, content, bufferStepBytes)
		o.Size += n
		m.free.Add(-n)
	}
	switch {
	case err != nil && err != io.EOF:
		return o, err
	case err == io.EOF && m.free.Load() >= 0:
		return o, nil
	}
	defer m.free.Add(o.Size)
	file := rand.Text()
	size, err := m.folder.create(ctx, file, io.MultiReader(o.data.reader(), content))
	return memoryObject{Object: Object{Size: size}, file: file}, err
}

// release frees an object's memory or file.
func (m *Memory) release(ctx context.Context, o memoryObject) error {
	if o.file != "" {
		return m.folder.Delete(ctx, o.file)
	}
	m.free.Add(o.Size)
	return nil
}

func (m *Memory) insert(name string, o memoryObject) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if _, ok := m.objects[name]; ok {
		return ErrExists
	}
	o.Name = name
	o.Changed = time.Now()
	m.objects[name] = o
	return nil
}

// Read implements Store.
func (m *Memory) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	m.mu.Lock()
	o, ok := m.objects[name]
	m.mu.Unlock()
	if !ok {
		return nil, fmt.Errorf("read %s: %w", name, ErrMissing)
	}
	if o.file != "" {
		return m.folder.Read(ctx, o.file, offset, length)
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
			found = append(found, o.Object)
		}
	}
	slices.SortFunc(found, func(a, b Object) int { return strings.Compare(a.Name, b.Name) })
	return found
}

// Delete implements Store.
func (m *Memory) Delete(ctx context.Context, name string) error {
	m.mu.Lock()
	o := m.objects[name]
	delete(m.objects, name)
	m.mu.Unlock()
	return m.release(ctx, o)
}

// Close closes the folder.
func (m *Memory) Close() error {
	if m.folder == nil {
		return nil
	}
	return m.folder.Close()
}
