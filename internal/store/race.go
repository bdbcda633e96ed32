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

// Race tests that Create is atomic across two processes: both create the same objects
// concurrently, and only one may succeed for each object. Both processes call Race at about
// the same time with the same, unused name, and both get the result. Race waits for the other
// process until ctx ends.
func Race(ctx context.Context, s Store, name string) error {
	if err := race(ctx, Under(s, checkFolder+"/"+name)); err != nil {
		return fmt.Errorf("test concurrent writes to the store: %w", err)
	}
	return nil
}

// race runs one side of Race in a store that holds no other objects.
func race(ctx context.Context, s Store) error { return racer{s, rand.Text()}.run(ctx) }

type racer struct {
	Store
	id string
}

// raceObjects is the number of contested objects. It is enough to catch nearly every store
// whose Create checks for the name and then writes, in two steps.
const raceObjects = 128

// racePollInterval is short, so that both sides start their creates at almost the same time.
const racePollInterval = 10 * time.Millisecond

// The outcomes of a Create, as the two sides exchange them.
const (
	outcomeCreated = 'm'
	outcomeExisted = 'e'
	outcomeUnknown = '?'
)

func (r racer) run(ctx context.Context) error {
	if _, err := r.exchange(ctx, "here", ""); err != nil {
		return err
	}
	mine, err := r.create(ctx)
	if err != nil {
		return err
	}
	theirs, err := r.exchange(ctx, "ended", mine)
	if err != nil {
		return err
	}
	if err := compareOutcomes(mine, theirs); err != nil {
		return err
	}
	return r.leave(ctx)
}

// create tries to create all objects, and returns one outcome for each.
func (r racer) create(ctx context.Context) (string, error) {
	outcomes, errs := make([]byte, raceObjects), make([]error, raceObjects)
	var group sync.WaitGroup
	for i := range outcomes {
		group.Go(func() {
			errs[i] = r.Create(ctx, fmt.Sprintf("object/%d", i), strings.NewReader(r.id))
			switch {
			case errs[i] == nil:
				outcomes[i] = outcomeCreated
			case errors.Is(errs[i], ErrExists):
				outcomes[i] = outcomeExisted
			default:
				outcomes[i] = outcomeUnknown
			}
		})
	}
	group.Wait()
	if strings.Trim(string(outcomes), string(outcomeUnknown)) == "" {
		return "", errors.Join(errs...)
	}
	return string(outcomes), nil
}

// compareOutcomes checks that no object had two winners or two losers.
func compareOutcomes(mine, theirs string) error {
	if len(mine) != len(theirs) {
		return errors.New("the other side runs another version: update it")
	}
	for i := range mine {
		switch {
		case mine[i] == outcomeCreated && theirs[i] == outcomeCreated:
			return fmt.Errorf("%w: two processes both created the same object", ErrUnfit)
		case mine[i] == outcomeExisted && theirs[i] == outcomeExisted:
			return fmt.Errorf("%w: it reported to both of two processes that the other had created an object", ErrUnfit)
		}
	}
	return nil
}

// exchange publishes a message under a topic, and waits for the other side's message.
func (r racer) exchange(ctx context.Context, topic, mine string) (string, error) {
	if err := r.Create(ctx, topic+"/"+r.id, strings.NewReader(mine)); err != nil {
		return "", err
	}
	for {
		for o, err := range r.List(ctx, topic+"/", "") {
			if err != nil {
				return "", err
			}
			if o.Name != topic+"/"+r.id {
				theirs, err := ReadAll(ctx, r, o.Name, 0, -1)
				return string(theirs), err
			}
		}
		select {
		case <-ctx.Done():
			return "", fmt.Errorf("the other side doesn't answer: %w", ctx.Err())
		case <-time.After(racePollInterval):
		}
	}
}

// leave marks this side as finished. The side that finishes last deletes the objects.
func (r racer) leave(ctx context.Context) error {
	err := r.Create(ctx, "left", strings.NewReader(""))
	if errors.Is(err, ErrExists) {
		return deleteAndVerify(ctx, r.Store)
	}
	return err
}
