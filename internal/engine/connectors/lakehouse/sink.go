package lakehouse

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
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/delta"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/iceberg"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file contains the sink's part in planning a job and in starting its attempts. The planner inspects the table
// with Describe and Check, each attempt writes data files through Begin, and PlanCommit lists what the commit will add
// and remove. The commit itself is in sink_commit.go, and streams are in sink_stream.go.

// TableSink is one job's output table. It implements sink.StagedTarget and sink.MarkerReader. For streams, it also
// implements sink.FileProducer.
type TableSink struct {
	dataRoots    *dataroots.Roots
	networkRules *netpolicy.Rules
	job          *workpb.JobContext
	folderOrURL  string // a folder, or a URL in a catalog
	format       pb.Format
	plannedTable *workpb.OutputTable // nil before the job is planned

	tableLog         lake.WritableTable // nil until openTableLog is called
	cachedStreamSink sink.FileProducer  // nil until streamSink is called
}

// plannedOutputFormat returns the format (Delta or Iceberg) of a job's output table, based only on the job's spec and
// plan. The format is unspecified if neither shows that the output is a table.
func plannedOutputFormat(job *workpb.JobContext) pb.Format {
	if job.GetPlan().GetOutputTable() != nil {
		return cmp.Or(jobspec.OutputTableFormat(job.GetSpec().GetSink()), pb.Format_FORMAT_DELTA)
	}
	return jobspec.OutputTableFormat(job.GetSpec().GetSink())
}

// detectOutputFormat implements connector.Connector.DetectTableFormat. If the job names no table format, an output
// folder that already contains a Delta log is treated as a Delta table.
func detectOutputFormat(ctx context.Context, env connector.Env, output *pb.Sink) pb.Format {
	if named := jobspec.OutputTableFormat(output); named != pb.Format_FORMAT_UNSPECIFIED || output.GetFiles() == nil {
		return named
	}

	for _, err := range lake.NewStorage(env.Roots).List(ctx, location.Join(output.GetFiles().GetFolder(), "_delta_log"), "") {
		if err == nil {
			return pb.Format_FORMAT_DELTA
		}
	}
	return pb.Format_FORMAT_UNSPECIFIED
}

// NewTableSink returns a job's output table. Access is confined to the worker's data roots and network rules. It
// reads nothing.
func NewTableSink(r *dataroots.Roots, rules *netpolicy.Rules, job *workpb.JobContext) *TableSink {
	return &TableSink{
		dataRoots: r, networkRules: rules, job: job, folderOrURL: job.GetSpec().GetSink().GetFiles().GetFolder(),
		format: cmp.Or(plannedOutputFormat(job), pb.Format_FORMAT_DELTA), plannedTable: job.GetPlan().GetOutputTable(),
	}
}

func (t *TableSink) isIceberg() bool { return t.format == pb.Format_FORMAT_ICEBERG }

// openTableLog initializes t.tableLog if it is not yet set. This is done lazily, because an attempt that only writes
// data files doesn't need the catalog.
func (t *TableSink) openTableLog() (err error) {
	switch {
	case t.tableLog != nil:
	case t.isIceberg():
		t.tableLog, err = iceberg.OpenInCatalog(lake.NewStorage(t.dataRoots), t.networkRules, t.folderOrURL)
	default:
		var folder string
		folder, err = location.Abs(location.Clean(t.folderOrURL))
		t.tableLog = delta.Open(lake.NewStorage(t.dataRoots), folder)
	}
	return err
}

// loadCurrentSnapshot returns the current snapshot; nil if there is no table.
func (t *TableSink) loadCurrentSnapshot(ctx context.Context) (*lake.Snapshot, error) {
	if err := t.openTableLog(); err != nil {
		return nil, err
	}
	s, err := t.tableLog.Snapshot(ctx, lake.SnapshotSelector{})
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return s, err
}

// lastCommittedEpoch returns the last epoch that a writer has committed, or -1.
func (t *TableSink) lastCommittedEpoch(ctx context.Context, writer string) (int64, error) {
	if err := t.openTableLog(); err != nil {
		return 0, err
	}
	return t.tableLog.LastCommittedEpoch(ctx, writer)
}

// dataFolderPath returns the folder for the data files, given the table's folder. For a Delta table it ignores the
// argument, which comes from another worker's plan, and uses the path in the job's spec. That path may be
// relative. With `run --ssh`, a relative path refers to the user's machine.
func (t *TableSink) dataFolderPath(folder string) string {
	if t.isIceberg() {
		return location.Join(folder, "data")
	}
	return location.Clean(t.folderOrURL)
}

func (t *TableSink) dataFolderIn(folder string) sink.TableFolder {
	return sink.NewTableFolder(t.dataRoots, t.job, t.dataFolderPath(folder), t.format)
}

// dataFolder returns the folder for the data files of a planned job.
func (t *TableSink) dataFolder() sink.TableFolder { return t.dataFolderIn(t.plannedTable.GetFolder()) }

// Describe returns the table's current description and its partition columns. It fails if the table can't be
// written to.
func (t *TableSink) Describe(ctx context.Context) (_ *workpb.OutputTable, partitionBy []string, _ error) {
	s, err := t.loadCurrentSnapshot(ctx)
	if err != nil {
		return nil, nil, err
	}
	if s != nil {
		return toOutputTableProto(s), s.PartitionBy, t.tableLog.CheckWritable(s)
	}

	// A job that is only planned must change nothing, and FolderForNewTable may create a namespace in the catalog.
	if t.isIceberg() && t.job.GetPlanOnly() {
		return &workpb.OutputTable{Own: true}, nil, nil
	}

	folder, err := t.tableLog.FolderForNewTable(ctx)
	if err == nil && !t.isIceberg() {
		err = t.checkFolderUnused(ctx, folder)
	}
	return &workpb.OutputTable{Folder: folder, Own: true}, nil, err
}

