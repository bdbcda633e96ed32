package tables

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
	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

const (
	// intentName is the name of the commit intent's file in the staging folder.
	intentName = "record"
	// maxIntentBytes is the maximum number of bytes read from a commit intent.
	maxIntentBytes = 1 << 30
)

// commitIntent describes a commit that has begun. Discard gets its information from the intent, because Discard may run
// without the job's plan.
type commitIntent struct {
	claim
	Files []*workpb.OutputFile
	// Marker is the marker file of the commit's bookmark. Ended lists the marker files that this commit
	// supersedes.
	Marker string   `json:"Marker"`
	Ended  []string `json:"Ended"`
}

func (t *Table) draft() *workpb.BookmarkDraft { return t.job.GetPlan().GetBookmark() }

// Mark implements sink.Target. The marker ends with the writer's current epoch, which the job's commit will
// follow; see claim.
func (t *Table) Mark(ctx context.Context) (string, error) {
	after, err := t.lastEpoch(ctx, t.writer())
	if err != nil {
		return "", err
	}
	if err := t.checkConditionalWrites(ctx); err != nil {
		return "", err
	}
	return t.data().Mark(ctx, "_"+strconv.FormatInt(after, 10))
}

// intentOf returns the commit intent for a commit list. It validates the list, which comes from another worker.
func (t *Table) intentOf(list *workpb.CommitList) (*commitIntent, error) {
	_, text, _ := strings.Cut(t.job.GetPlan().GetSinkMarker(), "_")
	after, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		return nil, processor.Fatal("the plan has no marker for the table %s: run the job again", t.name)
	}
	intent := &commitIntent{claim: claim{Writer: t.writer(), After: after, Stamp: t.job.GetRetryNumber() + 1}}
	if m := t.draft().GetMarker(); m != nil {
		intent.Stamp = markerStamp(m)
		intent.Marker = markerName(m)
	}
	for _, file := range list.GetFiles() {
		intent.Files = append(intent.Files, &workpb.OutputFile{Aside: file.GetAside(), Name: file.GetName()})
	}
	for _, name := range list.GetRemove() {
		intent.Ended = append(intent.Ended, string(name))
	}
	return intent, cmp.Or(t.checkMarkerNames(intent), t.data().Verify(list.GetFiles()))
}

// Place implements sink.Target.
func (t *Table) Place(ctx context.Context, list *workpb.CommitList) error {
	intent, err := t.intentOf(list)
	if err != nil {
		return err
	}
	if t.changesNothing(list) {
		return t.Discard(ctx)
	}
	if err := t.stage(ctx, intent); err != nil {
		return err
	}
	failed := t.commit(ctx, intent, list.GetFiles())
	// Read the outcome even if the commit failed, because another try may have succeeded.
	last, err := t.lastEpoch(ctx, intent.Writer)
	if err != nil {
		return t.inDoubt(cmp.Or(failed, err), intent)
	}
	outcome := intent.outcome(last)
	if outcome == open {
		return cmp.Or(failed, fmt.Errorf("the table %s doesn't show the commit that it has taken", t.name))
	}
	if err := cmp.Or(t.data().Unmark(ctx), t.clear(ctx, t.data(), intent, outcome)); err != nil || outcome == won {
		return err
	}
	if t.draft() != nil {
		return bookmark.ErrMovedOn
	}
	return processor.Fatal("the job was given up before its commit to %s: run it again", t.name)
}

// inDoubt adds advice to the error of a commit whose outcome can't be read. A job with a bookmark needs no advice,
// because the next job finds out the outcome.
func (t *Table) inDoubt(err error, intent *commitIntent) error {
	if t.draft() != nil || len(intent.Files) == 0 {
		return err
	}
	text := fmt.Sprintf("the table may have the job's rows: before you run it again, see whether the table reads the file %s", path.Base(intent.Files[0].GetName()))
	if failed, ok := errors.AsType[*processor.Failure](err); ok {
		return processor.Fail(failed.Class, "%v; %s", err, text)
	}
	return fmt.Errorf("%w; %s", err, text)
}

