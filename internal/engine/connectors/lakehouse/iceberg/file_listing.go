package iceberg

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file lists data files in two ways. A full listing reads all manifests of one snapshot, and attaches the deletes
// to each file. An incremental listing follows the chain of snapshots since an earlier one, and yields the files that
// each has added, except for commits that update or delete rows. Both read in parallel, but yield in a fixed order.

// fileLister lists a table's data files. For some columns, it also gives each file's partition values and bounds.
type fileLister struct {
	manifestReader
	columnsByFieldID map[int32]column // the columns of primitive types, by field ID
}

func newFileLister(r manifestReader, columns []lake.Field) *fileLister {
	l := &fileLister{r, map[int32]column{}}
	for _, c := range columns {
		if t := primitiveFromDuckType(c.Type); t.name != "" {
			l.columnsByFieldID[c.ID] = column{c.Name, t}
		}
	}
	return l
}

// yieldSnapshotFiles yields the files of a snapshot.
func (l *fileLister) yieldSnapshotFiles(ctx context.Context, id int64, yield func(*lake.DataFile, error) bool) error {
	if id == noSnapshotID {
		return nil
	} else if l.snapshotsByID[id] == nil {
		return l.noSuchSnapshotError(id)
	}

	manifests, err := l.readManifestList(ctx, l.snapshotsByID[id])
	if err != nil {
		return err
	}
	deletes, err := l.buildDeleteIndex(ctx, slices.DeleteFunc(slices.Clone(manifests), isDataManifest))
	if err != nil {
		return err
	}

	manifests = slices.DeleteFunc(manifests, func(m *manifest) bool { return !isDataManifest(m) })
	return readParallelInOrder(ctx, manifests, func(ctx context.Context, m *manifest) (files []*lake.DataFile, err error) {
		err = l.forEachEntry(ctx, m, func(e *manifestEntry) error {
			if e.Status == statusDeleted {
				return nil
			}
			f, err := l.toDataFile(&e.File)
			if err != nil {
				return err
			}
			files = append(files, f)
			f.Deletes, err = deletes.deletesForFile(e)
			return err
		})
		return files, err
	}, l.rejectDuplicates(yield))
}

func isDataManifest(m *manifest) bool { return m.ContentKind == contentData }

// rejectDuplicates wraps yield in a function that fails if a file appears twice. The Iceberg specification leaves the
// rows of such a table undefined.
func (l *fileLister) rejectDuplicates(yield func(*lake.DataFile, error) bool) func(*lake.DataFile) error {
	seen := map[string]bool{}
	return func(f *lake.DataFile) error {
		if seen[f.Path] {
			return processor.Fatal("the Iceberg table %s lists the file %s twice: rewrite the table without the duplicate", l.tableName, f.Path)
		}
		seen[f.Path] = true
		if !yield(f, nil) {
			return errIterationStopped
		}
		return nil
	}
}

// yieldAppendedFiles yields the files that were appended after one snapshot, up to another. See
// lake.Table.AppendedFiles.
func (l *fileLister) yieldAppendedFiles(
	ctx context.Context, after, last int64, skip func(lake.RowChangingCommit), yield func(*lake.DataFile, error) bool,
) error {
	// Follow the parents from the last snapshot back to the first.
	var chain []*snapshot
	for id, steps := last, 0; id != after; steps++ {
		s := l.snapshotsByID[id]
		if isCycle := steps == len(l.snapshotsByID); s == nil || s.ParentID == nil || isCycle {
			return processor.Fatal("the Iceberg table %s no longer has all snapshots since %d, because they have expired or it was rolled back", l.tableName, after)
		}
		chain = append(chain, s)
		id = *s.ParentID
	}
	slices.Reverse(chain)

	type listedItem struct {
		file    *lake.DataFile
		changes *snapshot // set in place of file, for a snapshot that changes rows
	}
	read := func(ctx context.Context, commit []*snapshot) (all []listedItem, _ error) {
		for _, s := range commit {
			files, err := l.readFilesAddedBy(ctx, s)
			if errors.Is(err, errChangesRows) {
				return []listedItem{{changes: s}}, nil
			} else if err != nil {
				return nil, err
			}
			for _, f := range files {
				all = append(all, listedItem{file: f})
			}
		}
		return all, nil
	}

	commits := l.groupSnapshotsByCommit(after, chain)
	pairedAppendIDs := l.findPairedAppends(commits)
	yieldFile := l.rejectDuplicates(yield)
	return readParallelInOrder(ctx, commits, read, func(next listedItem) error {
		s := next.changes
		if s == nil {
			return yieldFile(next.file)
		}
		problem := fmt.Sprintf("the snapshot %d of the Iceberg table %s updates or deletes rows", s.ID, l.tableName)
		skip(lake.RowChangingCommit{Version: s.ID, Description: problem, PairedAppendID: pairedAppendIDs[s.ID]})
		return nil
	})
}

