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

// tableSource is a table that a job reads. It is read at one snapshot, however often the job lists it.
type tableSource struct {
	*tableRef
	snapshot      *lake.Snapshot            // nil until the table is listed
	snapshotFiles []*lake.DataFile          // the snapshot's files; nil until all of them are listed
	filesByPath   map[string]*lake.DataFile // the listed files, by their paths
}

// openSource implements connector.Connector.Open.
func openSource(ctx context.Context, env connector.Env, src *pb.Source) (connector.Source, error) {
	table, err := resolveTableRef(ctx, src, env)
	if table == nil || err != nil {
		return nil, err
	}
	return &tableSource{tableRef: table, filesByPath: map[string]*lake.DataFile{}}, nil
}

// Traits implements connector.Source. A table that is pinned to a version doesn't grow.
func (in *tableSource) Traits() connector.Traits {
	return connector.Traits{DisplayName: in.Name, Layout: connector.LayoutTableFiles, IsStatic: in.isPinnedToSnapshot()}
}

// Format implements connector.LakehouseSource.
func (in *tableSource) Format() pb.Format { return in.format }

// Version implements connector.LakehouseSource.
func (in *tableSource) Version(ctx context.Context, zone string) (*workpb.LakeSnapshot, error) {
	s, err := in.LoadSelectedSnapshot(ctx, zone)
	if err != nil {
		return nil, err
	}
	return in.snapshotToProto(s), nil
}

func (in *tableSource) snapshotToProto(s *lake.Snapshot) *workpb.LakeSnapshot {
	return &workpb.LakeSnapshot{Table: in.SnapshotKey, Format: in.format, Id: s.TableID, Version: s.Version}
}

// Folders implements connector.LakehouseSource. It reads the table or its catalog.
func (in *tableSource) Folders(ctx context.Context) ([]string, error) {
	s, err := in.LoadSnapshot(ctx, lake.SnapshotSelector{})
	if err != nil {
		return nil, err
	}
	return append([]string{lake.CanonicalPath(s.Folder)}, in.extraFolders...), nil
}

// List implements connector.Source. It opens no data file.
func (in *tableSource) List(ctx context.Context, r connector.ListRequest) (*connector.Listing, error) {
	l, err := in.listForRequest(ctx, r)
	if err != nil {
		return nil, err
	}
	return l, in.warnIfVersionHintStale(ctx, r)
}

// warnIfVersionHintStale warns if a version hint has chosen the snapshot, and the table has newer versions.
func (in *tableSource) warnIfVersionHintStale(ctx context.Context, r connector.ListRequest) error {
	if in.snapshot.HintedMetadataPath == "" {
		return nil
	}
	newer, err := iceberg.FindNewerMetadataFile(ctx, lake.NewStorage(in.dataRoots), in.snapshot.HintedMetadataPath)
	if newer != "" {
		r.AddNote(note.StaleHint.New("name", in.Name, "hinted", location.Base(in.snapshot.HintedMetadataPath), "newer", newer))
	}
	return source.WrapTableAccessError(err)
}

func (in *tableSource) listForRequest(ctx context.Context, r connector.ListRequest) (*connector.Listing, error) {
	switch {
	case r.Increment == nil:
		return in.listAllFiles(ctx, r)
	case r.Increment.ReadPlannedSelection != nil:
		return in.relistPlannedAppends(ctx, r)
	}
	return in.listAppendedFiles(ctx, r)
}

// loadSnapshotOnce sets in.snapshot to the pinned version, or else to the version that the source selects.
func (in *tableSource) loadSnapshotOnce(ctx context.Context, zone string, pinned []*workpb.LakeSnapshot) error {
	if in.snapshot != nil {
		return nil
	}
	s, err := in.LoadSelectedSnapshot(ctx, zone)
	if i := slices.IndexFunc(pinned, func(pin *workpb.LakeSnapshot) bool { return pin.GetTable() == in.SnapshotKey }); i >= 0 && err == nil {
		switch pin := pinned[i]; {
		case pin.GetId() != s.TableID:
			return processor.Fatal("%s was replaced by another table since the job began: start a new job", in.Name)
		case pin.GetVersion() != s.Version:
			s, err = in.LoadEarlierSnapshot(ctx, s, pin.GetVersion())
		}
	}
	if err == nil {
		in.snapshot = s
	}
	return err
}

