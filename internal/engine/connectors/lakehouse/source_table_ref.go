package lakehouse

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"net/url"
	"slices"
	"strconv"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/delta"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/iceberg"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/source"
)

// This file turns the name of an input, such as orders?version=3 or iceberg://host/sales/orders, into an open table. It
// detects the table's format, and splits off the parameters that select a snapshot or allow extra folders. Its methods
// then load snapshots and list files, and turn the errors into messages about the job's input.

// tableRef is a Delta or Iceberg table that a source names.
type tableRef struct {
	format pb.Format
	// Name is the table as the job spells it, without the parameters that location.CutTableParams removes.
	Name string
	// SnapshotKey identifies the table together with the requested snapshot. It is the same however the path is
	// spelled.
	SnapshotKey string
	// SnapshotSelectors has the version, time, branch or tag that the job asks for, if any.
	SnapshotSelectors []location.TableParam

	userSpecifiedName string   // the table as the job spells it
	extraFolders      []string // the absolute folders that its name lists with files=
	table             lake.Table
	dataRoots         *dataroots.Roots
}

// resolveTableRef returns the Delta or Iceberg table that a source names, or nil if the source names ordinary files. It
// doesn't read the table's log.
func resolveTableRef(ctx context.Context, src *pb.Source, env connector.Env) (*tableRef, error) {
	if len(src.GetFiles()) != 1 {
		return nil, checkNoTableAmongPaths(src)
	}
	ref := &tableRef{dataRoots: env.Roots, userSpecifiedName: src.GetFiles()[0]}
	ref.Name, ref.SnapshotSelectors = location.CutTableParams(ref.userSpecifiedName)
	path, err := connector.AbsoluteSourcePath(src, ref.Name)
	if err != nil {
		return nil, err
	}

	ref.format, err = env.DetectInputFormat(ctx, src.GetFormat(), path)
	switch {
	case err != nil:
		return nil, err
	case !isLakehouseFormat(ref.format) && len(ref.SnapshotSelectors) > 0:
		return nil, source.NotATableError(ref.dataRoots, path, fmt.Errorf("%s: is no Delta or Iceberg table, so it has no %s", ref.Name, ref.SnapshotSelectors[0].Name))
	case !isLakehouseFormat(ref.format):
		return nil, nil
	}

	if err := ref.extractExtraFolders(src); err != nil {
		return nil, err
	}
	if len(ref.SnapshotSelectors) > 1 {
		return nil, source.InputErrorf("%s: choose only one of version, timestamp, branch and tag", ref.Name)
	}
	return ref, ref.openTable(path, env)
}

// isPinnedToSnapshot reports whether the job asks for one snapshot. The table itself and a branch may grow.
func (ref *tableRef) isPinnedToSnapshot() bool {
	return len(ref.SnapshotSelectors) > 0 && ref.SnapshotSelectors[0].Name != location.BranchParam
}

func isLakehouseFormat(f pb.Format) bool { return formats.IsLakehouseTable(formats.Lookup(f)) }

// checkNoTableAmongPaths fails if a source names a table together with other paths. It recognizes tables only by their
// paths. source.CheckNotInLakeTable catches the tables that must be recognized by their folder's content.
func checkNoTableAmongPaths(src *pb.Source) error {
	isTable := func(entry string) bool {
		_, params := location.CutTableParams(entry)
		return location.IsCatalogTable(entry) || len(params) > 0
	}
	if isLakehouseFormat(src.GetFormat()) || slices.ContainsFunc(src.GetFiles(), isTable) {
		return source.InputErrorf("an input can be only one Delta or Iceberg table, by its path: combine several in the query, as in FROM 'a' UNION ALL BY NAME FROM 'b'")
	}
	return nil
}

func (ref *tableRef) openTable(path string, env connector.Env) (err error) {
	storage := lake.NewStorage(env.Roots)
	switch {
	case location.IsCatalogTable(path):
		ref.table, err = iceberg.OpenInCatalog(storage, env.Network, path, ref.extraFolders...)
	case location.Parse(path).IsWeb():
		err = source.InputErrorf("%s: a web server can't be listed, so a table must be in a folder or a bucket", location.Redacted(path))
	case ref.format == pb.Format_FORMAT_DELTA:
		ref.table = delta.Open(storage, path, ref.extraFolders...)
	default:
		ref.table = iceberg.Open(storage, path, ref.extraFolders...)
	}

	// Resolve links, so that all spellings of the table give the same key.
	if real, failed := env.Roots.Real(path); failed == nil {
		path = real
	}
	for _, c := range ref.SnapshotSelectors {
		path = c.AppendTo(path)
	}
	ref.SnapshotKey = path
	return source.WrapTableAccessError(err)
}

