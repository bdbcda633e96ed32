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
	spillFolder *Folder      // nil if the budget is unlimited
	freeBytes   atomic.Int64 // the unused budget, in bytes

	mu            sync.Mutex
	objectsByName map[string]memoryObject
}

// memoryObject is an object whose content is either in data or in a spill file.
type memoryObject struct {
	Object
	data          chunkBuffer
	spillFileName string // the random name of the spilled content, or ""
}

// chunkBuffer holds an object's content in the chunks in which it was written. Joining the chunks would cost another
// copy.
type chunkBuffer [][]byte

// Write appends a copy of p.
func (b *chunkBuffer) Write(p []byte) (int, error) {
	*b = append(*b, bytes.Clone(p))
	return len(p), nil
}

func (b chunkBuffer) newReader() io.Reader {
	readers := make([]io.Reader, len(b))
	for i, p := range b {
		readers[i] = bytes.NewReader(p)
	}
	return io.MultiReader(readers...)
}

var _ Store = (*Memory)(nil)

// NewMemory returns an empty store that never spills.
func NewMemory() *Memory { return NewMemoryWithSpill(math.MaxInt64, nil) }

// NewMemoryWithSpill returns an empty store with a memory budget in bytes. The store owns the folder.
func NewMemoryWithSpill(maxMemoryBytes int64, folder *Folder) *Memory {
	m := &Memory{spillFolder: folder, objectsByName: map[string]memoryObject{}}
	m.freeBytes.Store(maxMemoryBytes)
	return m
}

// Create implements Store.
func (m *Memory) Create(ctx context.Context, name string, content io.Reader) error {
	if err := CheckName(name); err != nil {
		return fmt.Errorf("create %w", err)
	}

	o, err := m.bufferOrSpill(ctx, content)
	if err = cmp.Or(err, ctx.Err()); err == nil {
		err = m.insertIfAbsent(name, o)
	}
	if err != nil {
		return fmt.Errorf("create %s: %w", name, errors.Join(err, m.freeObject(ctx, o)))
	}
	return nil
}

// budgetCheckIntervalBytes is how much is read between two checks of the memory budget.
const budgetCheckIntervalBytes = 256 << 10

// bufferOrSpill stores content in memory, or in a file if the memory budget runs out. It deducts from the budget while
// it reads, because other Creates run concurrently. After an error, the caller must call freeObject.
func (m *Memory) bufferOrSpill(ctx context.Context, content io.Reader) (o memoryObject, err error) {
	for err == nil && m.freeBytes.Load() >= 0 {
		var n int64
		n, err = io.CopyN(&o.data, content, budgetCheckIntervalBytes)
		o.Size += n
		m.freeBytes.Add(-n)
	}
	switch {
	case err != nil && err != io.EOF:
		return o, err
	case err == io.EOF && m.freeBytes.Load() >= 0:
		return o, nil
	}

	// The budget is exhausted. Write the buffered bytes and the rest to a file, and return the buffer's size to the
	// budget.
	defer m.freeBytes.Add(o.Size)
	file := rand.Text()
	size, err := m.spillFolder.createObject(ctx, file, io.MultiReader(o.data.newReader(), content))
	return memoryObject{Object: Object{Size: size}, spillFileName: file}, err
}

// freeObject frees an object's memory or file.
func (m *Memory) freeObject(ctx context.Context, o memoryObject) error {
	if o.spillFileName != "" {
		return m.spillFolder.Delete(ctx, o.spillFileName)
	}
	m.freeBytes.Add(o.Size)
	return nil
}

func (m *Memory) insertIfAbsent(name string, o memoryObject) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if _, ok := m.objectsByName[name]; ok {
		return ErrExists
	}
	o.Name = name
	o.ModifiedAt = time.Now()
	m.objectsByName[name] = o
	return nil
}

// Read implements Store.
func (m *Memory) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	m.mu.Lock()
	o, ok := m.objectsByName[name]
	m.mu.Unlock()
	if !ok {
		return nil, fmt.Errorf("read %s: %w", name, ErrMissing)
	}

	if o.spillFileName != "" {
		return m.spillFolder.Read(ctx, o.spillFileName, offset, length)
	}

	from := o.data.newReader()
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
	for name, o := range m.objectsByName {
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
	o := m.objectsByName[name]
	delete(m.objectsByName, name)
	m.mu.Unlock()
	return m.freeObject(ctx, o)
}

// Close closes the folder.
func (m *Memory) Close() error {
	if m.spillFolder == nil {
		return nil
	}
	return m.spillFolder.Close()
}