// groupSnapshotsByCommit groups the snapshots that follow the given one by the commits that made them current. One
// commit may have several snapshots: pyiceberg overwrites by a delete and an append. The table's history then has only
// the last of them. Where the history says nothing, as on a branch or after it was trimmed, each snapshot counts as a
// commit.
func (m *tableMetadata) groupSnapshotsByCommit(after int64, chain []*snapshot) (commits [][]*snapshot) {
	wasCurrent := map[int64]bool{}
	for _, e := range m.SnapshotLog {
		wasCurrent[e.SnapshotID] = true
	}
	for len(chain) > 0 {
		// The commit extends to the next snapshot that was ever current.
		n := 1
		if wasCurrent[after] {
			n = max(1, 1+slices.IndexFunc(chain, func(s *snapshot) bool { return wasCurrent[s.ID] }))
		}
		commits = append(commits, chain[:n])
		after = chain[n-1].ID
		chain = chain[n:]
	}
	return commits
}

// findPairedAppends maps a snapshot's ID to the ID of the next append, if both may belong to one commit.
// Each commit writes a metadata file, so two snapshots have separate commits if such a file was
// written between them. The times come from several clocks, so they are only good for a warning.
func (m *tableMetadata) findPairedAppends(commits [][]*snapshot) map[int64]int64 {
	pairedAppendIDs := map[int64]int64{}
	for i := 1; i < len(commits); i++ {
		before := commits[i-1][0]
		next := commits[i][0]
		liesBetween := func(file metadataLogEntry) bool {
			return before.TimestampMillis <= file.TimestampMillis && file.TimestampMillis < next.TimestampMillis
		}
		if next.Summary["operation"] == "append" && !slices.ContainsFunc(m.MetadataLog, liesBetween) {
			pairedAppendIDs[before.ID] = next.ID
		}
	}
	return pairedAppendIDs
}

var errChangesRows = errors.New("the snapshot updates or deletes rows")

// readFilesAddedBy returns the files that a snapshot has added, or errChangesRows if the snapshot removes rows. It
// checks the manifests and not the operation's name, because some overwrites and merges remove no rows: for example, an
// overwrite of a new partition.
func (l *fileLister) readFilesAddedBy(ctx context.Context, s *snapshot) (files []*lake.DataFile, err error) {
	if s.Summary["operation"] == "replace" { // a compaction
		return nil, nil
	}
	if slices.ContainsFunc([]string{"deleted-data-files", "deleted-records", "added-delete-files"}, s.hasNonzeroSummary) {
		return nil, errChangesRows
	}

	manifests, err := l.readManifestList(ctx, s)
	if err != nil {
		return nil, err
	}
	for _, m := range manifests {
		if m.AddedSnapshotID != nil && *m.AddedSnapshotID != s.ID { // skip manifests that an older snapshot added
			continue
		}
		err := l.forEachEntry(ctx, m, func(e *manifestEntry) error {
			isData := e.File.ContentKind == contentData
			switch isAdded := e.Status == statusAdded; {
			case *e.SnapshotID != s.ID || e.Status == statusExisting:
				return nil
			case !isData && !isAdded: // ignore the removal of a delete file that no longer applies
				return nil
			case !isData || !isAdded:
				return errChangesRows
			}
			f, err := l.toDataFile(&e.File)
			files = append(files, f)
			return err
		})
		if err != nil {
			return nil, err
		}
	}
	return files, nil
}

