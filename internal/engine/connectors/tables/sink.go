package tables

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/connectors/tables/delta"
	"github.com/millrace/millrace/internal/engine/connectors/tables/iceberg"
	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Table is one job's output table. It implements sink.Target and sink.Marked. For streams, it also implements
// sink.Gatherer.
type Table struct {
	roots   *roots.Roots
	rules   *network.Rules
	job     *workpb.JobContext
	name    string // a folder, or a URL in a catalog
	format  pb.Format
	planned *workpb.OutputTable // nil before the job is planned

	log    lake.Committer // see open
	epochs sink.Gatherer  // see stream
}

// knownFormat returns the format (Delta or Iceberg) of a job's output table, based only on the job's spec and plan. The
// format is unspecified if neither shows that the output is a table.
func knownFormat(job *workpb.JobContext) pb.Format {
	if job.GetPlan().GetOutputTable() != nil {
		return cmp.Or(jobspec.TableFormat(job.GetSpec().GetSink()), pb.Format_FORMAT_DELTA)
	}
	return jobspec.TableFormat(job.GetSpec().GetSink())
}

// formatOfOutput implements connector.Connector.Holds.
func formatOfOutput(ctx context.Context, env connector.Env, to *pb.Sink) pb.Format {
	if named := jobspec.TableFormat(to); named != pb.Format_FORMAT_UNSPECIFIED || to.GetFiles() == nil {
		return named
	}
	for _, err := range lake.In(env.Roots).List(ctx, location.Join(to.GetFiles().GetFolder(), "_delta_log"), "") {
		if err == nil {
			return pb.Format_FORMAT_DELTA
		}
	}
	return pb.Format_FORMAT_UNSPECIFIED
}

// New returns a job's output table. Access is confined to the worker's data roots and network rules. New itself
// reads nothing.
func New(r *roots.Roots, rules *network.Rules, job *workpb.JobContext) *Table {
	return &Table{
		roots: r, rules: rules, job: job, name: job.GetSpec().GetSink().GetFiles().GetFolder(),
		format: cmp.Or(knownFormat(job), pb.Format_FORMAT_DELTA), planned: job.GetPlan().GetOutputTable(),
	}
}

func (t *Table) isIceberg() bool { return t.format == pb.Format_FORMAT_ICEBERG }

// open initializes t.log if it is not yet set. This is done lazily, because an attempt that only writes data files
// doesn't need the catalog.
func (t *Table) open() (err error) {
	switch {
	case t.log != nil:
	case t.isIceberg():
		t.log, err = iceberg.InCatalog(lake.In(t.roots), t.rules, t.name)
	default:
		var folder string
		folder, err = location.Abs(location.Clean(t.name))
		t.log = delta.Open(lake.In(t.roots), folder)
	}
	return err
}

// current returns the current snapshot; nil if there is no table.
func (t *Table) current(ctx context.Context) (*lake.Snapshot, error) {
	if err := t.open(); err != nil {
		return nil, err
	}
	s, err := t.log.Snapshot(ctx, lake.At{})
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return s, err
}

// lastEpoch returns the last epoch that a writer has committed, or -1.
func (t *Table) lastEpoch(ctx context.Context, writer string) (int64, error) {
	if err := t.open(); err != nil {
		return 0, err
	}
	return t.log.Committed(ctx, writer)
}

// dataPath returns the folder for the data files, given the table's folder. For a Delta table it ignores the
// argument, which comes from another worker's plan, and uses the path in the job's spec. That path may be
// relative. With `run --ssh`, a relative path refers to the user's machine.
func (t *Table) dataPath(folder string) string {
	if t.isIceberg() {
		return location.Join(folder, "data")
	}
	return location.Clean(t.name)
}

func (t *Table) dataIn(folder string) sink.TableFolder {
	return sink.InTable(t.roots, t.job, t.dataPath(folder), t.format)
}

// data returns the folder for the data files of a planned job.
func (t *Table) data() sink.TableFolder { return t.dataIn(t.planned.GetFolder()) }

// Describe returns the table's current description and its partition columns. It fails if the table can't be
// written to.
func (t *Table) Describe(ctx context.Context) (_ *workpb.OutputTable, partitionBy []string, _ error) {
	s, err := t.current(ctx)
	if err != nil {
		return nil, nil, err
	}
	if s != nil {
		return describe(s), s.PartitionBy, t.log.CheckWritable(s)
	}
	// A job that is only planned must change nothing, and NewFolder may create a namespace in the catalog.
	if t.isIceberg() && t.job.GetPlanOnly() {
		return &workpb.OutputTable{Own: true}, nil, nil
	}
	folder, err := t.log.NewFolder(ctx)
	if err == nil && !t.isIceberg() {
		err = t.checkUnused(ctx, folder)
	}
	return &workpb.OutputTable{Folder: folder, Own: true}, nil, err
}

