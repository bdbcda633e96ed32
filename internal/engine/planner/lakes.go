package planner

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// lakes holds the Delta and Iceberg tables of the job being planned. Each table is read at one snapshot, no matter
// how often the job names it.
type lakes struct {
	plan   *workpb.Plan            // the snapshots are added to this plan
	pinned []*workpb.LakeSnapshot  // the snapshots that an earlier plan of the job has pinned
	found  map[string]*source.Lake // by source; the value is nil if the source is not a lake table
	opened map[string]*snapshot    // by source.Lake.Key
}

// snapshot is the version of a table that a job reads.
type snapshot struct {
	*lake.Snapshot
	pin   *workpb.LakeSnapshot // the snapshot's entry in the plan
	files []*lake.File         // nil until they are listed
}

func newLakes(plan, before *workpb.Plan) *lakes {
	return &lakes{plan: plan, pinned: before.GetSnapshots(), found: map[string]*source.Lake{}, opened: map[string]*snapshot{}}
}

// find calls source.FindLake, and caches the result for each source.
func (all *lakes) find(ctx context.Context, src *pb.Source, o source.Options) (l *source.Lake, err error) {
	if len(src.GetFiles()) != 1 {
		return source.FindLake(ctx, src, o)
	}
	key := fmt.Sprint(src.GetFormat(), src.GetFiles())
	l, known := all.found[key]
	if !known {
		if l, err = source.FindLake(ctx, src, o); err != nil {
			return nil, err
		}
		all.found[key] = l
	}
	return l, nil
}

// open returns a table's snapshot, and pins it in the plan.
func (all *lakes) open(ctx context.Context, l *source.Lake, zone string) (*snapshot, error) {
	if s := all.opened[l.Key]; s != nil {
		return s, nil
	}
	s, err := l.Chosen(ctx, zone)
	if i := slices.IndexFunc(all.pinned, func(pin *workpb.LakeSnapshot) bool { return pin.GetTable() == l.Key }); i >= 0 && err == nil {
		switch pin := all.pinned[i]; {
		case pin.GetId() != s.ID:
			return nil, processor.Fatal("%s was replaced by another table since the job began: start a new job", l.Name)
		case pin.GetVersion() != s.Version:
			s, err = l.Earlier(ctx, s, pin.GetVersion())
		}
	}
	if err != nil {
		return nil, err
	}
	pin := &workpb.LakeSnapshot{Table: l.Key, Format: l.Format, Id: s.ID, Version: s.Version}
	all.plan.Snapshots = append(all.plan.Snapshots, pin)
	all.opened[l.Key] = &snapshot{Snapshot: s, pin: pin}
	return all.opened[l.Key], nil
}

// lakeFiles holds the data files of a Delta or Iceberg table that the job reads as its source or as a side table.
type lakeFiles struct {
	*snapshot
	fileOf map[*workpb.Fragment]*lake.File
}

// listLake returns all files of a table's snapshot.
func (p *planner) listLake(ctx context.Context, l *source.Lake) (*snapshot, []*lake.File, error) {
	s, err := p.lakes.open(ctx, l, p.timeZone())
	if err != nil {
		return nil, nil, err
	}
	if s.files == nil {
		s.files, err = l.Files(ctx, s.Snapshot, nil)
	}
	return s, s.files, err
}

// listLakeTable is like listTables, for one table. It does nothing unless the table is a Delta or Iceberg table.
func (p *planner) listLakeTable(ctx context.Context, t *workpb.Table, o source.Options) error {
	l, err := p.lakes.find(ctx, t.GetSource(), o)
	if l == nil {
		return err
	}
	s, files, err := p.listLake(ctx, l)
	if err != nil {
		return err
	}
	if p.spec.GetFollow() != nil && len(l.Choices) == 0 {
		fixed := location.Choice{Name: location.Version, Value: fmt.Sprint(s.Version)}.In(l.Name)
		return processor.Fatal("a stream doesn't reload a Delta or Iceberg table: join one version, as in '%s', or use --incremental in place of --follow", fixed)
	}
	t.Files, err = source.OfSnapshot(s.Snapshot, files, l.Folder(s.Snapshot))
	return err
}

