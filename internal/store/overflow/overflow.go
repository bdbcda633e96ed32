// Package overflow keeps the large fields of a job context or a lease in an object of the store.
// The message then carries the object's name and hash. The coordinator decides which fields move,
// and how long the object is kept.
package overflow

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"strings"
	"sync"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/store/output"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// InlineBytes is the largest context, lease or list of fragments that a message carries.
const InlineBytes = 512 << 10

// Write stores an encoded message under a prefix. Equal messages share one object.
func Write(ctx context.Context, to store.Store, prefix string, encoded []byte) (*workpb.Overflow, error) {
	sum := sha256.Sum256(encoded)
	o := &workpb.Overflow{Object: output.OverflowName(prefix, sum[:]), ObjectBytes: int64(len(encoded)), Sha256: sum[:]}
	if err := to.Create(ctx, o.GetObject(), bytes.NewReader(encoded)); err != nil && !errors.Is(err, store.ErrExists) {
		return nil, err
	}
	return o, nil
}

// cacheBytes limits the encoded size of a Reader's cache. The latest object is always kept.
const cacheBytes = 16 << 20

// Reader restores the overflowed fields of messages, and caches the decoded objects. Restored messages share their
// fields with the cache, so they must not be changed. A Reader is safe for concurrent use.
type Reader struct {
	store store.Store

	mu    sync.Mutex
	cache map[string]*entry // by object
}

// entry is an object in the cache.
type entry struct {
	bytes   int64
	lock    chan struct{} // full while a caller reads or sets message
	message proto.Message // nil until it is read
}

// NewReader returns a reader of the objects in a store.
func NewReader(s store.Store) *Reader { return &Reader{store: s, cache: map[string]*entry{}} }

// Context returns a context with all its fields. After an error it returns the incomplete context.
func (r *Reader) Context(ctx context.Context, c *workpb.JobContext) (*workpb.JobContext, error) {
	for c.GetOverflow() != nil { // a stored context may name a stored spec
		stored, err := read(ctx, r, c.GetOverflow(), &workpb.JobContext{})
		if err != nil {
			return c, err
		}
		spec := overlay(c.GetSpec(), stored.GetSpec())
		c = overlay(c, stored)
		c.Spec, c.Overflow = spec, stored.GetOverflow()
	}
	return c, nil
}

// Lease returns a lease with all its fields. After an error it returns the incomplete lease.
func (r *Reader) Lease(ctx context.Context, lease *workpb.Lease) (*workpb.Lease, error) {
	if lease.GetOverflow() == nil {
		return lease, nil
	}
	stored, err := read(ctx, r, lease.GetOverflow(), &workpb.Lease{})
	if err != nil {
		return lease, err
	}
	lease = overlay(lease, stored)
	lease.Overflow = nil
	return lease, nil
}

// Forget removes a job's objects from the cache.
func (r *Reader) Forget(job uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for object := range r.cache {
		if strings.HasPrefix(object, output.JobPrefix(job)) {
			delete(r.cache, object)
		}
	}
}

// overlay returns a shallow copy of base, in which the fields that are set in top are replaced.
func overlay[M proto.Message](base, top M) M {
	both := base.ProtoReflect().New()
	for _, m := range []protoreflect.Message{base.ProtoReflect(), top.ProtoReflect()} {
		for field, value := range m.Range {
			both.Set(field, value)
		}
		both.SetUnknown(append(both.GetUnknown(), m.GetUnknown()...))
	}
	return both.Interface().(M)
}

// read returns an object's message from the cache, or decodes it into empty.
func read[M proto.Message](ctx context.Context, r *Reader, o *workpb.Overflow, empty M) (M, error) {
	e := r.entry(o)
	select {
	case e.lock <- struct{}{}:
		defer func() { <-e.lock }()
	case <-ctx.Done():
		return empty, context.Cause(ctx)
	}
	if cached, ok := e.message.(M); ok {
		return cached, nil
	}
	data, err := load(ctx, r.store, o)
	if err != nil {
		return empty, err
	}
	if proto.Unmarshal(data, empty) != nil {
		return empty, store.Damaged(ctx, o.GetObject(), "it holds an invalid message")
	}
	e.message = empty
	return empty, nil
}

// load returns an object's verified content.
func load(ctx context.Context, from store.Store, o *workpb.Overflow) ([]byte, error) {
	return store.ReadIntact(ctx, from, o.GetObject(), 0, o.GetObjectBytes(), func(data []byte) bool {
		sum := sha256.Sum256(data)
		return bytes.Equal(sum[:], o.GetSha256())
	})
}

// Verify checks an object against the hash in its name.
func Verify(ctx context.Context, from store.Store, object store.Object) error {
	_, err := load(ctx, from, &workpb.Overflow{Object: object.Name, ObjectBytes: object.Size, Sha256: output.OverflowSum(object.Name)})
	return err
}

// entry returns an object's cache entry. It evicts random other entries to make room for a new one.
func (r *Reader) entry(o *workpb.Overflow) *entry {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.cache[o.GetObject()] == nil {
		total := o.GetObjectBytes()
		for object, e := range r.cache {
			if total += e.bytes; total > cacheBytes {
				delete(r.cache, object)
			}
		}
		r.cache[o.GetObject()] = &entry{bytes: o.GetObjectBytes(), lock: make(chan struct{}, 1)}
	}
	return r.cache[o.GetObject()]
}
