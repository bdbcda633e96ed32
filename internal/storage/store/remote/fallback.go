package remote

import (
	"context"
	"fmt"
	"io"
	"iter"

	"github.com/millrace/millrace/internal/storage/store"
)

// Fallback is a store that a worker accesses directly. If a call fails, Fallback completes it through the coordinator,
// so the worker need not decide whether the store or its own access is at fault.
type Fallback struct {
	Direct store.Store
	Relay  *Client
	// OnFault is called with each failure of Direct. It must not block.
	OnFault func(error)
}

type noSpoolKey struct{}

// WithoutSpool returns a context in which Fallback.Create keeps no copy of the content, and returns ErrOutputLost after
// a failure. Use it for outputs that are safe to compute again.
func WithoutSpool(ctx context.Context) context.Context {
	return context.WithValue(ctx, noSpoolKey{}, true)
}

// Create implements Store.
func (f *Fallback) Create(ctx context.Context, name string, content io.Reader) error {
	spooled := &spool{content: content}
	if ctx.Value(noSpoolKey{}) == nil {
		spooled = newSpool(f.Relay.temp, content)
	}
	defer spooled.close()
	data, err := spooled.open()
	if err != nil {
		return err
	}
	err = f.Direct.Create(ctx, name, data)
	if spooled.failed() || !isStoreFault(ctx, err) {
		return err
	}

	f.OnFault(err)
	if spooled.file == nil {
		return fmt.Errorf("the store failed (%v), and %w", err, spooled.lossError())
	}
	return f.Relay.createFromSpool(ctx, name, spooled)
}

// Read implements Store.
func (f *Fallback) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	object, err := f.Direct.Read(ctx, name, offset, length)
	if isStoreFault(ctx, err) {
		f.OnFault(err)
		return f.Relay.Read(ctx, name, offset, length)
	}
	if err != nil {
		return nil, err
	}
	return &fallbackReader{direct: object, relayed: f.Relay.newReader(ctx, name, offset, length), onFault: f.OnFault}, nil
}

// fallbackReader reads an object directly, and continues at the same offset through the coordinator after a failure.
type fallbackReader struct {
	direct    io.ReadCloser
	relayed   *reader
	onFault   func(error)
	hasFailed bool
}

func (r *fallbackReader) Read(into []byte) (int, error) {
	if r.hasFailed {
		return r.relayed.Read(into)
	}
	n, err := r.direct.Read(into)
	if isStoreFault(r.relayed.ctx, err) {
		r.onFault(err)
		r.hasFailed = true
		return r.relayed.Read(into)
	}
	r.relayed.advance(n)
	return n, err
}

func (r *fallbackReader) Close() error {
	defer r.relayed.Close()
	return r.direct.Close()
}

// List implements Store, within the limits of Client.List.
func (f *Fallback) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		last := after
		for object, err := range f.Direct.List(ctx, prefix, after) {
			if isStoreFault(ctx, err) {
				f.OnFault(err)
				f.Relay.List(ctx, prefix, last)(yield)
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
func (f *Fallback) Delete(ctx context.Context, name string) error {
	err := f.Direct.Delete(ctx, name)
	if !isStoreFault(ctx, err) {
		return err
	}
	f.OnFault(err)
	return f.Relay.Delete(ctx, name)
}

// CrossesNetwork reports whether direct access uses a network.
func (f *Fallback) CrossesNetwork() bool { return store.CrossesNetwork(f.Direct) }

// Close does nothing: the creator of the Fallback owns both stores.
func (f *Fallback) Close() error { return nil }
