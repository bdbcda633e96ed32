package log

import (
	"context"
	"errors"
	"fmt"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/store"
)

// Rename gives a log another random name, which is part of every lease. A backup
// needs it once it is restored, before a coordinator uses it: workers may hold
// leases that were granted after the backup was made, and under the old name
// new ones could be taken for them. No coordinator may use the store meanwhile.
func Rename(ctx context.Context, s store.Store) (Name, error) {
	next, snapshots, err := (&objects{store: s}).look(ctx, consensus.Look{})
	if err == nil && next == 0 && len(snapshots) == 0 {
		err = errors.New("there is none in this store")
	}
	if err != nil {
		return Name{}, fmt.Errorf("rename the log: %w", err)
	}
	l := open(s, Options{Writer: "restored"}, true)
	defer l.Close()
	l.Lead(0)
	for {
		select {
		case <-ctx.Done():
			return Name{}, fmt.Errorf("rename the log: %w", ctx.Err())
		case <-l.Ready():
		}
		for _, n := range l.Turn() {
			if name, err := renamed(n); err != nil {
				return Name{}, fmt.Errorf("rename the log: %w", err)
			} else if name != (Name{}) {
				return name, nil
			}
		}
	}
}

// renamed is the new name, once news tell of it.
func renamed(n News) (Name, error) {
	switch n := n.(type) {
	case Leading:
		return n.Log, nil
	case Deposed:
		return Name{}, errors.New("a coordinator uses it; stop all that use this store, and try again")
	case Stalled:
		return Name{}, n.Err
	case Damaged:
		return Name{}, n.Err
	}
	return Name{}, nil
}
