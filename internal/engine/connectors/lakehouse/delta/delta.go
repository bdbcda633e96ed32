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
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// Table is a Delta table. It remembers the latest version that it has seen, and then reads only newer commits.
// It is safe for concurrent use.
type Table struct {
	storage      lake.Storage
	folder       string
	extraFolders []string // see lake.ResolveConfinedPath

	lock                       sync.Mutex
	latestState                *tableState // nil before the first read
	timeTravelState            *tableState // the last version that was asked for by its number or time
	attemptedCheckpointVersion int64       // the version of the last checkpoint that this Table tried to write
}

var _ lake.WritableTable = (*Table)(nil)

// Open returns the table in a folder, which need not exist. It reads nothing. The table's data files may also
// be in the given extra folders.
func Open(storage lake.Storage, folder string, extraFolders ...string) *Table {
	return &Table{storage: storage, folder: location.Clean(folder), extraFolders: extraFolders}
}

// Snapshot implements lake.Table.
func (t *Table) Snapshot(ctx context.Context, at lake.SnapshotSelector) (*lake.Snapshot, error) {
	var s *tableState
	var err error
	switch {
	case at.Branch != "" || at.Tag != "":
		err = t.fatalErrorf("has no branches or tags, which only Iceberg has: choose a version, as in ?version=3")
	case at.Version != nil:
		s, err = t.loadAtVersion(ctx, *at.Version)
	case !at.Time.IsZero():
		s, err = t.loadAtTime(ctx, at.Time)
	default:
		s, err = t.loadLatest(ctx)
	}
	if err != nil {
		return nil, err
	}
	return t.toSnapshot(s), nil
}

func (t *Table) toSnapshot(s *tableState) *lake.Snapshot {
	return &lake.Snapshot{
		TableID: s.metadata.ID, Folder: t.folder, Version: s.version, CommittedAt: s.committedAt,
		Columns: s.schema.fields, PartitionBy: s.schema.partitionBy,
		CommitChecksum: s.commitChecksum, IsCreatedByMillrace: s.metadata.isPropertyTrue(lake.CreatedByMillraceProperty),
	}
}

// Files implements lake.Table. It yields the files in the order in which they were written.
func (t *Table) Files(ctx context.Context, snapshot *lake.Snapshot) iter.Seq2[*lake.DataFile, error] {
	return t.iterateFiles(ctx, snapshot, func(s *tableState) ([]*addAction, error) {
		live, _, err := t.replayFileActions(ctx, s, "add")
		return live, err
	})
}

// AppendedFiles implements lake.Table.
func (t *Table) AppendedFiles(
	ctx context.Context, after int64, to *lake.Snapshot, skip func(lake.RowChangingCommit),
) iter.Seq2[*lake.DataFile, error] {
	return t.iterateFiles(ctx, to, func(s *tableState) ([]*addAction, error) { return t.listAppendedActions(ctx, after, s, skip) })
}

// iterateFiles yields some files of a snapshot. It calls list with the snapshot's state to choose them.
func (t *Table) iterateFiles(
	ctx context.Context, snapshot *lake.Snapshot, list func(*tableState) ([]*addAction, error),
) iter.Seq2[*lake.DataFile, error] {
	return func(yield func(*lake.DataFile, error) bool) {
		s, err := t.loadSnapshotState(ctx, snapshot)
		if err != nil {
			yield(nil, err)
			return
		}
		adds, err := list(s)
		if err != nil {
			yield(nil, err)
			return
		}

		for _, a := range adds {
			if file, err := t.toDataFile(s.schema, a); !yield(file, err) || err != nil {
				return
			}
		}
	}
}

// toDataFile converts an add action to a lake.DataFile.
func (t *Table) toDataFile(s *schema, a *addAction) (_ *lake.DataFile, err error) {
	file := &lake.DataFile{SizeBytes: a.Size}
	file.Path, err = resolveFileURI(t.folder, a.Path, t.extraFolders...)
	if err != nil {
		return nil, err
	}
	if a.Size <= 0 {
		return nil, t.corruptLogErrorf("the file %.200q has the size %d", a.Path, a.Size)
	}
	file.PartitionValues, err = s.parsePartitionValues(a.PartitionValues)
	if err != nil {
		return nil, t.corruptLogErrorf("the file %.200q %v", a.Path, err)
	}

	file.RowCount, file.BoundsByColumn = s.parseStats(a)
	if a.DeletionVector != nil {
		deletes, err := t.locateDeletionVector(a, file.RowCount)
		if err != nil {
			return nil, err
		}
		file.Deletes = []lake.DeletedRowsRef{deletes}
	}
	return file, nil
}

