package store

import (
	"context"
	"io"
	"iter"
	"strings"
)

// Mount returns a view of base in which all names with the prefix refer to the other store. List includes these
// names only if its own prefix begins with that prefix. Closing the view closes only base.
func Mount(base Store, prefix string, other Store) Store { return mountView{base, prefix, other} }

// Unmount returns the base of a view from Mount. It returns any other store unchanged.
func Unmount(s Store) Store {
	if m, ok := s.(mountView); ok {
		return m.Store
	}
	return s
}

// mountView implements Store by routing each call according to the object's name.
type mountView struct {
	Store
	prefix  string
	mounted Store
}

func (m mountView) storeForName(name string) Store {
	if strings.HasPrefix(name, m.prefix) {
		return m.mounted
	}
	return m.Store
}

func (m mountView) Create(ctx context.Context, name string, content io.Reader) error {
	return m.storeForName(name).Create(ctx, name, content)
}

func (m mountView) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	return m.storeForName(name).Read(ctx, name, offset, length)
}

func (m mountView) List(ctx context.Context, prefix, after string) iter.Seq2[Object, error] {
	return m.storeForName(prefix).List(ctx, prefix, after)
}

func (m mountView) Delete(ctx context.Context, name string) error {
	return m.storeForName(name).Delete(ctx, name)
}

func (m mountView) CrossesNetwork() bool { return CrossesNetwork(m.Store) }
