package log

import (
	"context"
	"errors"
	"fmt"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/storage/store"
)

// Rename gives a log a new random name. Call it after restoring a backup, before any coordinator uses the store.
// Workers may still hold leases that were granted after the backup was made. The log's name is part of every
// lease, so a new name keeps new leases from colliding with these old leases. No coordinator may use the store
// while Rename runs.
func Rename(ctx context.Context, s store.Store) (consensus.Name, error) {
	l, err := takeOver(ctx, s, true)
	if err != nil {
		return consensus.Name{}, fmt.Errorf("rename the log: %w", err)
	}
	defer l.Close()
	name, _ := l.Position()
	return name, nil
}

// Amend appends facts to a log that no coordinator uses, and returns once they are durable. It calls decide only after
// it has begun its own term, so decide sees every earlier entry.
func Amend(ctx context.Context, s store.Store, decide func() ([][]byte, error)) error {
	l, err := takeOver(ctx, s, false)
	if err != nil {
		return err
	}
	defer l.Close()
	facts, err := decide()
	if err != nil {
		return err
	}
	l.Append(facts...)
	mark := l.Barrier()
	return l.await(ctx, func(n consensus.News) bool {
		durable, is := n.(consensus.Durable)
		return is && durable.Mark >= mark
	})
}

// takeOver begins a new term in an existing log. The caller closes the log.
func takeOver(ctx context.Context, s store.Store, rename bool) (*Log, error) {
	next, snapshots, err := (&objects{store: s}).look(ctx, consensus.Look{})
	if err != nil {
		return nil, err
	}
	if next == 0 && len(snapshots) == 0 {
		return nil, errors.New("there is none in this store")
	}
	l := open(s, Options{Writer: "restored"}, rename)
	l.Lead(0)
	err = l.await(ctx, func(n consensus.News) bool {
		_, leads := n.(consensus.Leading)
		return leads
	})
	if err != nil {
		l.Close()
		return nil, err
	}
	return l, nil
}

// await drives the log until the wanted event occurs. Unlike a coordinator, it gives up if the store fails.
func (l *Log) await(ctx context.Context, wanted func(consensus.News) bool) error {
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-l.Ready():
		}
		for _, n := range l.Turn() {
			switch n := n.(type) {
			case consensus.Deposed:
				return errors.New("a coordinator uses it; stop all that use this store, and try again")
			case consensus.Stalled:
				return n.Err
			case consensus.Damaged:
				return n.Err
			}
			if wanted(n) {
				return nil
			}
		}
	}
}
