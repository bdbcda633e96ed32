package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
)

// Spill is a store for one process. It keeps objects in memory up to a budget, and spills the
// rest to a folder.
type Spill struct {
	memory *Memory
	folder *Folder
	free   atomic.Int64 // the unused memory budget, in bytes
	names  sync.Map     // name to a channel that is closed when the object's Create ends
}

var _ Store = (*Spill)(nil)

// NewSpill returns an empty store with a memory budget in bytes. The store owns the folder.
func NewSpill(memory int64, folder *Folder) *Spill {
	s := &Spill{memory: NewMemory(), folder: folder}
	s.free.Store(memory)
	return s
}

// Create implements Store.
func (s *Spill) Create(ctx context.Context, name string, content io.Reader) error {
	if err := CheckName(name); err != nil {
		return fmt.Errorf("create %w", err)
	}
	head, fits, err := s.buffer(content)
	size := head.size()
	if err = cmp.Or(err, ctx.Err()); err != nil {
		s.free.Add(size)
		return fmt.Errorf("create %s: %w", name, err)
	}
	done := make(chan struct{})
	if err := s.claim(ctx, name, done); err != nil {
		s.free.Add(size)
		return fmt.Errorf("create %s: %w", name, err)
	}
	defer close(done)
	if fits {
		return s.memory.insert(name, head)
	}
	err = s.folder.Create(ctx, name, io.MultiReader(head.reader(), content))
	s.free.Add(size)
	if err != nil {
		s.names.Delete(name)
	}
	return err
}

// claim reserves a name. The caller closes done when its Create ends. If another Create has
// the name, claim waits for it, so that ErrExists means that the object is readable.
func (s *Spill) claim(ctx context.Context, name string, done chan struct{}) error {
	for {
		other, taken := s.names.LoadOrStore(name, done)
		if !taken {
			return nil
		}
		select {
		case <-other.(chan struct{}):
		case <-ctx.Done():
			return ctx.Err()
		}
		if now, _ := s.names.Load(name); now == other { // otherwise that Create failed, or the object was deleted
			return ErrExists
		}
	}
}

// bufferStepBytes is how much is read between two checks of the memory budget.
const bufferStepBytes = 256 << 10

// buffer reads content until it ends or exceeds the memory budget, and reports whether it
// fits. It charges the budget as it reads, because other Creates run concurrently.
func (s *Spill) buffer(content io.Reader) (head chunks, fits bool, err error) {
	for err == nil && s.free.Load() >= 0 {
		var n int64
		n, err = io.CopyN(&head, content, bufferStepBytes)
		s.free.Add(-n)
	}
	if err == io.EOF {
		return head, s.free.Load() >= 0, nil
	}
	return head, false, err
}

// Read implements Store.
func (s *Spill) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	r, err := s.memory.Read(ctx, name, offset, length)
	if errors.Is(err, ErrMissing) {
		return s.folder.Read(ctx, name, offset, length)
	}
	return r, err
}

// List implements Store.
func (s *Spill) List(ctx context.Context, prefix, after string) iter.Seq2[Object, error] {
	return func(yield func(Object, error) bool) {
		all := s.memory.list(prefix, after)
		for o, err := range s.folder.List(ctx, prefix, after) {
			if err != nil {
				yield(o, err)
				return
			}
			all = append(all, o)
		}
		slices.SortFunc(all, func(a, b Object) int { return strings.Compare(a.Name, b.Name) })
		for _, o := range all {
			if !yield(o, nil) {
				return
			}
		}
	}
}

// Delete implements Store.
func (s *Spill) Delete(ctx context.Context, name string) error {
	s.free.Add(s.memory.drop(name))
	err := s.folder.Delete(ctx, name)
	s.names.Delete(name)
	return err
}

// Close closes the folder.
func (s *Spill) Close() error { return s.folder.Close() }