// LoadSelectedSnapshot returns the snapshot that the job asks for. A timestamp without an offset is interpreted in the
// given time zone.
func (ref *tableRef) LoadSelectedSnapshot(ctx context.Context, zone string) (*lake.Snapshot, error) {
	var at lake.SnapshotSelector
	for _, c := range ref.SnapshotSelectors {
		text, err := url.PathUnescape(c.Value)
		switch c.Name {
		case location.VersionParam:
			version, notNumber := strconv.ParseInt(text, 10, 64)
			at.Version = &version
			if notNumber != nil || version < 0 {
				return nil, source.InputErrorf("%s: the version is %q: write Delta's version or Iceberg's snapshot ID, as in ?version=3; or for Iceberg, ?branch=NAME or ?tag=NAME", ref.Name, c.Value)
			}
		case location.BranchParam:
			at.Branch = text
		case location.TagParam:
			at.Tag = text
		case location.TimestampParam:
			at.Time = parseTimeInZone(text, zone)
			if err != nil || at.Time.IsZero() {
				return nil, source.InputErrorf("%s: the timestamp is %q: write it as in 2026-12-01, 2026-12-01T07:00:00 or 2026-12-01T07:00:00+01:00", ref.Name, c.Value)
			}
		}
		if text == "" {
			return nil, source.InputErrorf("%s: the %s is %q: write its name, with %%25 for %% and %%26 for &", ref.Name, c.Name, c.Value)
		}
	}

	return ref.LoadSnapshot(ctx, at)
}

// parseTimeInZone parses a timestamp. It returns the zero time if the text is not one.
func parseTimeInZone(text, zone string) time.Time {
	timeZone, err := time.LoadLocation(zone)
	if err != nil {
		return time.Time{}
	}
	t, _ := lake.ParseTime(text, timeZone)
	return t
}

// LoadSnapshot calls lake.Table.Snapshot.
func (ref *tableRef) LoadSnapshot(ctx context.Context, at lake.SnapshotSelector) (*lake.Snapshot, error) {
	s, err := ref.table.Snapshot(ctx, at)
	isDataFile := ref.format == pb.Format_FORMAT_DELTA && source.FormatByExtension(ref.Name) != pb.Format_FORMAT_UNSPECIFIED
	if isDataFile && errors.Is(err, fs.ErrNotExist) {
		return nil, source.InputErrorf("%s: is no Delta table; to write one, set the job's sink.format, not the job's source.format", ref.Name)
	}
	return s, source.WrapTableAccessError(err)
}

// LoadEarlierSnapshot returns the snapshot that LoadSelectedSnapshot would have returned when the table was at the
// given version. An Iceberg table's columns can change without a new snapshot, so the columns stored with that version
// may be out of date. They are therefore taken from the snapshot chosen, unless the job is pinned to one snapshot.
func (ref *tableRef) LoadEarlierSnapshot(ctx context.Context, chosen *lake.Snapshot, version int64) (*lake.Snapshot, error) {
	s, err := ref.LoadSnapshot(ctx, lake.SnapshotSelector{Version: &version})
	if err == nil && ref.format == pb.Format_FORMAT_ICEBERG && !ref.isPinnedToSnapshot() {
		s.Columns = chosen.Columns
		s.PartitionBy = chosen.PartitionBy
	}
	return s, err
}

// ListDataFiles returns a snapshot's data files. If after is not nil, it returns only the files whose rows were
// appended after that version, and the commits that it has skipped because they change rows.
func (ref *tableRef) ListDataFiles(
	ctx context.Context, s *lake.Snapshot, after *int64,
) (files []*lake.DataFile, changes []lake.RowChangingCommit, _ error) {
	var all iter.Seq2[*lake.DataFile, error]
	if after == nil {
		all = ref.table.Files(ctx, s)
	} else {
		all = ref.table.AppendedFiles(ctx, *after, s, func(c lake.RowChangingCommit) { changes = append(changes, c) })
	}

	for f, err := range all {
		if err == nil && len(files) == jobspec.MaxFragments {
			err = source.InputErrorf("%s: has more than %d files: compact it", ref.Name, jobspec.MaxFragments)
		}
		// Check the first file against the data roots, because a catalog may point to any folder.
		if err == nil && len(files) == 0 {
			err = ref.dataRoots.CheckPath(f.Path)
		}
		if err != nil {
			return nil, nil, source.WrapTableAccessError(ref.withExtraFolderAdvice(err))
		}
		files = append(files, f)
	}
	return files, changes, nil
}

// userSpecifiedFolder returns the table's folder as the job spells it. For a table in a catalog, it returns the
// snapshot's folder.
func (ref *tableRef) userSpecifiedFolder(s *lake.Snapshot) string {
	switch {
	case location.IsCatalogTable(ref.Name):
		return s.Folder
	case connector.IcebergMetadataPattern.MatchString(ref.Name):
		return location.Dir(location.Dir(ref.Name))
	}
	return location.Clean(ref.Name)
}
