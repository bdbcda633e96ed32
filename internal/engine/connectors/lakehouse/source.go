package lakehouse

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/iceberg"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file lists a table's data files for the planner. The first listing fixes the snapshot, and a job that is planned
// again passes that snapshot back as a pin, so all its listings agree. Filter then drops the files that the query can't
// need, using only the table's log. Incremental listings are in source_appended.go.

// tableSource is a table that a job reads. It is read at one snapshot, however often the job lists it.
type tableSource struct {
	*tableRef
	snapshot      *lake.Snapshot            // nil until the table is listed
	snapshotFiles []*lake.DataFile          // the snapshot's files; nil until all of them are listed
	filesByPath   map[string]*lake.DataFile // the listed files, by their paths
}

// openSource implements connector.Connector.OpenSource. It returns nil if the source is not a table.
func openSource(ctx context.Context, env connector.Env, src *pb.Source) (connector.Source, error) {
	table, err := resolveTableRef(ctx, src, env)
	if table == nil || err != nil {
		return nil, err
	}
	return &tableSource{tableRef: table, filesByPath: map[string]*lake.DataFile{}}, nil
}

// Traits implements connector.Source. A table that is pinned to a version doesn't grow.
func (src *tableSource) Traits() connector.Traits {
	return connector.Traits{DisplayName: src.Name, Layout: connector.LayoutTableFiles, IsStatic: src.isPinnedToSnapshot()}
}

// Format implements connector.LakehouseSource.
func (src *tableSource) Format() pb.Format { return src.format }

// Version implements connector.LakehouseSource.
func (src *tableSource) Version(ctx context.Context, zone string) (*workpb.LakeSnapshot, error) {
	s, err := src.LoadSelectedSnapshot(ctx, zone)
	if err != nil {
		return nil, err
	}
	return src.snapshotToProto(s), nil
}

func (src *tableSource) snapshotToProto(s *lake.Snapshot) *workpb.LakeSnapshot {
	return &workpb.LakeSnapshot{Table: src.SnapshotKey, Format: src.format, Id: s.TableID, Version: s.Version}
}

// Folders implements connector.LakehouseSource. It reads the table or its catalog.
func (src *tableSource) Folders(ctx context.Context) ([]string, error) {
	s, err := src.LoadSnapshot(ctx, lake.SnapshotSelector{})
	if err != nil {
		return nil, err
	}
	return append([]string{lake.CanonicalPath(s.Folder)}, src.extraFolders...), nil
}

// List implements connector.Source. It opens no data file.
func (src *tableSource) List(ctx context.Context, r connector.ListRequest) (*connector.Listing, error) {
	switch {
	case r.Increment == nil:
		return src.listAllFiles(ctx, r)
	case r.Increment.ReadPlannedSelection != nil:
		return src.relistPlannedAppends(ctx, r)
	}
	return src.listAppendedFiles(ctx, r)
}

// checkVersionHintCurrent fails if a version hint has chosen the snapshot, and the table has newer metadata. A snapshot
// that the job selects by its ID is the same in all metadata files.
func (src *tableSource) checkVersionHintCurrent(ctx context.Context, s *lake.Snapshot) error {
	isID := func(p location.TableParam) bool { return p.Name == location.VersionParam }
	if s.HintedMetadataPath == "" || slices.ContainsFunc(src.SnapshotSelectors, isID) {
		return nil
	}

	newer, err := iceberg.FindUnhintedMetadataFile(ctx, lake.NewStorage(src.dataRoots), s.HintedMetadataPath)
	if newer == "" {
		return source.WrapTableAccessError(err)
	}
	return processor.Fatal("the version hint of %s points to %s, so rows of the newer %s may be missing: read the table through its "+
		"catalog, or specify the newer file instead of the folder; if that file is from a failed commit, specify %s",
		src.Name, location.Base(s.HintedMetadataPath), newer, s.HintedMetadataPath)
}

// loadSnapshotOnce sets src.snapshot to the pinned version, or else to the version that the source selects.
func (src *tableSource) loadSnapshotOnce(ctx context.Context, zone string, pinned []*workpb.LakeSnapshot) error {
	if src.snapshot != nil {
		return nil
	}
	s, err := src.LoadSelectedSnapshot(ctx, zone)
	if err != nil {
		return err
	}

	if i := slices.IndexFunc(pinned, func(pin *workpb.LakeSnapshot) bool { return pin.GetTable() == src.SnapshotKey }); i >= 0 {
		switch pin := pinned[i]; {
		case pin.GetId() != s.TableID:
			return processor.Fatal("%s was replaced by another table since the job began: start a new job", src.Name)
		case pin.GetVersion() != s.Version:
			if s, err = src.LoadEarlierSnapshot(ctx, s, pin.GetVersion()); err != nil {
				return err
			}
		}
	} else if err := src.checkVersionHintCurrent(ctx, s); err != nil {
		return err
	}
	src.snapshot = s
	return nil
}

