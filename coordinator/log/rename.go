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
	next, snapshots, err := (&objects{store: s}).look(ctx, consensus.Look{})
	if err == nil && next == 0 && len(snapshots) == 0 {
		err = errors.New("there is none in this store")
	}
	if err != nil {
		return consensus.Name{}, fmt.Errorf("rename the log: %w", err)
	}
	l := open(s, Options{Writer: "restored"}, true)
	defer l.Close()
	l.Lead(0)
	for {
		select {
		case <-ctx.Done():
			return consensus.Name{}, fmt.Errorf("rename the log: %w", ctx.Err())
		case <-l.Ready():
		}
		for _, n := range l.Turn() {
			if name, err := renamed(n); err != nil {
				return consensus.Name{}, fmt.Errorf("rename the log: %w", err)
			} else if name != (consensus.Name{}) {
				return name, nil
			}
		}
	}
}

// renamed interprets an event during a rename. It returns the log's new name if the rename has succeeded, and an
// error if it has failed. For other events, it returns the zero name.
func renamed(n consensus.News) (consensus.Name, error) {
	switch n := n.(type) {
	case consensus.Leading:
		return n.Log, nil
	case consensus.Deposed:
		return consensus.Name{}, errors.New("a coordinator uses it; stop all that use this store, and try again")
	case consensus.Stalled:
		return consensus.Name{}, n.Err
	case consensus.Damaged:
		return consensus.Name{}, n.Err
	}
	return consensus.Name{}, nil
}