func describe(s *lake.Snapshot) *workpb.OutputTable {
	return &workpb.OutputTable{
		Folder:      s.Folder,
		Id:          s.ID,
		Version:     s.Version,
		Columns:     toProto(s.Columns),
		Own:         s.IsOwn,
		LastFieldId: s.LastFieldID,
		Computed:    computedOf(s),
	}
}

// TakesResultColumns implements sink.TableTarget.
func (t *Table) TakesResultColumns() bool {
	return sink.ModeOf(t.job) == pb.IfExists_IF_EXISTS_OVERWRITE && t.job.GetSpec().GetFollow() == nil
}

// checkUnused fails if the folder for a new Delta table already holds other files, because Delta's VACUUM would
// delete them.
func (t *Table) checkUnused(ctx context.Context, folder string) error {
	if err := source.CheckUnmanaged(ctx, t.roots, location.Dir(folder)); err != nil {
		return err
	}
	var other string
	err := t.dataIn(folder).Walk(ctx, func(name string, _ time.Time) {
		isHidden := strings.HasPrefix(name, "_") || strings.HasPrefix(name, ".")
		if !isHidden && !strings.HasSuffix(name, sink.TableExtension) {
			other = name
		}
	})
	if err != nil || other == "" {
		return err
	}
	return processor.Fatal("the output folder %s holds %s, but is no Delta table: choose an empty folder; to convert files, name them as the input", t.name, other)
}

// Check implements sink.Sink.
func (t *Table) Check(ctx context.Context) error {
	s, err := t.current(ctx)
	if err != nil {
		return err
	}
	if err := t.checkEarlierCommits(ctx); err != nil {
		return err
	}
	if t.job.GetRepairMode() == workpb.RepairMode_REPAIR_MODE_REPLACE {
		_, err = t.earlierFiles(ctx, s)
	}
	return cmp.Or(err, t.checkEmpty(ctx, s))
}

// checkEmpty refuses a table that has rows, unless the job says what to do with them. The snapshot may be nil.
func (t *Table) checkEmpty(ctx context.Context, s *lake.Snapshot) error {
	if sink.ModeOf(t.job) != pb.IfExists_IF_EXISTS_UNSPECIFIED {
		return nil
	}
	if has, err := t.hasFiles(ctx, s); err != nil || !has {
		return err
	}
	kind := note.DeltaNotEmpty
	if t.isIceberg() {
		kind = note.IcebergNotEmpty
	}
	return processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_FATAL, kind.New("name", t.name))
}

// hasFiles reports whether a snapshot, which may be nil, has a data file.
func (t *Table) hasFiles(ctx context.Context, s *lake.Snapshot) (bool, error) {
	if s != nil {
		for _, err := range t.log.Files(ctx, s) {
			if errors.As(err, new(lake.Outside)) { // the file isn't read, so it may be anywhere
				return true, nil
			}
			return err == nil, err
		}
	}
	return false, nil
}

// Begin implements sink.Target.
func (t *Table) Begin(ctx context.Context, worker, attempt string, _ []*workpb.Split) (sink.Writer, error) {
	files, err := t.data().Begin(ctx, worker, attempt)
	if err != nil {
		return nil, err
	}
	f := t.newFitter()
	f.replaces = t.TakesResultColumns() && len(t.job.GetPlan().GetResultColumns()) == 0 // otherwise Fit has replaced them
	return &writer{TableWriter: files, ctx: ctx, fitter: f}, nil
}

// List implements sink.Target. The list's Remove field names the bookmark markers that the commit makes obsolete.
func (t *Table) List(ctx context.Context, files []*workpb.OutputFile) (*workpb.CommitList, error) {
	list := &workpb.CommitList{Files: files}
	if found := t.draft().GetFound(); found != nil {
		list.Remove = [][]byte{[]byte(markerName(found))}
	}
	// An overwrite deletes the rows of other bookmarks, so it must remove their markers too. A rewrite keeps the
	// markers, as an UPDATE does.
	isRewrite := t.planned.GetIsRead() && t.draft() == nil
	if sink.ModeOf(t.job) == pb.IfExists_IF_EXISTS_OVERWRITE && !isRewrite {
		all, err := t.listMarkers(ctx, t.planned.GetFolder())
		if err != nil {
			return nil, err
		}
		for _, m := range slices.DeleteFunc(all, t.isOwnMarker) {
			list.Remove = append(list.Remove, []byte(markerName(m)))
		}
	}
	return list, t.data().Verify(files)
}
