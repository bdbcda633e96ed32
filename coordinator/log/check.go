package log

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/storage/store"
)

// This file implements Check, which reads a log as a new coordinator would, but continues past damage in order to
// report all of it. One pass has three steps:
//
//  1. List the log's objects.
//  2. Decode every snapshot, and start from the oldest intact one.
//  3. Decode every entry, and replay those after that snapshot. After a damaged or missing entry, the replay resumes
//     at the next intact snapshot. If there is none, the log can't be restored.

// maxCheckPasses limits how often Check starts over. A coordinator rarely deletes objects during a pass.
const maxCheckPasses = 3

// CheckReport is the result of Check.
type CheckReport struct {
	LogName       consensus.LogName
	Term          consensus.Term
	Leader        string                // the coordinator that began the term
	LastEntry     consensus.EntryNumber // the last entry that can be read
	EntryCount    int
	SnapshotCount int
	Findings      []Finding
	IsRestorable  bool // a coordinator could restore all facts
}

// Finding is a damaged or missing object.
type Finding struct {
	Object  string
	Problem string
	Job     string // the ID of the job that owns the object; Check leaves it empty
}

// String returns the object's name and its problem.
func (f Finding) String() string { return f.Object + ": " + f.Problem }

var errTruncatedDuringCheck = errors.New("the log was shortened while it was checked; check it again")

// Check verifies a whole log and its snapshots. It changes nothing, so coordinators may keep running. It passes to
// emit the same StateRestored and Facts notifications that a coordinator would get from the log. An error means that
// the store could not be read.
func Check(ctx context.Context, s store.Store, emit func(consensus.Notification)) (CheckReport, error) {
	for range maxCheckPasses {
		c := integrityChecker{storeOrderExecutor: storeOrderExecutor{store: s}, emit: emit}
		err := c.checkAllObjects(ctx)
		switch {
		case c.formatErr != nil:
			return CheckReport{}, c.formatErr
		case err == nil:
			return c.report, nil
		case !errors.Is(err, store.ErrMissing):
			return CheckReport{}, fmt.Errorf("check the log: %w", err)
		}
		// A coordinator has deleted a listed object, so start over.
	}
	return CheckReport{}, fmt.Errorf("check the log: %w", errTruncatedDuringCheck)
}

// integrityChecker holds the state of one pass of Check over a log.
type integrityChecker struct {
	storeOrderExecutor
	report              CheckReport
	emit                func(consensus.Notification)
	intactSnapshots     []*consensus.Snapshot // the snapshots that are not damaged
	newestSnapshotEntry consensus.EntryNumber // the highest entry number in the name of any snapshot
	cursor              consensus.Cursor
	isBlockedByDamage   bool  // damage keeps the cursor from advancing
	formatErr           error // set if an object has an unsupported format
}

func (c *integrityChecker) checkAllObjects(ctx context.Context) error {
	var entries, snapshots []string
	for object, err := range c.store.List(ctx, consensus.ObjectPrefix, "") {
		if err != nil {
			return err
		}
		if strings.HasPrefix(object.Name, consensus.SnapshotPrefix) {
			snapshots = append(snapshots, object.Name)
		} else if object.Name != tlsMarkerObject {
			entries = append(entries, object.Name)
		}
	}

	snapshotErr := c.checkSnapshots(ctx, snapshots)
	entryErr := c.checkEntries(ctx, entries)
	if err := errors.Join(snapshotErr, entryErr); err != nil {
		return err
	}
	if !c.isBlockedByDamage {
		c.skipToSnapshot(c.newestSnapshotEntry)
	}

	c.report = CheckReport{
		LogName:       c.cursor.LogName,
		Term:          c.cursor.Term,
		Leader:        c.cursor.Leader,
		LastEntry:     c.cursor.Number,
		EntryCount:    len(entries),
		SnapshotCount: len(snapshots),
		Findings:      c.report.Findings,
		IsRestorable:  !c.isBlockedByDamage,
	}
	return nil
}

func (c *integrityChecker) recordFinding(object string, err error) {
	c.formatErr = cmp.Or(c.formatErr, ExplainFormatError(err))
	c.report.Findings = append(c.report.Findings, Finding{Object: object, Problem: err.Error()})
}

