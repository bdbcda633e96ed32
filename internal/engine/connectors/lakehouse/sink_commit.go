package lakehouse

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path"
	"slices"
	"strconv"
	"strings"
	"syscall"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// This file commits the files of a finite job to its table, or discards them. The difficulty is that the two can race:
// a frozen worker may still be inside ApplyCommit when another worker calls Discard.
//
// Two files in the staging folder order them. The staging marker permits the commit, and the commit intent announces
// it. ApplyCommit writes the intent and then checks the marker, whereas Discard removes the marker and then looks for
// the intent, so at least one of them sees the other. If Discard finds an intent, it competes for the writer's next
// epoch with an empty commit, and the table accepts only one of the two. Either way, the writer's epoch then shows the
// outcome (see epochClaim), and the outcome decides which files can be removed.
//
// The package comment lists the invariants, and what a crash leaves behind.

const (
	// commitIntentFileName is the name of the commit intent's file in the staging folder.
	commitIntentFileName = "record"
	// maxCommitIntentBytes is the maximum number of bytes read from a commit intent.
	maxCommitIntentBytes = 1 << 30
)

// commitIntent describes a commit that has begun. Discard gets its information from the intent, because Discard may run
// without the job's plan.
type commitIntent struct {
	epochClaim
	Files []*workpb.OutputFile
	// BookmarkMarkerFile is the marker file of the commit's bookmark. ObsoleteMarkerFiles lists the marker files that
	// this commit supersedes.
	BookmarkMarkerFile  string   `json:"Marker"`
	ObsoleteMarkerFiles []string `json:"Ended"`
}

func (t *TableSink) bookmarkDraft() *workpb.BookmarkDraft { return t.job.GetPlan().GetBookmark() }

// CreateStaging implements sink.StagedTarget. The marker ends with the writer's current epoch, which the job's commit
// will follow; see epochClaim.
func (t *TableSink) CreateStaging(ctx context.Context) (string, error) {
	after, err := t.lastCommittedEpoch(ctx, t.writerName())
	if err != nil {
		return "", err
	}
	if err := t.checkConditionalWrites(ctx); err != nil {
		return "", err
	}
	return t.dataFolder().CreateStaging(ctx, "_"+strconv.FormatInt(after, 10))
}

// newCommitIntent returns the commit intent for a commit list. It validates the list, which comes from another worker.
func (t *TableSink) newCommitIntent(list *workpb.CommitList) (*commitIntent, error) {
	_, text, _ := strings.Cut(t.job.GetPlan().GetSinkMarker(), "_")
	after, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		return nil, processor.Fatal("the plan has no marker for the table %s: run the job again", t.folderOrURL)
	}

	intent := &commitIntent{epochClaim: epochClaim{WriterName: t.writerName(), PreviousEpoch: after, CommitID: t.job.GetRetryNumber() + 1}}
	if m := t.bookmarkDraft().GetMarker(); m != nil {
		intent.CommitID = markerCommitID(m)
		intent.BookmarkMarkerFile = markerFileName(m)
	}
	for _, file := range list.GetFiles() {
		intent.Files = append(intent.Files, &workpb.OutputFile{Aside: file.GetAside(), Name: file.GetName()})
	}
	for _, name := range list.GetRemove() {
		intent.ObsoleteMarkerFiles = append(intent.ObsoleteMarkerFiles, string(name))
	}

	if err := t.checkMarkerNames(intent); err != nil {
		return nil, err
	}
	return intent, t.dataFolder().VerifyFiles(list.GetFiles())
}

