package log

import (
	"context"
	"errors"
	"fmt"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/store"
)

// Rename gives a log a new random name. A restored backup needs this before a coordinator uses it:
// the name is part of every lease, and workers may hold leases from after the backup that new
// leases could collide with. No coordinator may use the store meanwhile.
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

// renamed returns the new name if the news has it, or an error if the rename has failed.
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