func (src *tableSource) listAllFiles(ctx context.Context, r connector.ListRequest) (_ *connector.Listing, err error) {
	if err := src.loadSnapshotOnce(ctx, r.TimeZone, r.PinnedSnapshots); err != nil {
		return nil, err
	}

	// A stream would never see later versions, so make the user choose one explicitly.
	if r.IsStream && !src.isPinnedToSnapshot() {
		pinnedName := location.TableParam{Name: location.VersionParam, Value: fmt.Sprint(src.snapshot.Version)}.AppendTo(src.Name)
		_, params := location.CutTableParams(src.userSpecifiedName)
		for _, c := range params {
			if isExtraFolderParameter(c) {
				pinnedName = c.AppendTo(pinnedName)
			}
		}
		return nil, processor.Fatal("a stream doesn't reload a Delta or Iceberg table: join one version, as in '%s', or use --incremental in place of --follow", pinnedName)
	}

	if src.snapshotFiles == nil {
		src.snapshotFiles, _, err = src.ListDataFiles(ctx, src.snapshot, nil)
		if err != nil {
			return nil, err
		}
	}
	return src.buildListing(src.snapshotFiles, nil)
}

// buildListing returns the listing of some of the snapshot's files, and remembers them for Filter. If they are the
// files that were appended after a version, after is that version.
func (src *tableSource) buildListing(files []*lake.DataFile, after *int64) (*connector.Listing, error) {
	read, err := newSnapshotReadPlan(src.snapshot, files, src.userSpecifiedFolder(src.snapshot))
	if err != nil {
		return nil, err
	}
	for _, f := range files {
		src.filesByPath[f.Path] = f
	}

	pin := src.snapshotToProto(src.snapshot)
	pin.After = after
	return &connector.Listing{
		Fragments: read.Fragments, Format: read.Format, Columns: read.Columns, LakeSchema: read.LakeSchema, Snapshot: pin,
	}, nil
}

// RefineListing implements connector.ListingRefiner. It only checks the listing.
func (src *tableSource) RefineListing(_ context.Context, r connector.ListRequest, l *connector.Listing) (*connector.Listing, error) {
	if f := r.Source.GetFormat(); f != src.format && f != pb.Format_FORMAT_UNSPECIFIED && f != pb.Format_FORMAT_PARQUET {
		return nil, processor.Fatal("%s is an Iceberg table, and not %s: leave out the format", src.Name, formats.Lookup(f).DisplayName)
	}
	if previous := r.PreviousPlan.GetLakeSchema(); previous.GetTableId() == src.snapshot.TableID && !proto.Equal(previous, l.LakeSchema) {
		return nil, processor.Fatal("the columns of %s have changed since the job began: start a new job", src.Name)
	}
	r.AddNote(note.NewPlanDetail(formatSnapshotSummary(src.Name, src.snapshot)))
	return l, nil
}

// formatSnapshotSummary describes a snapshot, with the details that a user needs to choose an older version or to write
// a filter that skips files.
func formatSnapshotSummary(name string, s *lake.Snapshot) string {
	text := fmt.Sprintf("%s is read at version %d", name, s.Version)
	if !s.CommittedAt.IsZero() {
		text += ", of " + s.CommittedAt.UTC().Format(time.RFC3339)
	}
	if len(s.PartitionBy)+len(s.ComputedPartitions) > 0 {
		text += "; it is " + sink.FormatPartitioning(s.PartitionBy, computedPartitionsToProto(s))
	}
	return text
}

// Filter implements connector.PushdownSource. The table's log has the partition values and the statistics of its files,
// so they can be left out unopened. First the comparisons with constants are tested against the log. Then the query's
// other conditions on partition columns are evaluated, such as year(day) = 2026.
func (src *tableSource) Filter(fragments []*workpb.Fragment, wanted connector.Pushdown) []*workpb.Fragment {
	kept := slices.DeleteFunc(slices.Clone(fragments), func(f *workpb.Fragment) bool {
		file := src.filesByPath[f.GetPath()]
		return file != nil && !file.MayMatch(wanted.Selection.GetRows())
	})

	var tested []int // the index in kept of each row
	var rows [][]*string
	for i, f := range kept {
		if values := src.partitionValues(f); values != nil {
			tested = append(tested, i)
			rows = append(rows, values)
		}
	}
	if len(rows) == 0 {
		return kept
	}

	for _, row := range wanted.NonMatchingRows(src.snapshot.PartitionBy, rows) {
		kept[tested[row]] = nil
	}
	return slices.DeleteFunc(kept, func(f *workpb.Fragment) bool { return f == nil })
}

// partitionValues returns a file's values of the partition columns. It returns nil if the log lacks any of these
// values.
func (src *tableSource) partitionValues(f *workpb.Fragment) (values []*string) {
	file := cmp.Or(src.filesByPath[f.GetPath()], &lake.DataFile{})
	for _, name := range src.snapshot.PartitionBy {
		text, known := file.PartitionValues[name]
		if !known || text != nil && !utf8.ValidString(*text) {
			return nil
		}
		values = append(values, text)
	}
	return values
}
