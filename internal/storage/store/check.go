package store

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"
)

// ErrUnfit means that Check saw the storage violate a guarantee of Store. Don't retry: a second run could pass by
// luck. Other errors of Check may be transient.
var ErrUnfit = errors.New("this storage is unsuitable as a store")

const (
	checkFolder = "check" // the folder for the objects of Check
	staleAfter  = 24 * time.Hour
)

// Check tests the guarantees of Store, as far as one process can. It takes about 500 requests,
// and deletes its objects.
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

// contestedObjects is the number of objects that createConcurrently creates. Some stores check that a name is free
// and then write in a separate step. This many races expose nearly every such store.
const contestedObjects = 128

// createConcurrently races two Creates for each of many names, and checks that they never both succeed.
func (t trial) createConcurrently(ctx context.Context) error {
	results := make([][2]error, contestedObjects)
	var group sync.WaitGroup
	for i := range results {
		for side := range results[i] {
			group.Go(func() {
				results[i][side] = t.Create(ctx, fmt.Sprint("contested/", i), strings.NewReader(fmt.Sprint(side)))
			})
		}
	}
	group.Wait()
	decided := false
	for _, r := range results {
		switch refused := [2]bool{errors.Is(r[0], ErrExists), errors.Is(r[1], ErrExists)}; {
		case r[0] == nil && r[1] == nil:
			return fmt.Errorf("%w: two concurrent requests both created the same object", ErrUnfit)
		case refused[0] && refused[1]:
			return fmt.Errorf("%w: it told both of two concurrent requests that the other had created an object", ErrUnfit)
		case r[0] == nil || r[1] == nil:
			decided = true
		}
	}
	// A busy store may fail some requests. But if no race had a clear winner, nothing was tested, so return the
	// errors.
	if !decided {
		return errors.Join(results[0][:]...)
	}
	return nil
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
