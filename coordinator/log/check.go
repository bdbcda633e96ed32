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

// Report is the result of Check.
type Report struct {
	Log       consensus.Name
	Term      consensus.Term
	Leader    string           // the coordinator that began the term
	Last      consensus.Number // the last entry that can be read
	Entries   int
	Snapshots int
	Findings  []Finding
	Readable  bool // a coordinator could restore all facts
}

// Finding is a damaged or missing object.
type Finding struct {
	Object  string
	Problem string
}

// String returns the object's name and its problem.
func (f Finding) String() string { return f.Object + ": " + f.Problem }

var errChanged = errors.New("the log was shortened while it was checked; check it again")

// Check verifies a whole log and its snapshots. It changes nothing, so coordinators may keep running. It passes to
// emit the same Restored and Facts events that a coordinator would get from the log. An error means that the store
// could not be read.
func Check(ctx context.Context, s store.Store, emit func(consensus.News)) (Report, error) {
	var a audit
	// Start over if a coordinator deletes objects during the check. That is rare, so a retry usually succeeds.
	for range 3 {
		a = audit{objects: objects{store: s}, emit: emit}
		err := a.run(ctx)
		if a.refusal != nil {
			return Report{}, a.refusal
		}
		if err == nil {
			return a.report, nil
		}
		if !errors.Is(err, store.ErrMissing) {
			return Report{}, fmt.Errorf("check the log: %w", err)
		}
	}
	return Report{}, fmt.Errorf("check the log: %w", errChanged)
}

// audit holds the state of one pass of Check over a log.
type audit struct {
	objects
	report    Report
	emit      func(consensus.News)
	snapshots []*consensus.Snapshot // the snapshots that are not damaged
	newest    consensus.Number      // the highest entry number in the name of any snapshot
	place     consensus.Place
	broken    bool  // damage keeps the audit from reading past its current place
	refusal   error // set if an object has an unsupported format
}

func (a *audit) run(ctx context.Context) error {
	var entries, snapshots []string
	for object, err := range a.store.List(ctx, consensus.Prefix, "") {
		if err != nil {
			return err
		}
		if strings.HasPrefix(object.Name, consensus.SnapshotPrefix) {
			snapshots = append(snapshots, object.Name)
		} else if object.Name != securedMark {
			entries = append(entries, object.Name)
		}
	}
	if err := errors.Join(a.readSnapshots(ctx, snapshots), a.readEntries(ctx, entries)); err != nil {
		return err
	}
	if !a.broken {
		a.resume(a.newest)
	}
	r := &a.report
	r.Log = a.place.Log
	r.Term = a.place.Term
	r.Leader = a.place.Leader
	r.Last = a.place.Number
	r.Entries = len(entries)
	r.Snapshots = len(snapshots)
	r.Readable = !a.broken
	return nil
}

func (a *audit) find(object string, err error) {
	a.refusal = cmp.Or(a.refusal, RefuseFormat(err))
	a.report.Findings = append(a.report.Findings, Finding{object, err.Error()})
}

func (a *audit) readSnapshots(ctx context.Context, names []string) error {
	for _, name := range names {
		data, err := store.ReadAll(ctx, a.store, name, 0, -1)
		if err != nil {
			return err
		}
		a.snapshot(name, data)
	}
	if len(a.snapshots) > 0 {
		a.begin(a.snapshots[0])
	} else {
		a.emit(consensus.Restored{})
	}
	return nil
}

func (a *audit) snapshot(name string, data []byte) {
	ref, ok := consensus.ParseRef(name)
	s, err := consensus.DecodeSnapshot(data)
	switch {
	case !ok:
		err = errors.New("its name is not a valid snapshot name")
	case err == nil && s.Ref() != ref:
		err = fmt.Errorf("it holds %s", s.Ref().Object())
	}
	a.newest = max(a.newest, ref.Number)
	if err != nil {
		a.find(name, err)
		return
	}
	a.snapshots = append(a.snapshots, s)
}

func (a *audit) readEntries(ctx context.Context, names []string) error {
	for some := range slices.Chunk(names, requestsAtOnce) {
		entries, errs := a.readAll(ctx, some)
		if err := errors.Join(errs...); err != nil {
			return err
		}
		for i, name := range some {
			if n, ok := consensus.ParseEntry(name); !ok {
				a.find(name, errors.New("its name is not a valid entry name"))
			} else if err := a.reach(ctx, n-1); err != nil {
				return err
			} else {
				a.entry(n, entries[i])
			}
		}
	}
	return nil
}

// reach advances the audit to entry n, across any entries that were not in the store's listing. Each such entry
// was written during the listing, or is covered by a snapshot, or is missing.
func (a *audit) reach(ctx context.Context, n consensus.Number) error {
	for a.place.Number < n && !a.broken {
		next := a.place.Number + 1
		data, err := store.ReadAll(ctx, a.store, next.Object(), 0, consensus.MaxEntry)
		switch {
		case err == nil:
			a.entry(next, data)
		case !errors.Is(err, store.ErrMissing):
			return err
		default:
			a.resume(n)
			if a.broken {
				a.find(next.Object(), errors.New("it is missing, but later entries exist"))
			}
		}
	}
	return nil
}

// entry checks the next existing entry.
func (a *audit) entry(n consensus.Number, data []byte) {
	e, err := consensus.DecodeEntry(data)
	switch {
	case err != nil:
	case e.Number != n:
		err = fmt.Errorf("it holds entry %d", e.Number)
	case n == a.place.Number+1:
		err = a.place.Follow(e)
		a.compare()
		if err == nil && e.Kind != consensus.TermBegan {
			a.emit(consensus.Facts(e.Facts))
		}
	}
	if err != nil {
		a.find(n.Object(), err)
		a.resume(n)
	}
}

// resume skips ahead to the first snapshot at or after entry n. It does nothing if the audit has already reached
// entry n.
func (a *audit) resume(n consensus.Number) {
	if n <= a.place.Number {
		return
	}
	i := slices.IndexFunc(a.snapshots, func(s *consensus.Snapshot) bool { return s.Number >= n })
	a.broken = i < 0
	if !a.broken {
		a.begin(a.snapshots[i])
	}
}

func (a *audit) begin(s *consensus.Snapshot) {
	a.place = s.Place
	a.emit(consensus.Restored{State: s.State})
}

// compare checks that any snapshot of the current entry has the same checksum as the entries read so far.
func (a *audit) compare() {
	for _, s := range a.snapshots {
		if s.Number == a.place.Number && s.Sum != a.place.Sum {
			a.find(s.Ref().Object(), errors.New("it does not match the log's entries"))
		}
	}
}