func (c *integrityChecker) checkSnapshots(ctx context.Context, names []string) error {
	for _, name := range names {
		data, err := store.ReadAll(ctx, c.store, name, 0, -1)
		if err != nil {
			return err
		}
		c.checkSnapshot(name, data)
	}

	if len(c.intactSnapshots) > 0 {
		c.restoreSnapshot(c.intactSnapshots[0])
	} else {
		c.emit(consensus.StateRestored{})
	}
	return nil
}

func (c *integrityChecker) checkSnapshot(name string, data []byte) {
	ref, ok := consensus.ParseSnapshotName(name)
	s, err := consensus.DecodeSnapshot(data)
	switch {
	case !ok:
		err = errors.New("its name is not a valid snapshot name")
	case err == nil && s.SnapshotRef() != ref:
		err = fmt.Errorf("it holds %s", s.SnapshotRef().ObjectName())
	}

	c.newestSnapshotEntry = max(c.newestSnapshotEntry, ref.Number)
	if err != nil {
		c.recordFinding(name, err)
		return
	}
	c.intactSnapshots = append(c.intactSnapshots, s)
}

func (c *integrityChecker) checkEntries(ctx context.Context, names []string) error {
	for group := range slices.Chunk(names, maxConcurrentReads) {
		entries, errs := c.readEntriesConcurrently(ctx, group)
		if err := errors.Join(errs...); err != nil {
			return err
		}

		for i, name := range group {
			n, ok := consensus.ParseEntryName(name)
			if !ok {
				c.recordFinding(name, errors.New("its name is not a valid entry name"))
				continue
			}
			if err := c.advanceToEntry(ctx, n-1); err != nil {
				return err
			}
			c.checkEntry(n, entries[i])
		}
	}
	return nil
}

// advanceToEntry advances the cursor to entry n, across any entries that were not in the store's listing. Each such
// entry was written during the listing, or is covered by a snapshot, or is missing.
func (c *integrityChecker) advanceToEntry(ctx context.Context, n consensus.EntryNumber) error {
	for c.cursor.Number < n && !c.isBlockedByDamage {
		next := c.cursor.Number + 1
		data, err := store.ReadAll(ctx, c.store, next.ObjectName(), 0, consensus.MaxEntryBytes)
		switch {
		case err == nil:
			c.checkEntry(next, data)
		case !errors.Is(err, store.ErrMissing):
			return err
		default:
			c.skipToSnapshot(n)
			if c.isBlockedByDamage {
				c.recordFinding(next.ObjectName(), errors.New("it is missing, but later entries exist"))
			}
		}
	}
	return nil
}

// checkEntry checks the next existing entry.
func (c *integrityChecker) checkEntry(n consensus.EntryNumber, data []byte) {
	e, err := consensus.DecodeEntry(data)
	switch {
	case err != nil: // reported below
	case e.Number != n:
		err = fmt.Errorf("it holds entry %d", e.Number)
	case n == c.cursor.Number+1:
		err = c.cursor.Advance(e)
		c.compareSnapshotChecksums()
		if err == nil && e.Kind != consensus.KindTermStart {
			c.emit(consensus.Facts(e.Facts))
		}
	}
	if err != nil {
		c.recordFinding(n.ObjectName(), err)
		c.skipToSnapshot(n)
	}
}

// skipToSnapshot skips ahead to the first snapshot at or after entry n. It does nothing if the cursor has already
// reached entry n.
func (c *integrityChecker) skipToSnapshot(n consensus.EntryNumber) {
	if n <= c.cursor.Number {
		return
	}
	i := slices.IndexFunc(c.intactSnapshots, func(s *consensus.Snapshot) bool { return s.Number >= n })
	c.isBlockedByDamage = i < 0
	if !c.isBlockedByDamage {
		c.restoreSnapshot(c.intactSnapshots[i])
	}
}

func (c *integrityChecker) restoreSnapshot(s *consensus.Snapshot) {
	c.cursor = s.Cursor
	c.emit(consensus.StateRestored{State: s.State})
}

// compareSnapshotChecksums checks that any snapshot of the current entry has the same checksum as the entries read so
// far.
func (c *integrityChecker) compareSnapshotChecksums() {
	for _, s := range c.intactSnapshots {
		if s.Number == c.cursor.Number && s.HistoryChecksum != c.cursor.HistoryChecksum {
			c.recordFinding(s.SnapshotRef().ObjectName(), errors.New("it does not match the log's entries"))
		}
	}
}