// ApplyCommit implements sink.StagedTarget.
func (t *TableSink) ApplyCommit(ctx context.Context, list *workpb.CommitList) error {
	intent, err := t.newCommitIntent(list)
	if err != nil {
		return err
	}
	if t.isNoOpCommit(list) {
		return t.Discard(ctx)
	}

	if err := t.stageCommitIntent(ctx, intent); err != nil {
		return err
	}
	commitErr := t.publishAndCommit(ctx, intent, list.GetFiles())

	// Read the outcome even if the commit failed, because another try may have succeeded.
	last, err := t.lastCommittedEpoch(ctx, intent.WriterName)
	if err != nil {
		return t.withUnknownOutcomeAdvice(cmp.Or(commitErr, err), intent)
	}
	outcome := intent.outcomeAtEpoch(last)
	if outcome == outcomePending {
		return cmp.Or(commitErr, fmt.Errorf("the table %s accepted the commit, but its log doesn't contain it", t.folderOrURL))
	}

	// The outcome is final. Clean up even if the marker can't be removed.
	markerErr := t.dataFolder().RemoveStagingMarker(ctx)
	cleanupErr := t.cleanUpAfterCommit(ctx, t.dataFolder(), intent, outcome)
	if err := cmp.Or(markerErr, cleanupErr); err != nil || outcome == outcomeCommitted {
		return err
	}
	if t.bookmarkDraft() != nil {
		return bookmark.ErrConcurrentChange
	}
	return processor.Fatal("the job was given up before its commit to %s: run it again", t.folderOrURL)
}

// withUnknownOutcomeAdvice adds advice to the error of a commit whose outcome can't be read. A job with a bookmark
// needs no advice, because the next job finds out the outcome.
func (t *TableSink) withUnknownOutcomeAdvice(err error, intent *commitIntent) error {
	if t.bookmarkDraft() != nil || len(intent.Files) == 0 {
		return err
	}
	text := fmt.Sprintf("the table may have the job's rows: before you run it again, see whether the table reads the file %s", path.Base(intent.Files[0].GetName()))
	if failed, ok := errors.AsType[*processor.Failure](err); ok {
		return processor.Fail(failed.Class, "%v; %s", err, text)
	}
	return fmt.Errorf("%w; %s", err, text)
}

// isNoOpCommit reports whether a commit would only add an empty version to the table.
func (t *TableSink) isNoOpCommit(list *workpb.CommitList) bool {
	replaces := sink.EffectiveIfExists(t.job) == pb.IfExists_IF_EXISTS_OVERWRITE ||
		t.job.GetRepairMode() == workpb.RepairMode_REPAIR_MODE_REPLACE
	return len(list.GetFiles()) == 0 && t.plannedTable.GetId() != "" && t.bookmarkDraft() == nil && !replaces
}

// stageCommitIntent writes a commit's intent to the staging folder. An existing intent is never replaced, because its
// commit may still be under way.
func (t *TableSink) stageCommitIntent(ctx context.Context, intent *commitIntent) error {
	text, _ := json.Marshal(intent) // can't fail: the intent has only plain values
	path := t.dataFolder().StagedPath(commitIntentFileName)
	err := lake.NewStorage(t.dataRoots).Create(ctx, path, text)
	if !errors.Is(err, fs.ErrExist) {
		return err
	}

	// An identical intent comes from an earlier try of the same commit, which is safe to repeat.
	if first, err := t.readFile(ctx, path); err != nil || bytes.Equal(first, text) {
		return err
	}
	return processor.Fatal("an earlier try has begun to commit other files of this job to %s: see whether the table has its rows, and otherwise run the job again", t.folderOrURL)
}

