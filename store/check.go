package store

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
)

// ErrUnfit is what Check and Race say of a store that broke a promise: trying it
// again would be luck. Any other error of theirs may pass.
var ErrUnfit = errors.New("this storage is unsuitable as a store")

const (
	checks         = "check" // the folder of objects that are made to test the store
	staleAfter     = 24 * time.Hour
	removedAtATime = 32
)

// Check finds out whether a store keeps its promises, as far as one process can:
// whether it excludes others, Race finds out. It takes some 500 requests, and
// leaves nothing.
func Check(ctx context.Context, s Store) error {
	t := trial{Under(s, checks+"/"+rand.Text())}
	for _, step := range []func() error{
		func() error { return t.one(ctx) },
		func() error { return t.second(ctx) },
		func() error { return t.rivals(ctx) },
		func() error { return sweep(ctx, s) },
		func() error { return clean(ctx, t) },
	} {
		if err := step(); err != nil {
			return fmt.Errorf("test the store: %w", err)
		}
	}
	return nil
}

type trial struct{ Store }

// one creates an object, and looks at it in all ways.
func (t trial) one(ctx context.Context) error {
	if err := t.Create(ctx, "one", strings.NewReader("first")); err != nil {
		return err
	}
	if err := t.holds(ctx, "one", "first"); err != nil {
		return err
	}
	all, err := list(ctx, t)
	if err == nil && (len(all) != 1 || all[0].Name != "one" || all[0].Size != 5) {
		return fmt.Errorf("%w: it doesn't list an object that was just created", ErrUnfit)
	}
	return err
}

// second tries to create it again.
func (t trial) second(ctx context.Context) error {
	err := t.Create(ctx, "one", strings.NewReader("second"))
	if err == nil {
		return fmt.Errorf("%w: it lets an object be created that exists", ErrUnfit)
	} else if !errors.Is(err, ErrExists) {
		return err
	}
	return t.holds(ctx, "one", "first")
}

// rivals race as two processes would, which shows most stores that look first
// whether a name is free, and take it then.
func (t trial) rivals(ctx context.Context) error {
	group, ctx := errgroup.WithContext(ctx)
	for range 2 {
		group.Go(func() error { return race(ctx, Under(t, "race")) })
	}
	return group.Wait()
}

func (t trial) holds(ctx context.Context, name, want string) error {
	r, err := t.Read(ctx, name, 0, -1)
	if errors.Is(err, ErrMissing) {
		return fmt.Errorf("%w: it lacks an object that was just created", ErrUnfit)
	} else if err != nil {
		return err
	}
	defer r.Close()
	data, err := io.ReadAll(r)
	if err == nil && string(data) != want {
		return fmt.Errorf("%w: an object holds %q, and was created with %q", ErrUnfit, data, want)
	}
	return err
}

// sweep deletes what tests left that were broken off. The newest object is this
// test's own, and tells the store's time.
func sweep(ctx context.Context, s Store) error {
	all, err := list(ctx, Under(s, checks))
	if err != nil {
		return err
	}
	var now time.Time
	for _, o := range all {
		if o.Changed.After(now) {
			now = o.Changed
		}
	}
	old := slices.DeleteFunc(all, func(o Object) bool { return now.Sub(o.Changed) < staleAfter })
	return remove(ctx, Under(s, checks), old)
}

// clean deletes all objects of a test.
func clean(ctx context.Context, s Store) error {
	all, err := list(ctx, s)
	if err != nil {
		return err
	}
	if err := remove(ctx, s, all); err != nil {
		return err
	}
	left, err := list(ctx, s)
	if err == nil && len(left) > 0 {
		return fmt.Errorf("%w: it still has an object that was deleted", ErrUnfit)
	}
	return err
}

func list(ctx context.Context, s Store) (all []Object, err error) {
	for o, err := range s.List(ctx, "", "") {
		if err != nil {
			return nil, err
		}
		all = append(all, o)
	}
	return all, nil
}

func remove(ctx context.Context, s Store, all []Object) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(removedAtATime)
	for _, o := range all {
		group.Go(func() error { return s.Delete(ctx, o.Name) })
	}
	return group.Wait()
}