// readLake is like readSource, but for a Delta or Iceberg table. It opens no data file.
func (p *planner) readLake(ctx context.Context, l *source.Lake) error {
	if err := p.checkLakeOptions(l); err != nil {
		return err
	}
	list := p.listLake
	if p.increment != nil {
		list = p.listAppended
	}
	s, files, err := list(ctx, l)
	if err != nil {
		return err
	}
	read, err := source.OfSnapshot(s.Snapshot, files, l.Folder(s.Snapshot))
	if err != nil {
		return err
	}
	if had := p.before.GetLakeSchema(); had.GetTableId() == s.ID && !proto.Equal(had, read.GetLakeSchema()) {
		return processor.Fatal("the columns of %s have changed since the job began: start a new job", l.Name)
	}
	p.lake = &lakeFiles{s, make(map[*workpb.Fragment]*lake.File, len(files))}
	for i, f := range files {
		p.lake.fileOf[read.Fragments[i]] = f
	}
	p.plan.Format = read.Format
	p.plan.Columns = read.Columns
	p.plan.LakeSchema = read.LakeSchema
	p.sniffed = &source.Sniffed{Format: read.Format, Columns: read.Columns}
	p.keepLakeFiles(read.Fragments)
	p.source.Note(planDetail(describeSnapshot(l.Name, s.Snapshot)))
	return p.placeOutputs(read.Fragments)
}

// describeSnapshot describes a snapshot, with the details that a user needs to choose an older version or to write
// a filter that skips files.
func describeSnapshot(name string, s *lake.Snapshot) string {
	text := fmt.Sprintf("%s is read at version %d", name, s.Version)
	if !s.Time.IsZero() {
		text += ", of " + s.Time.UTC().Format(time.RFC3339)
	}
	if len(s.PartitionBy) > 0 {
		text += "; it is partitioned by " + strings.Join(s.PartitionBy, ", ")
	}
	return text
}

// keepLakeFiles sets the plan's fragments. A plan needs at least one fragment, even for a table without rows.
func (p *planner) keepLakeFiles(fragments []*workpb.Fragment) {
	p.plan.Fragments = fragments
	if len(fragments) == 0 {
		p.plan.Fragments = source.NoLakeFile()
	}
}

// checkLakeOptions refuses options that make sense only for plain files, if the source is a Delta or Iceberg
// table.
func (p *planner) checkLakeOptions(l *source.Lake) error {
	if f := p.spec.GetSource().GetFormat(); f != l.Format && f != pb.Format_FORMAT_UNSPECIFIED && f != pb.Format_FORMAT_PARQUET {
		return processor.Fatal("%s is an Iceberg table, and not %s: leave out the format", l.Name, formats.Of(f).Title)
	}
	if p.graph != nil && (jobspec.GivesPaths(p.spec) || p.hasFilePerInput() || p.hasPlaceholder("{dir}")) {
		return processor.Fatal("%s is a table, whose files also hold deleted rows, so a job can't use their paths or names: "+
			"let the program read the rows from standard input, or add --format files to get the folder's files as they are", l.Name)
	}
	return nil
}

// countLakeRows fills in the row counts of a lake table's files, where the table's log doesn't record them.
func (p *planner) countLakeRows(ctx context.Context) error {
	plans := []*workpb.Plan{p.plan}
	for _, t := range p.tables {
		plans = append(plans, t.GetFiles())
	}
	for _, files := range plans {
		if files.GetLakeSchema() == nil {
			continue
		}
		if err := source.CountRows(ctx, files.GetFragments(), source.Options{Roots: p.deps.Roots, Threads: p.deps.Threads}); err != nil {
			return err
		}
	}
	return nil
}

// refuseFollowedLake fails if a stream's input is a Delta or Iceberg table.
func (p *planner) refuseFollowedLake(ctx context.Context) error {
	for _, entry := range p.spec.GetSource().GetFiles() {
		src := &pb.Source{Files: []string{entry}, Folder: p.spec.GetSource().GetFolder(), Format: p.spec.GetSource().GetFormat()}
		// Ignore errors here. The stream reports any other problem with its input later.
		if l, _ := source.FindLake(ctx, src, p.source); l != nil {
			return processor.Fatal("%s is a table, which a stream can't follow: to read only its new rows, "+
				"run the job with --incremental in place of --follow, as from cron", l.Name)
		}
	}
	return nil
}