func (t *TableSink) readFile(ctx context.Context, path string) ([]byte, error) {
	file, err := lake.NewStorage(t.dataRoots).Open(ctx, path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return io.ReadAll(io.NewSectionReader(file, 0, min(file.Size(), maxCommitIntentBytes)))
}

// publishAndCommit gives the files of a staged commit intent their final names, and then tries to add them to the
// table's log.
func (t *TableSink) publishAndCommit(ctx context.Context, intent *commitIntent, files []*workpb.OutputFile) error {
	if err := t.dataFolder().Publish(ctx, files); err != nil {
		return err
	}

	columns, err := t.unifyFileColumns(files)
	if err != nil {
		return err
	}
	change, err := t.newAppendChange(ctx, columns, files)
	if err != nil {
		return err
	}
	change.WriterName = intent.WriterName
	change.ExpectedLastEpoch = &intent.PreviousEpoch
	change.Epoch = intent.epochIfCommitted()
	// Discard has no log to compete in while there is no table. So check the marker again once the table was read.
	if t.plannedTable.GetId() == "" {
		change.PreCommitCheck = func(ctx context.Context) error { return t.dataFolder().Publish(ctx, nil) }
	}

	notEmptyErr := t.checkEmptyUnlessIfExistsSet(ctx, change.BaseSnapshot)
	selectErr := t.selectFilesToReplace(ctx, change)
	if err := cmp.Or(notEmptyErr, selectErr); err != nil {
		return err
	}
	if err := t.createBookmarkMarker(ctx, change); err != nil {
		return err
	}
	return t.tableLog.Commit(ctx, change)
}

// unifyFileColumns returns the table columns that can read all files of the job's attempts.
func (t *TableSink) unifyFileColumns(files []*workpb.OutputFile) (all []lake.Field, _ error) {
	for _, file := range files {
		fileColumns := fieldsFromProto(file.GetColumns())
		if fileColumns == nil { // the file has the planned columns
			continue
		} else if all == nil {
			all = fileColumns
		}
		unified, ok := lake.UnifyFields(all, fileColumns)
		if !ok {
			return nil, inconsistentColumnsError()
		}
		all = unified
	}

	if all == nil {
		return fieldsFromProto(t.plannedTable.GetColumns()), nil
	}
	return all, nil
}

// newAppendChange returns the change that adds published files to the table's current snapshot. The files were written
// for the given columns, which are nil if there are no files and the result's columns are unknown.
func (t *TableSink) newAppendChange(ctx context.Context, columns []lake.Field, files []*workpb.OutputFile) (_ *lake.Change, err error) {
	c := &lake.Change{Folder: t.plannedTable.GetFolder(), Columns: columns}
	for _, name := range t.partitionBy() {
		if at := lake.FieldIndex(columns, name); at >= 0 {
			c.PartitionBy = append(c.PartitionBy, columns[at].Name)
		}
	}

	c.BaseSnapshot, err = t.loadCurrentSnapshot(ctx)
	switch {
	case err != nil:
		return nil, err
	case t.plannedTable.GetId() != "" && (c.BaseSnapshot == nil || c.BaseSnapshot.TableID != t.plannedTable.GetId()):
		return nil, processor.Fatal("the table %s was removed or replaced while the job ran: run the job again", t.folderOrURL)
	case c.BaseSnapshot == nil && columns == nil:
		return nil, processor.Fatal("the result has no rows, so the columns of the new table %s are unknown: declare the last stage's columns, as with --columns", t.folderOrURL)
	case c.BaseSnapshot != nil && columns != nil && !t.isCompatibleWithBase(c):
		return nil, t.tableAlteredError()
	}

	// A stream's last epoch may have been written for more columns than its plan has.
	if c.BaseSnapshot != nil && !t.OverwritesSchema() && lake.CanReadFields(c.BaseSnapshot.Columns, columns) {
		c.Columns = c.BaseSnapshot.Columns
	}
	c.AddedFiles, err = t.readDataFileStats(ctx, c.Columns, files)
	return c, source.RecordRequestError(ctx, err)
}

func (t *TableSink) tableAlteredError() error {
	return processor.Fatal("another writer has given the table %s other columns, partitions or another folder while the job ran: run the job again", t.folderOrURL)
}

func (t *TableSink) partitionBy() []string { return t.job.GetPlan().GetFileEncoding().GetPartitionBy() }

// isCompatibleWithBase reports whether the files of c can be added to c's base snapshot.
func (t *TableSink) isCompatibleWithBase(c *lake.Change) bool {
	hasSameLayout := slices.EqualFunc(c.BaseSnapshot.PartitionBy, c.PartitionBy, sqlname.Equal) &&
		t.dataFolderPath(c.BaseSnapshot.Folder) == t.dataFolderPath(c.Folder)
	if t.OverwritesSchema() || lake.CanReadFields(c.BaseSnapshot.Columns, c.Columns) {
		return hasSameLayout
	}

	// The files need new columns. These must not include one that another writer has dropped since planning.
	hasPlannedColumns := t.plannedTable.GetId() == "" ||
		lake.CanReadFields(c.BaseSnapshot.Columns, fieldsFromProto(t.plannedTable.GetColumns()))
	return hasSameLayout && c.BaseSnapshot.IsCreatedByMillrace && hasPlannedColumns
}

// Discard implements sink.StagedTarget. It needs no plan.
func (t *TableSink) Discard(ctx context.Context) error {
	if t.job.GetPlanOnly() {
		return nil
	}
	folder, err := t.findTableFolder(ctx)
	if err != nil {
		return err
	}

	// Remove the marker before looking for an intent, so that no commit can begin unnoticed.
	data := t.dataFolderIn(folder)
	if err := data.RemoveStagingMarker(ctx); err != nil {
		return fmt.Errorf("stop the commit: %w", err)
	}
	text, err := t.readFile(ctx, data.StagedPath(commitIntentFileName))
	if isMissingOrOutsideRoots(err) {
		return data.RemoveJobFiles(ctx, nil, false)
	}

	intent := &commitIntent{}
	if err := cmp.Or(err, json.Unmarshal(text, intent), t.checkMarkerNames(intent)); err != nil {
		return fmt.Errorf("read the staged commit intent for %s: %w", t.folderOrURL, err)
	}

	outcome, err := t.fencePendingCommit(ctx, intent.epochClaim)
	if err != nil {
		return fmt.Errorf("stop the commit: %w", err)
	}
	return t.cleanUpAfterCommit(ctx, data, intent, outcome)
}

// isMissingOrOutsideRoots reports whether err means that a path doesn't exist or lies outside the worker's roots. In
// both cases, this worker can't have written a file there.
func isMissingOrOutsideRoots(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) || errors.As(err, new(*dataroots.DeniedPathError))
}

