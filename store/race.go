package store

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"
)

// Race is one side of a test that no process can do alone: two create the same
// objects at once, and of each exactly one may succeed. Both call it at about the
// same time with the same name, which nobody used before, and both learn how it
// ended. It waits for the other side until ctx ends.
func Race(ctx context.Context, s Store, name string) error {
	if err := race(ctx, Under(s, checks+"/"+name)); err != nil {
		return fmt.Errorf("test concurrent writes to the store: %w", err)
	}
	return nil
}

// race races for objects in a part of the store that is there for nothing else.
func race(ctx context.Context, s Store) error { return racer{s, rand.Text()}.run(ctx) }

type racer struct {
	Store
	me string
}

// raced is how many objects are created. Of stores that look first whether a name
// is free, and take it then, this finds nearly all.
const raced = 128

// glance is how often a side looks for the other one: what comes next is to
// happen at the same time.
const glance = 10 * time.Millisecond

// How a create ended, as it is told to the other side.
const (
	made    = 'm'
	existed = 'e'
	unclear = '?'
)

func (r racer) run(ctx context.Context) error {
	if _, err := r.swap(ctx, "here", ""); err != nil {
		return err
	}
	mine, err := r.create(ctx)
	if err != nil {
		return err
	}
	theirs, err := r.swap(ctx, "ended", mine)
	if err != nil {
		return err
	}
	if err := judge(mine, theirs); err != nil {
		return err
	}
	return r.leave(ctx)
}

// create tries to create all objects, and returns how each ended.
func (r racer) create(ctx context.Context) (string, error) {
	ends, errs := make([]byte, raced), make([]error, raced)
	var group sync.WaitGroup
	for i := range ends {
		group.Go(func() {
			errs[i] = r.Create(ctx, fmt.Sprintf("object/%d", i), strings.NewReader(r.me))
			switch {
			case errs[i] == nil:
				ends[i] = made
			case errors.Is(errs[i], ErrExists):
				ends[i] = existed
			default:
				ends[i] = unclear
			}
		})
	}
	group.Wait()
	if strings.Trim(string(ends), string(unclear)) == "" {
		return "", errors.Join(errs...)
	}
	return string(ends), nil
}

func judge(mine, theirs string) error {
	if len(mine) != len(theirs) {
		return errors.New("the other side runs another version: update it")
	}
	for i := range mine {
		switch {
		case mine[i] == made && theirs[i] == made:
			return fmt.Errorf("%w: it told two processes that they created one object", ErrUnfit)
		case mine[i] == existed && theirs[i] == existed:
			return fmt.Errorf("%w: it told two processes that an object exists which none of them could create", ErrUnfit)
		}
	}
	return nil
}

// swap tells the other side something, and waits for what that tells.
func (r racer) swap(ctx context.Context, topic, mine string) (string, error) {
	if err := r.Create(ctx, topic+"/"+r.me, strings.NewReader(mine)); err != nil {
		return "", err
	}
	for {
		for o, err := range r.List(ctx, topic+"/", "") {
			if err != nil {
				return "", err
			}
			if o.Name != topic+"/"+r.me {
				return r.read(ctx, o.Name)
			}
		}
		select {
		case <-ctx.Done():
			return "", fmt.Errorf("the other side doesn't answer: %w", ctx.Err())
		case <-time.After(glance):
		}
	}
}

func (r racer) read(ctx context.Context, name string) (string, error) {
	content, err := r.Read(ctx, name, 0, -1)
	if err != nil {
		return "", err
	}
	defer content.Close()
	data, err := io.ReadAll(content)
	return string(data), err
}

// leave cleans up, if the other side has left.
func (r racer) leave(ctx context.Context) error {
	err := r.Create(ctx, "left", strings.NewReader(""))
	if errors.Is(err, ErrExists) {
		return clean(ctx, r.Store)
	}
	return err
}