func (in *tableSource) listAllFiles(ctx context.Context, r connector.ListRequest) (_ *connector.Listing, err error) {
	if err := in.loadSnapshotOnce(ctx, r.TimeZone, r.PinnedSnapshots); err != nil {
		return nil, err
	}
	if r.IsStream && !in.isPinnedToSnapshot() {
		fixed := location.TableParam{Name: location.VersionParam, Value: fmt.Sprint(in.snapshot.Version)}.AppendTo(in.Name)
		_, choices := location.CutTableParams(in.userSpecifiedName)
		for _, c := range choices {
			if isExtraFolderParameter(c) {
				fixed = c.AppendTo(fixed)
			}
		}
		return nil, processor.Fatal("a stream doesn't reload a Delta or Iceberg table: join one version, as in '%s', or use --incremental in place of --follow", fixed)
	}
	if in.snapshotFiles == nil {
		in.snapshotFiles, _, err = in.ListDataFiles(ctx, in.snapshot, nil)
		if err != nil {
			return nil, err
		}
	}
	return in.buildListing(in.snapshotFiles, nil)
}

// buildListing returns the listing of some of the snapshot's files. If they are those that were appended after a version,
// after is that version.
func (in *tableSource) buildListing(files []*lake.DataFile, after *int64) (*connector.Listing, error) {
	read, err := newSnapshotReadPlan(in.snapshot, files, in.userSpecifiedFolder(in.snapshot))
	if err != nil {
		return nil, err
	}
	for _, f := range files {
		in.filesByPath[f.Path] = f
	}
	pin := in.snapshotToProto(in.snapshot)
	pin.After = after
	return &connector.Listing{
		Fragments: read.Fragments, Format: read.Format, Columns: read.Columns, LakeSchema: read.LakeSchema, Snapshot: pin,
	}, nil
}

// RefineListing implements connector.ListingRefiner. It only checks the listing.
func (in *tableSource) RefineListing(_ context.Context, r connector.ListRequest, l *connector.Listing) (*connector.Listing, error) {
	if f := r.Source.GetFormat(); f != in.format && f != pb.Format_FORMAT_UNSPECIFIED && f != pb.Format_FORMAT_PARQUET {
		return nil, processor.Fatal("%s is an Iceberg table, and not %s: leave out the format", in.Name, formats.Lookup(f).DisplayName)
	}
	if had := r.PreviousPlan.GetLakeSchema(); had.GetTableId() == in.snapshot.TableID && !proto.Equal(had, l.LakeSchema) {
		return nil, processor.Fatal("the columns of %s have changed since the job began: start a new job", in.Name)
	}
	r.AddNote(note.NewPlanDetail(formatSnapshotSummary(in.Name, in.snapshot)))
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

// Filter implements connector.PushdownSource. The table's log has the partition values and the statistics of its files, so
// they can be left out unopened. First the comparisons with constants are tested against the log. Then the query's
// other conditions on partition columns are evaluated, such as year(day) = 2026.
func (in *tableSource) Filter(fragments []*workpb.Fragment, wanted connector.Pushdown) []*workpb.Fragment {
	kept := slices.DeleteFunc(slices.Clone(fragments), func(f *workpb.Fragment) bool {
		file := in.filesByPath[f.GetPath()]
		return file != nil && !file.MayMatch(wanted.Selection.GetRows())
	})
	var tested []int // the index in kept of each row
	var rows [][]*string
	for i, f := range kept {
		if values := in.partitionValues(f); values != nil {
			tested = append(tested, i)
			rows = append(rows, values)
		}
	}
	if len(rows) == 0 {
		return kept
	}
	for _, row := range wanted.NonMatchingRows(in.snapshot.PartitionBy, rows) {
		kept[tested[row]] = nil
	}
	return slices.DeleteFunc(kept, func(f *workpb.Fragment) bool { return f == nil })
}

// partitionValues returns a file's values of the partition columns. It returns nil if the log lacks any of these
// values.
func (in *tableSource) partitionValues(f *workpb.Fragment) (values []*string) {
	file := cmp.Or(in.filesByPath[f.GetPath()], &lake.DataFile{})
	for _, name := range in.snapshot.PartitionBy {
		text, known := file.PartitionValues[name]
		if !known || text != nil && !utf8.ValidString(*text) {
			return nil
		}
		values = append(values, text)
	}
	return values
}