// findTableFolder returns the table's folder, for use as the argument of dataFolderPath. If an Iceberg job has no plan,
// findTableFolder looks the folder up.
func (t *TableSink) findTableFolder(ctx context.Context) (string, error) {
	if t.plannedTable != nil || !t.isIceberg() {
		return t.plannedTable.GetFolder(), nil
	}
	s, err := t.loadCurrentSnapshot(ctx)
	if err != nil {
		return "", err
	} else if s != nil {
		return s.Folder, nil
	}
	return t.tableLog.FolderForNewTable(ctx)
}

// fencePendingCommit forces a decision on a commit that may still be under way, and returns the outcome. It tries to
// make an empty commit from the same epoch; only one of the two can succeed. It doesn't create a missing table.
func (t *TableSink) fencePendingCommit(ctx context.Context, c epochClaim) (commitOutcome, error) {
	s, err := t.loadCurrentSnapshot(ctx)
	if err != nil || s == nil {
		return outcomeUnknown, err
	}

	fence := &lake.Change{WriterName: c.WriterName, ExpectedLastEpoch: &c.PreviousEpoch, Epoch: c.fencingEpoch(), BaseSnapshot: s}
	if err := t.tableLog.Commit(ctx, fence); err != nil {
		return outcomeUnknown, err
	}
	last, err := t.lastCommittedEpoch(ctx, c.WriterName)
	return c.outcomeAtEpoch(last), err
}

// cleanUpAfterCommit removes the staging folder of a commit that has begun. It also removes the files that, given the
// commit's outcome, the table can't need.
func (t *TableSink) cleanUpAfterCommit(
	ctx context.Context, data sink.TableFolder, intent *commitIntent, outcome commitOutcome,
) error {
	var err error
	if outcome == outcomeCommitted {
		err = data.Remove(ctx, intent.ObsoleteMarkerFiles)
	} else if outcome == outcomeRejected && intent.BookmarkMarkerFile != "" {
		err = data.Remove(ctx, []string{intent.BookmarkMarkerFile})
	}
	if err != nil {
		return fmt.Errorf("remove the job's temporary files: %w", err)
	}

	tableMayNeedFiles := outcome != outcomeRejected
	if err := data.RemoveJobFiles(ctx, intent.Files, tableMayNeedFiles); err != nil {
		return fmt.Errorf("remove the job's temporary files: %w", err)
	}
	return nil
}
