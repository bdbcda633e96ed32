// Package delta reads and writes the log of a Delta Lake table, as Delta's PROTOCOL.md describes it. It decides
// which files a version has, and whether a commit conflicts with the commits of other writers. It reads no data
// file, and deletes nothing. Errors that would recur on a retry are returned as fatal failures of package
// processor.
package delta

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"slices"
	"sync"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// Table is a Delta table. It remembers the latest version that it has seen, and then reads only newer commits.
// It is safe for concurrent use.
type Table struct {
	storage lake.Storage
	folder  string
	places  []string // see lake.Within

	lock   sync.Mutex
	latest *state // nil before the first read
	older  *state // the last version that was asked for by its number or time
	tried  int64  // the version of the last checkpoint that this Table tried to write
}

var _ lake.Committer = (*Table)(nil)

// Open returns the table in a folder, which need not exist. It reads nothing. The table's data files may also
// be in the given places.
func Open(storage lake.Storage, folder string, places ...string) *Table {
	return &Table{storage: storage, folder: location.Clean(folder), places: places}
}

// Snapshot implements lake.Table.
func (t *Table) Snapshot(ctx context.Context, at lake.At) (*lake.Snapshot, error) {
	var s *state
	var err error
	switch {
	case at.Branch != "" || at.Tag != "":
		err = t.refuse("has no branches or tags, which only Iceberg has: choose a version, as in ?version=3")
	case at.Version != nil:
		s, err = t.atVersion(ctx, *at.Version)
	case !at.Time.IsZero():
		s, err = t.atTime(ctx, at.Time)
	default:
		s, err = t.current(ctx)
	}
	if err != nil {
		return nil, err
	}
	return t.snapshotOf(s), nil
}

func (t *Table) snapshotOf(s *state) *lake.Snapshot {
	return &lake.Snapshot{
		ID: s.metadata.ID, Folder: t.folder, Version: s.version, Time: s.time, Columns: s.schema.fields, PartitionBy: s.schema.partitionBy,
		Checksum: s.checksum, IsOwn: s.metadata.isOn(lake.OwnProperty),
	}
}

// Files implements lake.Table. It yields the files in the order in which they were written.
func (t *Table) Files(ctx context.Context, snapshot *lake.Snapshot) iter.Seq2[*lake.File, error] {
	return t.files(ctx, snapshot, func(s *state) ([]*add, error) {
		live, _, err := t.replay(ctx, s, "add")
		return live, err
	})
}

// Appended implements lake.Table.
func (t *Table) Appended(ctx context.Context, after int64, to *lake.Snapshot, skip func(lake.ChangedRows)) iter.Seq2[*lake.File, error] {
	return t.files(ctx, to, func(s *state) ([]*add, error) { return t.appended(ctx, after, s, skip) })
}

// files yields some files of a snapshot. It calls list with the snapshot's state to choose them.
func (t *Table) files(ctx context.Context, snapshot *lake.Snapshot, list func(*state) ([]*add, error)) iter.Seq2[*lake.File, error] {
	return func(yield func(*lake.File, error) bool) {
		var adds []*add
		s, err := t.stateOf(ctx, snapshot)
		if err == nil {
			adds, err = list(s)
		}
		if err != nil {
			yield(nil, err)
			return
		}
		for _, a := range adds {
			if file, err := t.file(s.schema, a); !yield(file, err) || err != nil {
				return
			}
		}
	}
}

// file converts an add action to a lake.File.
func (t *Table) file(s *schema, a *add) (_ *lake.File, err error) {
	file := &lake.File{Size: a.Size}
	file.Path, err = resolve(t.folder, a.Path, t.places...)
	if err != nil {
		return nil, err
	}
	if a.Size <= 0 {
		return nil, t.damaged("the file %.200q has the size %d", a.Path, a.Size)
	}
	file.Values, err = s.values(a.PartitionValues)
	if err != nil {
		return nil, t.damaged("the file %.200q %v", a.Path, err)
	}
	file.Rows, file.Bounds = s.readStats(a)
	if a.Vector != nil {
		deletes, err := t.deletes(a, file.Rows)
		if err != nil {
			return nil, err
		}
		file.Deletes = []lake.Deletes{deletes}
	}
	return file, nil
}

