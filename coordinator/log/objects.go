package log

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/storage/store"
)

const (
	entryTimeout    = 30 * time.Second
	snapshotTimeout = 10 * time.Minute // also applies to deleting obsolete objects
	requestsAtOnce  = 16
	// lowSpace is the threshold for a nearly full store, in bytes of free space beyond the store's reserve. If the
	// store has less space than this, the leader keeps the log short. The value equals the size of the largest job
	// submission.
	lowSpace = 64 << 20
)

// objects carries out the orders of a consensus.Machine in a store.
type objects struct {
	store  store.Store
	logger *slog.Logger
	// needsMark means that securedMark must be created before the next entry. It needs no lock: only the method
	// create uses it, and entries are created one at a time.
	needsMark bool
}

// do carries out an order and returns its answer, or nil if it has none.
func (s *objects) do(ctx context.Context, o consensus.Order) consensus.Answer {
	timeout := entryTimeout
	switch o.(type) {
	case consensus.Load, consensus.Save, consensus.Sweep:
		timeout = snapshotTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	switch o := o.(type) {
	case consensus.Create:
		return s.create(ctx, o)
	case consensus.Fetch:
		entries, err := s.fetch(ctx, o)
		return consensus.Fetched{Entries: entries, Err: err}
	case consensus.Look:
		next, snapshots, err := s.look(ctx, o)
		return consensus.Looked{Next: next, Snapshots: snapshots, Err: err}
	case consensus.Load:
		data, err := store.ReadAll(ctx, s.store, o.Snapshot.Object(), 0, -1)
		return consensus.Loaded{Data: data, Err: err}
	case consensus.Save:
		snapshot := o.Snapshot()
		return snapshot.Saved(s.save(ctx, snapshot))
	case consensus.Sweep:
		err := store.DeleteIf(ctx, s.store, consensus.Prefix, func(object store.Object) bool { return o.Needless(object.Name) })
		s.warn(ctx, "can't delete obsolete log objects after a snapshot", err) // the next sweep tries again
		return nil
	}
	panic(fmt.Sprintf("log: unknown order %T", o))
}

// create writes an entry.
func (s *objects) create(ctx context.Context, o consensus.Create) consensus.Created {
	err := s.mark(ctx)
	if err == nil {
		err = s.store.Create(ctx, o.Number.Object(), bytes.NewReader(o.Data))
	}
	return consensus.Created{Err: err, LowSpace: store.Spare(s.store) < lowSpace}
}

func (s *objects) warn(ctx context.Context, what string, err error) {
	if err != nil && s.logger != nil && !errors.Is(err, context.Canceled) {
		s.logger.WarnContext(ctx, what, "error", err)
	}
}

// fetch reads consecutive entries, and returns them up to the first missing entry.
func (s *objects) fetch(ctx context.Context, o consensus.Fetch) ([][]byte, error) {
	names := make([]string, o.Count)
	for i := range names {
		names[i] = (o.From + consensus.Number(i)).Object()
	}
	entries, errs := s.readAll(ctx, names)
	for i, err := range errs {
		if errors.Is(err, store.ErrMissing) {
			return entries[:i], nil
		} else if err != nil {
			return nil, err
		}
	}
	return entries, nil
}

// readAll reads entries concurrently. An oversized entry is cut off, and so fails its checksum.
func (s *objects) readAll(ctx context.Context, names []string) ([][]byte, []error) {
	entries := make([][]byte, len(names))
	errs := make([]error, len(names))
	var group sync.WaitGroup
	for i, name := range names {
		group.Go(func() { entries[i], errs[i] = store.ReadAll(ctx, s.store, name, 0, consensus.MaxEntry) })
	}
	group.Wait()
	return entries, errs
}

// look lists the first entry after o.After, and then the snapshots. This order ensures that, if an entry was
// deleted, the snapshot that replaces it is in the result.
func (s *objects) look(ctx context.Context, o consensus.Look) (next consensus.Number, snapshots []consensus.Ref, err error) {
	for object, err := range s.store.List(ctx, consensus.Prefix, o.After.Object()) {
		if err != nil {
			return 0, nil, err
		}
		if n, ok := consensus.ParseEntry(object.Name); ok {
			next = n
			break
		}
	}
	// The listing shows a gap. Read the first entry directly, because a listing can miss an entry that is created
	// while it runs.
	if first := o.After + 1; next > first {
		_, err := store.ReadAll(ctx, s.store, first.Object(), 0, 0)
		if err == nil {
			next = first
		} else if !errors.Is(err, store.ErrMissing) {
			return 0, nil, err
		}
	}
	for object, err := range s.store.List(ctx, consensus.SnapshotPrefix, "") {
		if err != nil {
			return 0, nil, err
		}
		if r, ok := consensus.ParseRef(object.Name); ok {
			snapshots = append(snapshots, r)
		}
	}
	return next, snapshots, nil
}

// save writes a snapshot. It succeeds if the snapshot already exists: the name contains a checksum, so the
// existing snapshot is identical.
func (s *objects) save(ctx context.Context, snapshot *consensus.Snapshot) error {
	err := s.store.Create(ctx, snapshot.Ref().Object(), snapshot.Content())
	if errors.Is(err, store.ErrExists) {
		return nil
	}
	s.warn(ctx, "can't write a snapshot of the ledger", err)
	return err
}
