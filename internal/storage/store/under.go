package store

import (
	"context"
	"io"
	"iter"
	"strings"
)

// Under returns a view of one folder of a store. Names in the view are relative to the folder.
// Closing the view closes the store.
func Under(s Store, folder string) Store { return under{s, folder + "/"} }

type under struct {
	Store
	prefix string
}

func (u under) Create(ctx context.Context, name string, content io.Reader) error {
	return u.Store.Create(ctx, u.prefix+name, content)
}

func (u under) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	return u.Store.Read(ctx, u.prefix+name, offset, length)
}

func (u under) List(ctx context.Context, prefix, after string) iter.Seq2[Object, error] {
	return func(yield func(Object, error) bool) {
		for o, err := range u.Store.List(ctx, u.prefix+prefix, u.prefix+after) {
			o.Name = strings.TrimPrefix(o.Name, u.prefix)
			if !yield(o, err) {
				return
			}
		}
	}
}

func (u under) Delete(ctx context.Context, name string) error {
	return u.Store.Delete(ctx, u.prefix+name)
}

func (u under) CrossesNetwork() bool { return CrossesNetwork(u.Store) }
