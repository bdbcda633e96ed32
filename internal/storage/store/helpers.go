package store

import (
	"context"
	"errors"
	"fmt"
	"io"

	"golang.org/x/sync/errgroup"
)

// ReadAll returns length bytes of an object from an offset, as Store.Read does.
func ReadAll(ctx context.Context, s Store, name string, offset, length int64) ([]byte, error) {
	content, err := s.Read(ctx, name, offset, length)
	if err != nil {
		return nil, err
	}
	defer content.Close()
	data, err := io.ReadAll(content)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	return data, nil
}

const maxConcurrentDeletes = 16

// DeleteAll deletes all objects whose names begin with a prefix.
func DeleteAll(ctx context.Context, s Store, prefix string) error {
	return DeleteIf(ctx, s, prefix, func(Object) bool { return true })
}

// DeleteIf deletes each object under a prefix for which the function obsolete returns true. If a deletion fails,
// it continues with the other objects, and returns the first error.
func DeleteIf(ctx context.Context, s Store, prefix string, obsolete func(Object) bool) error {
	var group errgroup.Group
	group.SetLimit(maxConcurrentDeletes)
	for object, err := range s.List(ctx, prefix, "") {
		if err != nil {
			return errors.Join(err, group.Wait())
		}
		if obsolete(object) {
			group.Go(func() error { return s.Delete(ctx, object.Name) })
		}
	}
	return group.Wait()
}