// appended returns the files with the rows that were added after the given version, up to state s. It passes over the
// commits that change rows, and calls skip for them.
func (t *Table) appended(ctx context.Context, after int64, s *state, skip func(lake.ChangedRows)) (adds []*add, _ error) {
	if after < -1 || after > s.version {
		return nil, t.refuse("is at version %d, so it has no rows after version %d", s.version, after)
	}
	commits, err := t.commitsAfter(ctx, after, s)
	if err != nil {
		return nil, err
	}
	seen := map[string]bool{}
	mayBeRemoved := false // the table may have lost some files of adds, so its later columns need not fit them
	for _, c := range commits {
		if err := t.checkFollowable(c, s); err != nil {
			return nil, err
		}
		changesRows := c.changesRows()
		mayBeRemoved = mayBeRemoved || changesRows && len(adds) > 0
		if mayBeRemoved {
			if err := t.checkKeepsColumns(ctx, c); err != nil {
				return nil, err
			}
		}
		if changesRows {
			failure := t.refuse("had rows updated or deleted in version %d%s", c.version, c.operation())
			skip(lake.ChangedRows{Version: c.version, Problem: failure.Error()})
			continue
		}
		for _, a := range c.actions {
			if a.Add != nil && changesData(a.Add.DataChange) && !seen[a.Add.Path] {
				adds = append(adds, a.Add)
				seen[a.Add.Path] = true
			}
		}
	}
	return adds, nil
}

// changesRows reports whether a commit does more to the rows than to append some. A RESTORE may only add files, but
// their rows are old.
func (c *commit) changesRows() bool {
	removesRows := func(a action) bool { return a.Remove != nil && changesData(a.Remove.DataChange) }
	addsRows := func(a action) bool { return a.Add != nil && changesData(a.Add.DataChange) }
	restoresRows := c.info.Operation == "RESTORE" && slices.ContainsFunc(c.actions, addsRows)
	return restoresRows || slices.ContainsFunc(c.actions, removesRows)
}

// checkFollowable fails unless a commit belongs to the table of the later state s, and can be read.
func (t *Table) checkFollowable(c *commit, s *state) error {
	for _, a := range c.actions {
		if a.Metadata != nil && a.Metadata.ID != s.metadata.ID {
			return t.refuse("was replaced by another table after version %d", c.version)
		} else if a.Protocol == nil {
			continue
		}
		if err := a.Protocol.checkReadable(); err != nil {
			return t.refuse("in version %d %v", c.version, err)
		}
	}
	return nil
}

// checkKeepsColumns fails if a commit replaces the table's columns or partitions, as an overwrite may. The files of
// earlier commits would then be read with columns that they weren't written for.
func (t *Table) checkKeepsColumns(ctx context.Context, c *commit) error {
	if !slices.ContainsFunc(c.actions, func(a action) bool { return a.Metadata != nil }) {
		return nil
	}
	before, err := t.load(ctx, c.version-1)
	if err != nil {
		return err
	}
	after, err := t.advance(before, c)
	if err != nil {
		return err
	}
	if !lake.Holds(after.schema.fields, before.schema.fields) || !slices.Equal(after.schema.partitionBy, before.schema.partitionBy) {
		return t.refuse("got other columns in version %d%s, before the rows of earlier versions were read", c.version, c.operation())
	}
	return nil
}

// refuse returns an error that consists of "the Delta table X" and the formatted text.
func (t *Table) refuse(format string, args ...any) error {
	return processor.Fatal("the Delta table %s %s", t.folder, fmt.Sprintf(format, args...))
}

func (t *Table) damaged(format string, args ...any) error {
	return t.refuse("has a damaged log: "+format, args...)
}

// missing replaces a "file not found" error with an error from refuse, because callers take fs.ErrNotExist to mean
// that the whole table doesn't exist. It returns other errors unchanged.
func (t *Table) missing(err error, format string, args ...any) error {
	if errors.Is(err, fs.ErrNotExist) {
		return t.refuse(format, args...)
	}
	return err
}
