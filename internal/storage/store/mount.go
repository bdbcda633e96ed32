package store

import (
	"context"
	"io"
	"iter"
	"strings"
)

// Mount returns a view of base in which all names with the prefix refer to the other store. List includes these
// names only if its own prefix begins with that prefix. Closing the view closes only base.
func Mount(base Store, prefix string, other Store) Store { return mount{base, prefix, other} }

// Unmount returns the base of a view from Mount. It returns any other store unchanged.
func Unmount(s Store) Store {
	if m, ok := s.(mount); ok {
		return m.Store
	}
	return s
}

type mount struct {
	Store
	prefix string
	other  Store
}

func (m mount) storeOf(name string) Store {
	if strings.HasPrefix(name, m.prefix) {
		return m.other
	}
	return m.Store
}

func (m mount) Create(ctx context.Context, name string, content io.Reader) error {
	return m.storeOf(name).Create(ctx, name, content)
}

func (m mount) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	return m.storeOf(name).Read(ctx, name, offset, length)
}

func (m mount) List(ctx context.Context, prefix, after string) iter.Seq2[Object, error] {
	return m.storeOf(prefix).List(ctx, prefix, after)
}

func (m mount) Delete(ctx context.Context, name string) error {
	return m.storeOf(name).Delete(ctx, name)
}

func (m mount) CrossesNetwork() bool { return CrossesNetwork(m.Store) }
