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
	entryTimeout       = 30 * time.Second
	snapshotTimeout    = 10 * time.Minute // also applies to deleting obsolete objects
	maxConcurrentReads = 16
	// lowSpaceThresholdBytes is the threshold for a nearly full store, in bytes of free space beyond the store's
	// reserve. If the store has less space than this, the leader keeps the log short. The value equals the size of the
	// largest job submission.
	lowSpaceThresholdBytes = 64 << 20
)

// storeOrderExecutor carries out the orders of a consensus.Machine in a store.
type storeOrderExecutor struct {
	store  store.Store
	logger *slog.Logger
	// mustRecordTLSRequirement means that tlsMarkerObject must be created before the next entry. It needs no lock: only
	// createEntry uses it, and entries are created one at a time.
	mustRecordTLSRequirement bool
}

// executeOrder carries out an order and returns its result, or nil if it has none.
func (e *storeOrderExecutor) executeOrder(ctx context.Context, o consensus.Order) consensus.StoreResult {
	timeout := entryTimeout
	switch o.(type) {
	case consensus.LoadSnapshot, consensus.SaveSnapshot, consensus.CompactLog:
		timeout = snapshotTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	switch o := o.(type) {
	case consensus.CreateEntry:
		err := e.createEntry(ctx, o)
		return consensus.EntryCreated{Err: err, IsStoreNearlyFull: store.BytesAboveLogReserve(e.store) < lowSpaceThresholdBytes}
	case consensus.FetchEntries:
		entries, err := e.fetchEntries(ctx, o)
		return consensus.EntriesFetched{Entries: entries, Err: err}
	case consensus.ListLog:
		next, snapshots, err := e.listLog(ctx, o)
		return consensus.LogListed{NextEntry: next, Snapshots: snapshots, Err: err}
	case consensus.LoadSnapshot:
		data, err := store.ReadAll(ctx, e.store, o.Snapshot.ObjectName(), 0, -1)
		return consensus.SnapshotLoaded{Data: data, Err: err}
	case consensus.SaveSnapshot:
		snapshot := o.BuildSnapshot()
		return snapshot.SaveResult(e.saveSnapshot(ctx, snapshot))
	case consensus.CompactLog:
		isObsolete := func(object store.Object) bool { return o.ShouldDelete(object.Name) }
		err := store.DeleteIf(ctx, e.store, consensus.ObjectPrefix, isObsolete)
		e.warnOnError(ctx, "can't delete obsolete log objects after a snapshot", err) // the next compaction tries again
		return nil
	}
	panic(fmt.Sprintf("log: unknown order %T", o))
}

// createEntry writes an entry, unless its number is taken.
func (e *storeOrderExecutor) createEntry(ctx context.Context, o consensus.CreateEntry) error {
	if err := e.recordTLSRequirementInStore(ctx); err != nil {
		return err
	}
	return e.store.Create(ctx, o.Number.ObjectName(), bytes.NewReader(o.Data))
}

func (e *storeOrderExecutor) warnOnError(ctx context.Context, message string, err error) {
	if err != nil && e.logger != nil && !errors.Is(err, context.Canceled) {
		e.logger.WarnContext(ctx, message, "error", err)
	}
}

// fetchEntries reads consecutive entries, and returns them up to the first missing entry.
func (e *storeOrderExecutor) fetchEntries(ctx context.Context, o consensus.FetchEntries) ([][]byte, error) {
	names := make([]string, o.Count)
	for i := range names {
		names[i] = (o.From + consensus.EntryNumber(i)).ObjectName()
	}

	entries, errs := e.readEntriesConcurrently(ctx, names)
	for i, err := range errs {
		if errors.Is(err, store.ErrMissing) {
			return entries[:i], nil
		}
		if err != nil {
			return nil, err
		}
	}
	return entries, nil
}

// readEntriesConcurrently reads entries concurrently. An oversized entry is truncated, and so fails its checksum.
func (e *storeOrderExecutor) readEntriesConcurrently(ctx context.Context, names []string) ([][]byte, []error) {
	entries := make([][]byte, len(names))
	errs := make([]error, len(names))
	var group sync.WaitGroup
	for i, name := range names {
		group.Go(func() { entries[i], errs[i] = store.ReadAll(ctx, e.store, name, 0, consensus.MaxEntryBytes) })
	}
	group.Wait()
	return entries, errs
}

// listLog lists the first entry after o.AfterEntry, and then the snapshots. This order ensures that, if an entry was
// deleted, the snapshot that replaces it is in the result.
func (e *storeOrderExecutor) listLog(
	ctx context.Context, o consensus.ListLog,
) (next consensus.EntryNumber, snapshots []consensus.SnapshotRef, err error) {
	for object, err := range e.store.List(ctx, consensus.ObjectPrefix, o.AfterEntry.ObjectName()) {
		if err != nil {
			return 0, nil, err
		}
		if n, ok := consensus.ParseEntryName(object.Name); ok {
			next = n
			break
		}
	}

	// If the listing shows a gap, read the first entry directly, because a listing can miss an entry that is created
	// while it runs.
	if first := o.AfterEntry + 1; next > first {
		_, err := store.ReadAll(ctx, e.store, first.ObjectName(), 0, 0)
		if err == nil {
			next = first
		} else if !errors.Is(err, store.ErrMissing) {
			return 0, nil, err
		}
	}

	for object, err := range e.store.List(ctx, consensus.SnapshotPrefix, "") {
		if err != nil {
			return 0, nil, err
		}
		if r, ok := consensus.ParseSnapshotName(object.Name); ok {
			snapshots = append(snapshots, r)
		}
	}
	return next, snapshots, nil
}

// saveSnapshot writes a snapshot. It succeeds if the snapshot already exists: the name contains a checksum, so the
// existing snapshot is identical.
func (e *storeOrderExecutor) saveSnapshot(ctx context.Context, snapshot *consensus.Snapshot) error {
	err := e.store.Create(ctx, snapshot.SnapshotRef().ObjectName(), snapshot.Encode())
	if errors.Is(err, store.ErrExists) {
		return nil
	}
	e.warnOnError(ctx, "can't write a snapshot of the coordinator's state", err)
	return err
}