// changesNothing reports whether a commit would only add an empty version to the table.
func (t *Table) changesNothing(list *workpb.CommitList) bool {
	replaces := sink.ModeOf(t.job) == pb.IfExists_IF_EXISTS_OVERWRITE || t.job.GetRepairMode() == workpb.RepairMode_REPAIR_MODE_REPLACE
	return len(list.GetFiles()) == 0 && t.planned.GetId() != "" && t.draft() == nil && !replaces
}

// stage writes a commit's intent to the staging folder. An existing intent is never replaced, because its commit
// may still be under way.
func (t *Table) stage(ctx context.Context, intent *commitIntent) error {
	text, _ := json.Marshal(intent) // can't fail: the intent has only plain values
	path := t.data().Staged(intentName)
	err := lake.In(t.roots).Create(ctx, path, text)
	if !errors.Is(err, fs.ErrExist) {
		return err
	}
	if first, err := t.read(ctx, path); err != nil || bytes.Equal(first, text) {
		return err
	}
	return processor.Fatal("an earlier try has begun to commit other files of this job to %s: see whether the table has its rows, and otherwise run the job again", t.name)
}

func (t *Table) read(ctx context.Context, path string) ([]byte, error) {
	file, err := lake.In(t.roots).Open(ctx, path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return io.ReadAll(io.NewSectionReader(file, 0, min(file.Size(), maxIntentBytes)))
}

// commit gives the files of a staged commit intent their final names, and then tries to add them to the table's
// log.
func (t *Table) commit(ctx context.Context, intent *commitIntent, files []*workpb.OutputFile) error {
	if err := t.data().Publish(ctx, files); err != nil {
		return err
	}
	columns, err := t.columnsOf(files)
	if err != nil {
		return err
	}
	change, err := t.adding(ctx, columns, files)
	if err != nil {
		return err
	}
	change.Writer = intent.Writer
	change.After = &intent.After
	change.Epoch = intent.epoch()
	// Discard has no log to compete in while there is no table. So check the marker again once the table was read.
	if t.planned.GetId() == "" {
		change.Check = func(ctx context.Context) error { return t.data().Publish(ctx, nil) }
	}
	if err := cmp.Or(t.checkEmpty(ctx, change.Base), t.chooseReplaced(ctx, change)); err != nil {
		return err
	}
	if err := t.proposeMarker(ctx, change); err != nil {
		return err
	}
	return t.log.Commit(ctx, change)
}

// columnsOf returns the table columns that can read all files of the job's attempts.
func (t *Table) columnsOf(files []*workpb.OutputFile) (all []lake.Field, _ error) {
	for _, file := range files {
		own := fromProto(file.GetColumns())
		if own == nil {
			continue
		} else if all == nil {
			all = own
		}
		united, ok := lake.Unite(all, own)
		if !ok {
			return nil, errColumnsDiffer()
		}
		all = united
	}
	if all == nil {
		return fromProto(t.planned.GetColumns()), nil
	}
	return all, nil
}

// adding returns the change that adds published files to the table's current snapshot. The files were written for the
// given columns, which are nil if there are no files and the result's columns are unknown.
func (t *Table) adding(ctx context.Context, columns []lake.Field, files []*workpb.OutputFile) (_ *lake.Change, err error) {
	c := &lake.Change{Folder: t.planned.GetFolder(), Columns: columns}
	for _, name := range t.partitionBy() {
		if at := lake.IndexOf(columns, name); at >= 0 {
			c.PartitionBy = append(c.PartitionBy, columns[at].Name)
		}
	}
	c.Base, err = t.current(ctx)
	switch {
	case err != nil:
		return nil, err
	case t.planned.GetId() != "" && (c.Base == nil || c.Base.ID != t.planned.GetId()):
		return nil, processor.Fatal("the table %s was removed or replaced while the job ran: run the job again", t.name)
	case c.Base == nil && columns == nil:
		return nil, processor.Fatal("the result has no rows, so the columns of the new table %s are unknown: declare the last stage's columns, as with --columns", t.name)
	case c.Base != nil && columns != nil && !t.takes(c):
		return nil, t.errAltered()
	}
	// A stream's last epoch may have been written for more columns than its plan has.
	if c.Base != nil && !t.TakesResultColumns() && lake.Holds(c.Base.Columns, columns) {
		c.Columns = c.Base.Columns
	}
	c.Add, err = t.describeFiles(ctx, c.Columns, files)
	return c, source.ReportFailure(ctx, err)
}

func (t *Table) errAltered() error {
	return processor.Fatal("another writer has given the table %s other columns, partitions or another folder while the job ran: run the job again", t.name)
}

func (t *Table) partitionBy() []string { return t.job.GetPlan().GetFileEncoding().GetPartitionBy() }

// takes reports whether the files of c can be added to c's base snapshot.
func (t *Table) takes(c *lake.Change) bool {
	isSamePlace := slices.EqualFunc(c.Base.PartitionBy, c.PartitionBy, sqlname.Equal) && t.dataPath(c.Base.Folder) == t.dataPath(c.Folder)
	if t.TakesResultColumns() || lake.Holds(c.Base.Columns, c.Columns) {
		return isSamePlace
	}
	// Add no column that another writer has dropped since planning.
	hasPlanned := t.planned.GetId() == "" || lake.Holds(c.Base.Columns, fromProto(t.planned.GetColumns()))
	return isSamePlace && c.Base.IsOwn && hasPlanned
}

// Discard implements sink.Target. It needs no plan.
func (t *Table) Discard(ctx context.Context) error {
	if t.job.GetPlanOnly() {
		return nil
	}
	folder, err := t.findFolder(ctx)
	if err != nil {
		return err
	}
	data := t.dataIn(folder)
	if err := data.Unmark(ctx); err != nil {
		return fmt.Errorf("stop the commit: %w", err)
	}
	text, err := t.read(ctx, data.Staged(intentName))
	if isAbsent(err) {
		return data.Clear(ctx, nil, false)
	}
	intent := &commitIntent{}
	if err := cmp.Or(err, json.Unmarshal(text, intent), t.checkMarkerNames(intent)); err != nil {
		return fmt.Errorf("read the record of the commit to %s: %w", t.name, err)
	}
	outcome, err := t.decide(ctx, intent.claim)
	if err != nil {
		return fmt.Errorf("stop the commit: %w", err)
	}
	return t.clear(ctx, data, intent, outcome)
}

// isAbsent reports whether err means that a path doesn't exist or lies outside the worker's roots. In both cases,
// this worker can't have written a file there.
func isAbsent(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) || errors.As(err, new(*roots.Outside))
}

