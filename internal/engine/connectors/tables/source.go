package tables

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
	"github.com/millrace/millrace/internal/engine/connectors/tables/iceberg"
	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// input is a table that a job reads. It is read at one snapshot, however often the job lists it.
type input struct {
	*named
	snapshot *lake.Snapshot        // nil until the table is listed
	all      []*lake.File          // the snapshot's files; nil until all of them are listed
	files    map[string]*lake.File // the listed files, by their paths
}

// openInput implements connector.Connector.Open.
func openInput(ctx context.Context, env connector.Env, src *pb.Source) (connector.Source, error) {
	table, err := find(ctx, src, env)
	if table == nil || err != nil {
		return nil, err
	}
	return &input{named: table, files: map[string]*lake.File{}}, nil
}

// Traits implements connector.Source. A table that is pinned to a version doesn't grow.
func (in *input) Traits() connector.Traits {
	return connector.Traits{Name: in.Name, Layout: connector.TableFiles, Fixed: in.isFixed()}
}

// Format implements connector.Table.
func (in *input) Format() pb.Format { return in.format }

// Version implements connector.Table.
func (in *input) Version(ctx context.Context, zone string) (*workpb.LakeSnapshot, error) {
	s, err := in.Chosen(ctx, zone)
	if err != nil {
		return nil, err
	}
	return in.pinOf(s), nil
}

func (in *input) pinOf(s *lake.Snapshot) *workpb.LakeSnapshot {
	return &workpb.LakeSnapshot{Table: in.Key, Format: in.format, Id: s.ID, Version: s.Version}
}

// Folders implements connector.Table. It reads the table or its catalog.
func (in *input) Folders(ctx context.Context) ([]string, error) {
	s, err := in.Snapshot(ctx, lake.At{})
	if err != nil {
		return nil, err
	}
	return append([]string{lake.Canonical(s.Folder)}, in.places...), nil
}

// List implements connector.Source. It opens no data file.
func (in *input) List(ctx context.Context, r connector.Request) (*connector.Listing, error) {
	l, err := in.list(ctx, r)
	if err != nil {
		return nil, err
	}
	return l, in.checkHint(ctx, r)
}

// checkHint warns if a version hint has chosen the snapshot, and the table has newer versions.
func (in *input) checkHint(ctx context.Context, r connector.Request) error {
	if in.snapshot.Hinted == "" {
		return nil
	}
	newer, err := iceberg.NewerThan(ctx, lake.In(in.roots), in.snapshot.Hinted)
	if newer != "" {
		r.Note(note.StaleHint.New("name", in.Name, "hinted", location.Base(in.snapshot.Hinted), "newer", newer))
	}
	return source.TableProblem(err)
}

func (in *input) list(ctx context.Context, r connector.Request) (*connector.Listing, error) {
	switch {
	case r.Increment == nil:
		return in.listAll(ctx, r)
	case r.Increment.Chosen != nil:
		return in.listAppendedAgain(ctx, r)
	}
	return in.listAppended(ctx, r)
}

// openSnapshot sets in.snapshot to the pinned version, or else to the version that the source selects.
func (in *input) openSnapshot(ctx context.Context, zone string, pinned []*workpb.LakeSnapshot) error {
	if in.snapshot != nil {
		return nil
	}
	s, err := in.Chosen(ctx, zone)
	if i := slices.IndexFunc(pinned, func(pin *workpb.LakeSnapshot) bool { return pin.GetTable() == in.Key }); i >= 0 && err == nil {
		switch pin := pinned[i]; {
		case pin.GetId() != s.ID:
			return processor.Fatal("%s was replaced by another table since the job began: start a new job", in.Name)
		case pin.GetVersion() != s.Version:
			s, err = in.Earlier(ctx, s, pin.GetVersion())
		}
	}
	if err == nil {
		in.snapshot = s
	}
	return err
}

