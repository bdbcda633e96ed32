package store

import (
	"context"
	"io"
	"iter"
	"strings"
)

// WithPrefix returns a view of one folder of a store. Names in the view are relative to the folder.
// Closing the view closes the store.
func WithPrefix(s Store, folder string) Store { return prefixView{s, folder + "/"} }

// prefixView implements Store by adding a prefix to the names in each call, and removing it from listings.
type prefixView struct {
	Store
	prefix string
}

func (v prefixView) Create(ctx context.Context, name string, content io.Reader) error {
	return v.Store.Create(ctx, v.prefix+name, content)
}

func (v prefixView) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	return v.Store.Read(ctx, v.prefix+name, offset, length)
}

func (v prefixView) List(ctx context.Context, prefix, after string) iter.Seq2[Object, error] {
	return func(yield func(Object, error) bool) {
		for o, err := range v.Store.List(ctx, v.prefix+prefix, v.prefix+after) {
			o.Name = strings.TrimPrefix(o.Name, v.prefix)
			if !yield(o, err) {
				return
			}
		}
	}
}

func (v prefixView) Delete(ctx context.Context, name string) error {
	return v.Store.Delete(ctx, v.prefix+name)
}

func (v prefixView) CrossesNetwork() bool { return CrossesNetwork(v.Store) }
