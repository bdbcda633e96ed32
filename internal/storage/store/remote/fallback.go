package remote

import (
	"context"
	"fmt"
	"io"
	"iter"

	"github.com/millrace/millrace/internal/storage/store"
)

// FallbackStore is a store that a worker accesses directly. If a call fails, FallbackStore completes it through the
// coordinator, so the worker need not decide whether the store or its own access is at fault.
type FallbackStore struct {
	Direct         store.Store
	ViaCoordinator *Client
	// OnDirectFailure is called with each failure of Direct. It must not block.
	OnDirectFailure func(error)
}

type noSpoolContextKey struct{}

// WithoutSpool returns a context in which FallbackStore.Create keeps no copy of the content, and returns ErrOutputLost
// after a failure. Use it for outputs that are safe to compute again.
func WithoutSpool(ctx context.Context) context.Context {
	return context.WithValue(ctx, noSpoolContextKey{}, true)
}

// Create implements Store.
func (f *FallbackStore) Create(ctx context.Context, name string, content io.Reader) error {
	spooled := &spoolingReader{content: content}
	if ctx.Value(noSpoolContextKey{}) == nil {
		spooled = newSpoolingReader(f.ViaCoordinator.spoolFolder, content)
	}
	defer spooled.close()

	data, err := spooled.openFromStart()
	if err != nil {
		return err
	}
	err = f.Direct.Create(ctx, name, data)
	if spooled.hasReadFailed() || !isStoreFailure(ctx, err) {
		return err
	}

	f.OnDirectFailure(err)
	if spooled.file == nil {
		return fmt.Errorf("the store failed (%v), and %w", err, spooled.outputLostError())
	}
	return f.ViaCoordinator.createFromSpool(ctx, name, spooled)
}

// Read implements Store.
func (f *FallbackStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	object, err := f.Direct.Read(ctx, name, offset, length)
	if isStoreFailure(ctx, err) {
		f.OnDirectFailure(err)
		return f.ViaCoordinator.Read(ctx, name, offset, length)
	}

	if err != nil {
		return nil, err
	}
	return &fallbackReader{
		direct:          object,
		viaCoordinator:  f.ViaCoordinator.newReader(ctx, name, offset, length),
		onDirectFailure: f.OnDirectFailure,
	}, nil
}

// fallbackReader reads an object directly, and continues at the same offset through the coordinator after a failure.
type fallbackReader struct {
	direct          io.ReadCloser
	viaCoordinator  *objectReader
	onDirectFailure func(error)
	hasDirectFailed bool
}

func (r *fallbackReader) Read(into []byte) (int, error) {
	if r.hasDirectFailed {
		return r.viaCoordinator.Read(into)
	}

	n, err := r.direct.Read(into)
	if isStoreFailure(r.viaCoordinator.ctx, err) {
		r.onDirectFailure(err)
		r.hasDirectFailed = true
		return r.viaCoordinator.Read(into)
	}

	r.viaCoordinator.advanceOffset(n) // so that it can take over at the right offset
	return n, err
}

func (r *fallbackReader) Close() error {
	defer r.viaCoordinator.Close()
	return r.direct.Close()
}

// List implements Store, within the limits of Client.List.
func (f *FallbackStore) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		last := after
		for object, err := range f.Direct.List(ctx, prefix, after) {
			if isStoreFailure(ctx, err) {
				f.OnDirectFailure(err)
				f.ViaCoordinator.List(ctx, prefix, last)(yield)
				return
			}
			if !yield(object, err) {
				return
			}
			last = object.Name
		}
	}
}

// Delete implements Store.
func (f *FallbackStore) Delete(ctx context.Context, name string) error {
	err := f.Direct.Delete(ctx, name)
	if !isStoreFailure(ctx, err) {
		return err
	}
	f.OnDirectFailure(err)
	return f.ViaCoordinator.Delete(ctx, name)
}

// CrossesNetwork reports whether direct access uses a network.
func (f *FallbackStore) CrossesNetwork() bool { return store.CrossesNetwork(f.Direct) }

// Close does nothing: the creator of the FallbackStore owns both stores.
func (f *FallbackStore) Close() error { return nil }