// listAppendedActions returns the files with the rows that were added after the given version, up to state s. It skips
// the commits that change rows, and calls skip for them.
func (t *Table) listAppendedActions(
	ctx context.Context, after int64, s *tableState, skip func(lake.RowChangingCommit),
) (adds []*addAction, _ error) {
	if after < -1 || after > s.version {
		return nil, t.fatalErrorf("is at version %d, so it has no rows after version %d", s.version, after)
	}
	commits, err := t.readCommitsAfter(ctx, after, s)
	if err != nil {
		return nil, err
	}

	seen := map[string]bool{}
	// Once a skipped commit may have removed some of the files in adds, the table's later columns need not fit
	// those files. From then on, every commit must keep the columns.
	mayBeRemoved := false
	for _, c := range commits {
		if err := t.checkSameTableAndReadable(c, s); err != nil {
			return nil, err
		}
		changesRows := c.updatesOrDeletesRows()
		mayBeRemoved = mayBeRemoved || changesRows && len(adds) > 0
		if mayBeRemoved {
			if err := t.checkKeepsColumns(ctx, c); err != nil {
				return nil, err
			}
		}

		if changesRows {
			failure := t.fatalErrorf("had rows updated or deleted in version %d%s", c.version, c.formatOperationSuffix())
			skip(lake.RowChangingCommit{Version: c.version, Description: failure.Error()})
			continue
		}
		for _, a := range c.actions {
			if a.Add != nil && isDataChange(a.Add.DataChange) && !seen[a.Add.Path] {
				adds = append(adds, a.Add)
				seen[a.Add.Path] = true
			}
		}
	}
	return adds, nil
}

// updatesOrDeletesRows reports whether a commit does more to the rows than to append some. A RESTORE may only add
// files, but their rows are old.
func (c *commit) updatesOrDeletesRows() bool {
	removesRows := func(a action) bool { return a.Remove != nil && isDataChange(a.Remove.DataChange) }
	addsRows := func(a action) bool { return a.Add != nil && isDataChange(a.Add.DataChange) }
	restoresRows := c.info.Operation == "RESTORE" && slices.ContainsFunc(c.actions, addsRows)
	return restoresRows || slices.ContainsFunc(c.actions, removesRows)
}

// checkSameTableAndReadable fails unless a commit belongs to the table of the later state s, and can be read.
func (t *Table) checkSameTableAndReadable(c *commit, s *tableState) error {
	for _, a := range c.actions {
		if a.Metadata != nil && a.Metadata.ID != s.metadata.ID {
			return t.fatalErrorf("was replaced by another table after version %d", c.version)
		} else if a.Protocol == nil {
			continue
		}
		if err := a.Protocol.checkReadable(); err != nil {
			return t.fatalErrorf("in version %d %v", c.version, err)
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

	before, err := t.loadFromCheckpoint(ctx, c.version-1)
	if err != nil {
		return err
	}
	after, err := t.stateAfterCommits(before, c)
	if err != nil {
		return err
	}

	if !lake.CanReadFields(after.schema.fields, before.schema.fields) ||
		!slices.Equal(after.schema.partitionBy, before.schema.partitionBy) {
		return t.fatalErrorf("had its columns or partitioning changed in version %d%s, before the rows of earlier versions were read", c.version, c.formatOperationSuffix())
	}
	return nil
}

// fatalErrorf returns an error that consists of "the Delta table X" and the formatted text.
func (t *Table) fatalErrorf(format string, args ...any) error {
	return processor.Fatal("the Delta table %s %s", t.folder, fmt.Sprintf(format, args...))
}

func (t *Table) corruptLogErrorf(format string, args ...any) error {
	return t.fatalErrorf("has a damaged log: "+format, args...)
}

// fatalIfNotExist replaces a "file not found" error with a fatal one, because callers take fs.ErrNotExist to mean
// that the whole table doesn't exist. It returns other errors unchanged.
func (t *Table) fatalIfNotExist(err error, format string, args ...any) error {
	if errors.Is(err, fs.ErrNotExist) {
		return t.fatalErrorf(format, args...)
	}
	return err
}