// toDataFile converts a manifest's description of a data file to a lake.DataFile. It doesn't fill in the file's
// deletes.
func (l *fileLister) toDataFile(d *dataFile) (*lake.DataFile, error) {
	if err := l.checkFileFormat(d, "data", "PARQUET"); err != nil {
		return nil, err
	}
	path, err := l.resolvePath(d.Path)
	if err != nil {
		return nil, err
	}
	f := &lake.DataFile{Path: path, SizeBytes: d.SizeBytes, RowCount: *d.RowCount, BoundsByColumn: l.columnBounds(d)}

	for i, field := range l.partitionSpecsByID[d.partitionSpecID] {
		switch c, isRead := l.columnsByFieldID[field.SourceFieldID]; {
		case !isRead:
		case field.Transform != identityTransform:
			addTransformBounds(f, c, field.Transform, d.partitionValues[i])
		case !setPartitionValue(f, c, d.partitionValues[i]):
			return nil, corruptFileError(path, fmt.Errorf("its manifest has no valid partition value for the column %q", c.name))
		}
	}
	return f, nil
}

func (r manifestReader) checkFileFormat(d *dataFile, kind string, known ...string) error {
	if len(d.EncryptionKeyMetadata) > 0 {
		return r.encryptedTableError()
	}
	if !slices.Contains(known, d.Format) {
		return r.unsupportedError(fmt.Sprintf("%s files in the format %.20q", kind, d.Format), "set write.format.default to parquet and rewrite them, as with Spark's rewrite_data_files")
	}
	return nil
}

// setPartitionValue records a file's partition value. The value is needed because files that were imported from Hive
// lack their partition columns.
func setPartitionValue(f *lake.DataFile, c column, value any) (ok bool) {
	if f.PartitionValues == nil {
		f.PartitionValues = map[string]*string{}
	}
	f.PartitionValues[c.name] = nil
	if value == nil {
		return true
	}
	text, ok := c.typ.formatValue(value)
	f.PartitionValues[c.name] = &text
	return ok
}

// addTransformBounds derives bounds from a file's partition value, where the file's statistics have none.
func addTransformBounds(f *lake.DataFile, c column, transform string, value any) {
	b := f.BoundsByColumn[c.name]
	if b.Min != nil && b.Max != nil {
		return
	}
	if lower, upper := c.typ.transformBounds(transform, value); lower != nil {
		// The file has no NULLs in this column, because a NULL would be in the NULL partition.
		const nulls = 0
		f.BoundsByColumn[c.name] = lake.ColumnBounds{
			Min:       cmp.Or(b.Min, c.typ.formatBound(lower)),
			Max:       cmp.Or(b.Max, c.typ.formatBound(upper)),
			NullCount: nulls,
		}
	}
}

// columnBounds returns a file's statistics.
func (l *fileLister) columnBounds(d *dataFile) map[string]lake.ColumnBounds {
	bounds := make(map[string]lake.ColumnBounds, min(len(l.columnsByFieldID), len(d.NullCounts)))
	update := func(id int32, change func(primitiveType, lake.ColumnBounds) lake.ColumnBounds) {
		if c, isRead := l.columnsByFieldID[id]; isRead {
			b, has := bounds[c.name]
			if !has {
				b.NullCount = -1
			}
			bounds[c.name] = change(c.typ, b)
		}
	}

	for _, s := range d.NullCounts {
		update(s.FieldID, func(_ primitiveType, b lake.ColumnBounds) lake.ColumnBounds { b.NullCount = max(s.Value, -1); return b })
	}
	for _, s := range d.LowerBounds {
		update(s.FieldID, func(t primitiveType, b lake.ColumnBounds) lake.ColumnBounds {
			b.Min = t.formatBound(t.decodeBound(s.Value))
			return b
		})
	}
	for _, s := range d.UpperBounds {
		update(s.FieldID, func(t primitiveType, b lake.ColumnBounds) lake.ColumnBounds {
			// Use a float's upper bound only if the file is known to have no NaN. Iceberg's bounds leave out NaN,
			// which DuckDB orders above all numbers.
			if !t.isFloat() || slices.Contains(d.NaNCounts, columnStatistic[int64]{s.FieldID, 0}) {
				b.Max = t.formatBound(t.decodeBound(s.Value))
			}
			return b
		})
	}
	return bounds
}