// findFolder returns the table's folder, for use as the argument of dataPath. If an Iceberg job has no plan,
// findFolder looks the folder up.
func (t *Table) findFolder(ctx context.Context) (string, error) {
	if t.planned != nil || !t.isIceberg() {
		return t.planned.GetFolder(), nil
	}
	s, err := t.current(ctx)
	if err != nil {
		return "", err
	} else if s != nil {
		return s.Folder, nil
	}
	return t.log.NewFolder(ctx)
}

// decide settles a commit whose outcome is still open, and returns the outcome. It tries to make an empty commit
// in that commit's place; only one of the two can succeed. If the table doesn't exist, decide doesn't create it.
func (t *Table) decide(ctx context.Context, c claim) (outcome, error) {
	s, err := t.current(ctx)
	if err != nil || s == nil {
		return unknown, err
	}
	if err := t.log.Commit(ctx, &lake.Change{Writer: c.Writer, After: &c.After, Epoch: c.fence(), Base: s}); err != nil {
		return unknown, err
	}
	last, err := t.lastEpoch(ctx, c.Writer)
	return c.outcome(last), err
}

// clear removes the staging folder of a commit that has begun. It also removes the files that, given the commit's
// outcome, the table can't need.
func (t *Table) clear(ctx context.Context, data sink.TableFolder, intent *commitIntent, o outcome) (err error) {
	if o == won {
		err = data.Remove(ctx, intent.Ended)
	} else if o == lost && intent.Marker != "" {
		err = data.Remove(ctx, []string{intent.Marker})
	}
	if err == nil {
		err = data.Clear(ctx, intent.Files, o != lost)
	}
	if err != nil {
		return fmt.Errorf("remove the files of attempts: %w", err)
	}
	return nil
}
