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

// ErrUnsuitable means that CheckGuarantees saw the storage violate a guarantee of Store. Don't retry: a second run
// could pass by luck. Other errors of CheckGuarantees may be transient.
var ErrUnsuitable = errors.New("this storage is unsuitable as a store")

const (
	guaranteeCheckFolder = "check" // the folder for the objects of CheckGuarantees
	staleCheckObjectAge  = 24 * time.Hour
)

// CheckGuarantees tests the guarantees of Store, as far as one process can. Leader election depends on them, and some
// servers that imitate S3 ignore the conditions on writes. It takes about 500 requests, and deletes its objects.
func CheckGuarantees(ctx context.Context, s Store) error {
	c := guaranteeChecker{WithPrefix(s, guaranteeCheckFolder+"/"+rand.Text())}
	for _, step := range []func() error{
		func() error { return c.checkCreateReadList(ctx) },
		func() error { return c.checkNoOverwrite(ctx) },
		func() error { return c.checkConcurrentCreates(ctx) },
		func() error { return deleteStaleCheckObjects(ctx, s) },
		func() error { return deleteAllAndVerify(ctx, c) },
	} {
		if err := step(); err != nil {
			return fmt.Errorf("test the store: %w", err)
		}
	}
	return nil
}

// guaranteeChecker runs the steps of CheckGuarantees in a folder of its own.
type guaranteeChecker struct{ Store }

// checkCreateReadList creates an object, reads it and lists it.
func (c guaranteeChecker) checkCreateReadList(ctx context.Context) error {
	if err := c.Create(ctx, "one", strings.NewReader("first")); err != nil {
		return err
	}
	if err := c.expectContent(ctx, "one", "first"); err != nil {
		return err
	}

	all, err := listAll(ctx, c)
	if err != nil {
		return err
	}
	if len(all) != 1 || all[0].Name != "one" || all[0].Size != int64(len("first")) {
		return fmt.Errorf("%w: it doesn't list an object that was just created", ErrUnsuitable)
	}
	return nil
}

// checkNoOverwrite checks that the object can't be overwritten.
func (c guaranteeChecker) checkNoOverwrite(ctx context.Context) error {
	err := c.Create(ctx, "one", strings.NewReader("second"))
	if err == nil {
		return fmt.Errorf("%w: it overwrote an existing object", ErrUnsuitable)
	} else if !errors.Is(err, ErrExists) {
		return err
	}
	return c.expectContent(ctx, "one", "first")
}

// createRaceCount is the number of objects that checkConcurrentCreates creates. Some stores check that a name is free
// and then write in a separate step. This many races expose nearly every such store.
const createRaceCount = 128

// checkConcurrentCreates races two Creates for each of many names, and checks that they never both succeed.
func (c guaranteeChecker) checkConcurrentCreates(ctx context.Context) error {
	results := make([][2]error, createRaceCount)
	var group sync.WaitGroup
	for i := range results {
		for side := range results[i] {
			group.Go(func() {
				results[i][side] = c.Create(ctx, fmt.Sprint("contested/", i), strings.NewReader(fmt.Sprint(side)))
			})
		}
	}
	group.Wait()

	hasWinner := false
	for _, r := range results {
		switch {
		case r[0] == nil && r[1] == nil:
			return fmt.Errorf("%w: two concurrent requests both created the same object", ErrUnsuitable)
		case errors.Is(r[0], ErrExists) && errors.Is(r[1], ErrExists):
			return fmt.Errorf("%w: it told both of two concurrent requests that the other had created an object", ErrUnsuitable)
		case r[0] == nil || r[1] == nil:
			hasWinner = true
		}
	}

	// A busy store may fail some requests. But if no race had a clear winner, nothing was tested, so return the
	// errors.
	if !hasWinner {
		return errors.Join(results[0][:]...)
	}
	return nil
}

func (c guaranteeChecker) expectContent(ctx context.Context, name, want string) error {
	data, err := ReadAll(ctx, c, name, 0, -1)
	if errors.Is(err, ErrMissing) {
		return fmt.Errorf("%w: it can't find an object that was just created", ErrUnsuitable)
	}
	if err != nil {
		return err
	}
	if string(data) != want {
		return fmt.Errorf("%w: an object contains %q, but was created with %q", ErrUnsuitable, data, want)
	}
	return nil
}

// deleteStaleCheckObjects deletes the objects of interrupted checks. It takes the store's current time
// from the newest object, which this check has just created.
func deleteStaleCheckObjects(ctx context.Context, s Store) error {
	all, err := listAll(ctx, WithPrefix(s, guaranteeCheckFolder))
	if err != nil {
		return err
	}

	var now time.Time
	for _, o := range all {
		if o.ModifiedAt.After(now) {
			now = o.ModifiedAt
		}
	}
	return DeleteIf(ctx, s, guaranteeCheckFolder+"/", func(o Object) bool { return now.Sub(o.ModifiedAt) >= staleCheckObjectAge })
}

// deleteAllAndVerify deletes all objects and checks that they are gone.
func deleteAllAndVerify(ctx context.Context, s Store) error {
	if err := DeleteAll(ctx, s, ""); err != nil {
		return err
	}
	remaining, err := listAll(ctx, s)
	if err != nil {
		return err
	}
	if len(remaining) > 0 {
		return fmt.Errorf("%w: it still has an object that was deleted", ErrUnsuitable)
	}
	return nil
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
