package log

import (
	"context"
	"errors"
	"fmt"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/storage/store"
)

// This file lets maintenance commands change a log while no coordinator runs. Such a command begins a term of its own,
// as a coordinator would, so it is deposed if a coordinator is writing after all.

// Rename gives a log a new random name. Call it after restoring a backup, before any coordinator uses the store.
// Workers may still hold leases that were granted after the backup was made. The log's name is part of every
// lease, so a new name keeps new leases from colliding with these old leases. No coordinator may use the store
// while Rename runs.
func Rename(ctx context.Context, s store.Store) (consensus.LogName, error) {
	l, err := openAsLeader(ctx, s, renameLog)
	if err != nil {
		return consensus.LogName{}, fmt.Errorf("rename the log: %w", err)
	}
	defer l.Close()

	name, _ := l.Position()
	return name, nil
}

// AppendOffline appends facts to a log that no coordinator uses, and returns once they are durable. It calls buildFacts
// only after it has begun its own term, so buildFacts sees every earlier entry.
func AppendOffline(ctx context.Context, s store.Store, buildFacts func() ([][]byte, error)) error {
	l, err := openAsLeader(ctx, s, keepLogName)
	if err != nil {
		return err
	}
	defer l.Close()

	facts, err := buildFacts()
	if err != nil {
		return err
	}
	l.Append(facts...)
	barrier := l.Barrier()
	l.Hurry()
	return l.advanceUntil(ctx, func(n consensus.Notification) bool {
		durable, ok := n.(consensus.EntryDurable)
		return ok && durable.Number >= barrier
	})
}

// openAsLeader begins a new term in an existing log. The caller closes the log.
func openAsLeader(ctx context.Context, s store.Store, renameMode logRenameMode) (*Log, error) {
	executor := storeOrderExecutor{store: s}
	firstEntry, snapshots, err := executor.listLog(ctx, consensus.ListLog{})
	if err != nil {
		return nil, err
	}
	if firstEntry == 0 && len(snapshots) == 0 {
		return nil, errors.New("there is no coordinator log in this store")
	}

	l := newLog(s, Options{WriterAddress: "restored"}, renameMode)
	l.RequestLeadership(0)
	err = l.advanceUntil(ctx, func(n consensus.Notification) bool {
		_, leads := n.(consensus.BecameLeader)
		return leads
	})
	if err != nil {
		l.Close()
		return nil, err
	}
	return l, nil
}

// advanceUntil drives the log until the wanted notification arrives. Unlike a coordinator, it gives up if the store
// fails.
func (l *Log) advanceUntil(ctx context.Context, wanted func(consensus.Notification) bool) error {
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-l.Ready():
		}

		for _, n := range l.Advance() {
			switch n := n.(type) {
			case consensus.Deposed:
				return errors.New("a coordinator uses it; stop all that use this store, and try again")
			case consensus.StoreStalled:
				return n.Err
			case consensus.LogDamaged:
				return n.Err
			}
			if wanted(n) {
				return nil
			}
		}
	}
}
