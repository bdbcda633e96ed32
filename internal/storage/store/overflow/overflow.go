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

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// MaxInlineBytes is the largest job context, lease or list of fragments that is sent inside a message. Anything
// larger goes into an object of the store.
const MaxInlineBytes = 512 << 10

// Write stores an encoded message under a prefix. Equal messages share one object.
func Write(ctx context.Context, to store.Store, prefix string, encoded []byte) (*workpb.OverflowObject, error) {
	sum := sha256.Sum256(encoded)
	o := &workpb.OverflowObject{Object: jobdata.OverflowName(prefix, sum[:]), ObjectBytes: int64(len(encoded)), Sha256: sum[:]}
	if err := to.Create(ctx, o.GetObject(), bytes.NewReader(encoded)); err != nil && !errors.Is(err, store.ErrExists) {
		return nil, err
	}
	return o, nil
}

// maxCacheBytes limits a Reader's cache, measured by the objects' encoded size. The latest object is kept even if it
// is larger.
const maxCacheBytes = 16 << 20

// Reader restores the overflowed fields of messages, and caches the decoded objects. Restored messages share their
// fields with the cache, so they must not be changed. A Reader is safe for concurrent use.
type Reader struct {
	store store.Store

	mu    sync.Mutex
	cache map[string]*cacheEntry // keyed by object name
}

// cacheEntry is an object in the cache.
type cacheEntry struct {
	encodedBytes int64
	loadLock     chan struct{} // a mutex that can be used in a select; guards the field message
	message      proto.Message // nil until it is read
}

// NewReader returns a reader of the objects in a store.
func NewReader(s store.Store) *Reader { return &Reader{store: s, cache: map[string]*cacheEntry{}} }

// RestoreJobContext returns a job context with the fields that were moved to the store filled in again. After an error
// it returns the incomplete context.
func (r *Reader) RestoreJobContext(ctx context.Context, c *workpb.JobContext) (*workpb.JobContext, error) {
	// Loop, because the stored part of the context may itself refer to a stored job spec.
	for c.GetOverflow() != nil {
		stored, err := readCachedMessage(ctx, r, c.GetOverflow(), &workpb.JobContext{})
		if err != nil {
			return c, err
		}

		// Overlaying the contexts would replace the whole spec, so combine the specs' fields separately.
		spec := overlayFields(c.GetSpec(), stored.GetSpec())
		c = overlayFields(c, stored)
		c.Spec = spec
		c.Overflow = stored.GetOverflow()
	}
	return c, nil
}

// RestoreLease returns a lease with the fields that were moved to the store filled in again. After an error it returns
// the incomplete lease.
func (r *Reader) RestoreLease(ctx context.Context, lease *workpb.Lease) (*workpb.Lease, error) {
	if lease.GetOverflow() == nil {
		return lease, nil
	}
	stored, err := readCachedMessage(ctx, r, lease.GetOverflow(), &workpb.Lease{})
	if err != nil {
		return lease, err
	}
	lease = overlayFields(lease, stored)
	lease.Overflow = nil
	return lease, nil
}

// EvictJob removes a job's objects from the cache.
func (r *Reader) EvictJob(job uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for object := range r.cache {
		if strings.HasPrefix(object, jobdata.JobPrefix(job)) {
			delete(r.cache, object)
		}
	}
}

// overlayFields returns a shallow copy of base. Each field that is set in top replaces the same field of the copy.
func overlayFields[M proto.Message](base, top M) M {
	both := base.ProtoReflect().New()
	for _, m := range []protoreflect.Message{base.ProtoReflect(), top.ProtoReflect()} {
		for field, value := range m.Range {
			both.Set(field, value)
		}
		both.SetUnknown(append(both.GetUnknown(), m.GetUnknown()...))
	}
	return both.Interface().(M)
}

// readCachedMessage returns the message that is stored in an object. If it isn't cached, it loads the object and
// decodes it into the given empty message.
func readCachedMessage[M proto.Message](ctx context.Context, r *Reader, o *workpb.OverflowObject, empty M) (M, error) {
	e := r.getOrCreateEntry(o)

	// Concurrent callers wait for a single read of the object.
	select {
	case e.loadLock <- struct{}{}:
		defer func() { <-e.loadLock }()
	case <-ctx.Done():
		return empty, context.Cause(ctx)
	}

	if cached, ok := e.message.(M); ok {
		return cached, nil
	}

	data, err := readVerifiedObject(ctx, r.store, o)
	if err != nil {
		return empty, err
	}
	if proto.Unmarshal(data, empty) != nil {
		return empty, store.ReportDamage(ctx, o.GetObject(), "it holds an invalid message")
	}
	e.message = empty
	return empty, nil
}

// readVerifiedObject returns an object's verified content.
func readVerifiedObject(ctx context.Context, from store.Store, o *workpb.OverflowObject) ([]byte, error) {
	return store.ReadVerified(ctx, from, o.GetObject(), 0, o.GetObjectBytes(), func(data []byte) bool {
		sum := sha256.Sum256(data)
		return bytes.Equal(sum[:], o.GetSha256())
	})
}

// Verify checks an object against the hash in its name.
func Verify(ctx context.Context, from store.Store, object store.Object) error {
	_, err := readVerifiedObject(ctx, from, &workpb.OverflowObject{
		Object: object.Name, ObjectBytes: object.Size, Sha256: jobdata.HashFromOverflowName(object.Name),
	})
	return err
}

// getOrCreateEntry returns an object's cache entry, and creates it if necessary. It evicts random entries to stay
// within maxCacheBytes.
func (r *Reader) getOrCreateEntry(o *workpb.OverflowObject) *cacheEntry {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.cache[o.GetObject()] == nil {
		total := o.GetObjectBytes()
		for object, e := range r.cache {
			total += e.encodedBytes
			if total > maxCacheBytes {
				delete(r.cache, object)
			}
		}
		r.cache[o.GetObject()] = &cacheEntry{encodedBytes: o.GetObjectBytes(), loadLock: make(chan struct{}, 1)}
	}
	return r.cache[o.GetObject()]
}