func toOutputTableProto(s *lake.Snapshot) *workpb.OutputTable {
	return &workpb.OutputTable{
		Folder:      s.Folder,
		Id:          s.TableID,
		Version:     s.Version,
		Columns:     fieldsToProto(s.Columns),
		Own:         s.IsCreatedByMillrace,
		LastFieldId: s.LastFieldID,
		Computed:    computedPartitionsToProto(s),
	}
}

// OverwritesSchema implements sink.LakehouseTable.
func (t *TableSink) OverwritesSchema() bool {
	return sink.EffectiveIfExists(t.job) == pb.IfExists_IF_EXISTS_OVERWRITE && t.job.GetSpec().GetFollow() == nil
}

// checkFolderUnused fails if the folder for a new Delta table already holds other files, because Delta's VACUUM would
// delete them.
func (t *TableSink) checkFolderUnused(ctx context.Context, folder string) error {
	if err := source.CheckOutputNotInTable(ctx, t.dataRoots, location.Dir(folder)); err != nil {
		return err
	}

	var other string
	err := t.dataFolderIn(folder).Walk(ctx, func(name string, _ time.Time) {
		isHidden := strings.HasPrefix(name, "_") || strings.HasPrefix(name, ".")
		if !isHidden && !strings.HasSuffix(name, sink.TableFileExtension) {
			other = name
		}
	})
	if err != nil || other == "" {
		return err
	}
	return processor.Fatal("the output folder %s holds %s, but is no Delta table: choose an empty folder; to convert files, name them as the input", t.folderOrURL, other)
}

// Check implements sink.Sink.
func (t *TableSink) Check(ctx context.Context) error {
	s, err := t.loadCurrentSnapshot(ctx)
	if err != nil {
		return err
	}
	if err := t.checkNoUnrecordedCommit(ctx); err != nil {
		return err
	}

	if t.job.GetRepairMode() == workpb.RepairMode_REPAIR_MODE_REPLACE {
		_, err = t.listFilesReplacedByRetry(ctx, s)
	}
	notEmptyErr := t.checkEmptyUnlessIfExistsSet(ctx, s)
	return cmp.Or(err, notEmptyErr)
}

// checkEmptyUnlessIfExistsSet refuses a table that has rows, unless the job says what to do with them. The snapshot may
// be nil.
func (t *TableSink) checkEmptyUnlessIfExistsSet(ctx context.Context, s *lake.Snapshot) error {
	if sink.EffectiveIfExists(t.job) != pb.IfExists_IF_EXISTS_UNSPECIFIED {
		return nil
	}
	if has, err := t.hasDataFiles(ctx, s); err != nil || !has {
		return err
	}

	kind := note.DeltaNotEmpty
	if t.isIceberg() {
		kind = note.IcebergNotEmpty
	}
	return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, kind.New("name", t.folderOrURL))
}

// hasDataFiles reports whether a snapshot, which may be nil, has a data file.
func (t *TableSink) hasDataFiles(ctx context.Context, s *lake.Snapshot) (bool, error) {
	if s == nil {
		return false, nil
	}
	for _, err := range t.tableLog.Files(ctx, s) { // the first result decides
		if errors.As(err, new(lake.OutsideTableError)) { // the file isn't read, so it may be anywhere
			return true, nil
		}
		return err == nil, err
	}
	return false, nil
}

// Begin implements sink.StagedTarget.
func (t *TableSink) Begin(ctx context.Context, worker, attempt string, _ []*workpb.Split) (sink.AttemptWriter, error) {
	files, err := t.dataFolder().Begin(ctx, worker, attempt)
	if err != nil {
		return nil, err
	}

	converter := t.newRecordConverter()
	// If the planner knew the result's columns, PlanColumns has already replaced the table's.
	converter.shouldReplaceColumns = t.OverwritesSchema() && len(t.job.GetPlan().GetResultColumns()) == 0
	return &attemptWriter{TableWriter: files, ctx: ctx, converter: converter}, nil
}

// PlanCommit implements sink.StagedTarget. The list's Remove field names the bookmark markers that the commit makes
// obsolete.
func (t *TableSink) PlanCommit(ctx context.Context, files []*workpb.OutputFile) (*workpb.CommitList, error) {
	list := &workpb.CommitList{Files: files}
	if found := t.bookmarkDraft().GetFound(); found != nil {
		list.Remove = [][]byte{[]byte(markerFileName(found))}
	}

	// An overwrite deletes the rows of other bookmarks, so it must remove their markers too. A rewrite keeps the
	// markers, as an UPDATE does.
	isRewrite := t.plannedTable.GetIsRead() && t.bookmarkDraft() == nil
	if sink.EffectiveIfExists(t.job) == pb.IfExists_IF_EXISTS_OVERWRITE && !isRewrite {
		all, err := t.listBookmarkMarkers(ctx, t.plannedTable.GetFolder())
		if err != nil {
			return nil, err
		}
		for _, m := range slices.DeleteFunc(all, t.isThisJobsMarker) {
			list.Remove = append(list.Remove, []byte(markerFileName(m)))
		}
	}
	return list, t.dataFolder().VerifyFiles(files)
}
