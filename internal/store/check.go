package store

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
)

// ErrUnfit means that Check or Race saw the storage violate a guarantee of Store. Don't retry:
// a second run could pass by luck. Their other errors may be transient.
var ErrUnfit = errors.New("this storage is unsuitable as a store")

const (
	checkFolder = "check" // the folder for the objects of Check and Race
	staleAfter  = 24 * time.Hour
)

// Check tests the guarantees of Store, as far as one process can. Race tests atomic creation
// across processes. Check takes about 500 requests and deletes its objects.
func Check(ctx context.Context, s Store) error {
	t := trial{Under(s, checkFolder+"/"+rand.Text())}
	for _, step := range []func() error{
		func() error { return t.createOnce(ctx) },
		func() error { return t.createAgain(ctx) },
		func() error { return t.createConcurrently(ctx) },
		func() error { return deleteStale(ctx, s) },
		func() error { return deleteAndVerify(ctx, t) },
	} {
		if err := step(); err != nil {
			return fmt.Errorf("test the store: %w", err)
		}
	}
	return nil
}

// trial runs the steps of Check in a folder of its own.
type trial struct{ Store }

// createOnce creates an object, reads it and lists it.
func (t trial) createOnce(ctx context.Context) error {
	if err := t.Create(ctx, "one", strings.NewReader("first")); err != nil {
		return err
	}
	if err := t.expectContent(ctx, "one", "first"); err != nil {
		return err
	}
	all, err := listAll(ctx, t)
	if err == nil && (len(all) != 1 || all[0].Name != "one" || all[0].Size != 5) {
		return fmt.Errorf("%w: it doesn't list an object that was just created", ErrUnfit)
	}
	return err
}

// createAgain checks that the object can't be overwritten.
func (t trial) createAgain(ctx context.Context) error {
	err := t.Create(ctx, "one", strings.NewReader("second"))
	if err == nil {
		return fmt.Errorf("%w: it overwrote an existing object", ErrUnfit)
	} else if !errors.Is(err, ErrExists) {
		return err
	}
	return t.expectContent(ctx, "one", "first")
}

// createConcurrently runs both sides of Race in this process. That catches most stores whose
// Create checks for the name and then writes, in two steps.
func (t trial) createConcurrently(ctx context.Context) error {
	group, ctx := errgroup.WithContext(ctx)
	for range 2 {
		group.Go(func() error { return race(ctx, Under(t, "race")) })
	}
	return group.Wait()
}

func (t trial) expectContent(ctx context.Context, name, want string) error {
	data, err := ReadAll(ctx, t, name, 0, -1)
	if errors.Is(err, ErrMissing) {
		return fmt.Errorf("%w: it can't find an object that was just created", ErrUnfit)
	}
	if err == nil && string(data) != want {
		return fmt.Errorf("%w: an object contains %q, but was created with %q", ErrUnfit, data, want)
	}
	return err
}

// deleteStale deletes the objects of interrupted checks. It takes the store's current time
// from the newest object, which this check has just created.
func deleteStale(ctx context.Context, s Store) error {
	all, err := listAll(ctx, Under(s, checkFolder))
	if err != nil {
		return err
	}
	var now time.Time
	for _, o := range all {
		if o.Changed.After(now) {
			now = o.Changed
		}
	}
	return DeleteIf(ctx, s, checkFolder+"/", func(o Object) bool { return now.Sub(o.Changed) >= staleAfter })
}

// deleteAndVerify deletes all objects and checks that they are gone.
func deleteAndVerify(ctx context.Context, s Store) error {
	if err := DeleteAll(ctx, s, ""); err != nil {
		return err
	}
	left, err := listAll(ctx, s)
	if err == nil && len(left) > 0 {
		return fmt.Errorf("%w: it still has an object that was deleted", ErrUnfit)
	}
	return err
}

func listAll(ctx context.Context, s Store) (all []Object, err error) {
	for o, err := range s.List(ctx, "", "") {
		if err != nil {
			return nil, err
		}
		all = append(all, o)
	}
	return all, nil
}