func (in *input) listAll(ctx context.Context, r connector.Request) (_ *connector.Listing, err error) {
	if err := in.openSnapshot(ctx, r.TimeZone, r.Pinned); err != nil {
		return nil, err
	}
	if r.Stream && !in.isFixed() {
		fixed := location.Choice{Name: location.Version, Value: fmt.Sprint(in.snapshot.Version)}.In(in.Name)
		_, choices := location.CutChoices(in.given)
		for _, c := range choices {
			if isPlace(c) {
				fixed = c.In(fixed)
			}
		}
		return nil, processor.Fatal("a stream doesn't reload a Delta or Iceberg table: join one version, as in '%s', or use --incremental in place of --follow", fixed)
	}
	if in.all == nil {
		in.all, _, err = in.Files(ctx, in.snapshot, nil)
		if err != nil {
			return nil, err
		}
	}
	return in.listingOf(in.all, nil)
}

// listingOf returns the listing of some of the snapshot's files. If they are those that were appended after a version,
// after is that version.
func (in *input) listingOf(files []*lake.File, after *int64) (*connector.Listing, error) {
	read, err := ofSnapshot(in.snapshot, files, in.spelledFolder(in.snapshot))
	if err != nil {
		return nil, err
	}
	for _, f := range files {
		in.files[f.Path] = f
	}
	pin := in.pinOf(in.snapshot)
	pin.After = after
	return &connector.Listing{
		Fragments: read.Fragments, Format: read.Format, Columns: read.Columns, LakeSchema: read.LakeSchema, Snapshot: pin,
	}, nil
}

// Describe implements connector.Describer. It only checks the listing.
func (in *input) Describe(_ context.Context, r connector.Request, l *connector.Listing) (*connector.Listing, error) {
	if f := r.Source.GetFormat(); f != in.format && f != pb.Format_FORMAT_UNSPECIFIED && f != pb.Format_FORMAT_PARQUET {
		return nil, processor.Fatal("%s is an Iceberg table, and not %s: leave out the format", in.Name, formats.Of(f).Title)
	}
	if had := r.Before.GetLakeSchema(); had.GetTableId() == in.snapshot.ID && !proto.Equal(had, l.LakeSchema) {
		return nil, processor.Fatal("the columns of %s have changed since the job began: start a new job", in.Name)
	}
	r.Note(note.Detail(describeSnapshot(in.Name, in.snapshot)))
	return l, nil
}

// describeSnapshot describes a snapshot, with the details that a user needs to choose an older version or to write
// a filter that skips files.
func describeSnapshot(name string, s *lake.Snapshot) string {
	text := fmt.Sprintf("%s is read at version %d", name, s.Version)
	if !s.Time.IsZero() {
		text += ", of " + s.Time.UTC().Format(time.RFC3339)
	}
	if len(s.PartitionBy)+len(s.Computed) > 0 {
		text += "; it is " + sink.Partitioning(s.PartitionBy, computedOf(s))
	}
	return text
}

// Filter implements connector.Filterer. The table's log has the partition values and the statistics of its files, so
// they can be left out unopened. First the comparisons with constants are tested against the log. Then the query's
// other conditions on partition columns are evaluated, such as year(day) = 2026.
func (in *input) Filter(fragments []*workpb.Fragment, wanted connector.Filter) []*workpb.Fragment {
	kept := slices.DeleteFunc(slices.Clone(fragments), func(f *workpb.Fragment) bool {
		file := in.files[f.GetPath()]
		return file != nil && !file.MayMatch(wanted.Selection.GetRows())
	})
	var tested []int // the index in kept of each row
	var rows [][]*string
	for i, f := range kept {
		if values := in.partitionOf(f); values != nil {
			tested = append(tested, i)
			rows = append(rows, values)
		}
	}
	if len(rows) == 0 {
		return kept
	}
	for _, row := range wanted.Fails(in.snapshot.PartitionBy, rows) {
		kept[tested[row]] = nil
	}
	return slices.DeleteFunc(kept, func(f *workpb.Fragment) bool { return f == nil })
}

// partitionOf returns a file's values of the partition columns. It returns nil if the log lacks any of these
// values.
func (in *input) partitionOf(f *workpb.Fragment) (values []*string) {
	file := cmp.Or(in.files[f.GetPath()], &lake.File{})
	for _, name := range in.snapshot.PartitionBy {
		text, known := file.Values[name]
		if !known || text != nil && !utf8.ValidString(*text) {
			return nil
		}
		values = append(values, text)
	}
	return values
}
