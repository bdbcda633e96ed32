package stream

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stream's columns grow when the schemas of its messages gain fields, or when a record doesn't fit the inferred columns
// (state_growth.go). In both cases, the driver finishes the earlier records, writes a checkpoint that lists the new
// columns, and ends. The next driver and its executors plan their steps again for these columns, and the driver casts
// the state to the new types. The coordinator keeps the original plan.
//
// The columns therefore change only at checkpoints, so a replay reads each record as the first run did.

// allowsSchemaEvolution reports whether the stream accepts whatever columns a new schema has. Any other stream grows only
// as its records require, because each change must be checked against its state or its CSV header.
func (d *driver) allowsSchemaEvolution() bool {
	return len(d.plan.GetKept()) == 0 && d.job.GetPlan().GetFileEncoding().GetFormat() != pb.Format_FORMAT_CSV
}

// planForColumns returns the stream's plan and job context for new input columns. If columns is nil, it returns the
// original plan and job context.
func (s *streamStep) planForColumns(ctx context.Context, columns []*workpb.Column) (*workpb.StreamStep, *workpb.JobContext, error) {
	if len(columns) == 0 {
		return s.plan, s.job, nil
	}
	replanned, _, err := s.deps.ReplanForColumns(ctx, columns)
	if err != nil {
		return nil, nil, fmt.Errorf("the job doesn't fit the new columns of its input: %w", err)
	}
	plan := streamStepOf(replanned)
	plan.Start = s.plan.GetStart()
	plan.Since = s.plan.Since
	plan.Folders = s.plan.GetFolders()
	plan.KeepsLate = s.plan.GetKeepsLate()
	job := proto.CloneOf(s.job)
	job.Plan.Columns = columns
	job.Plan.ResultColumns = replanned.GetResultColumns()
	return plan, job, nil
}

func streamStepOf(plan *workpb.Plan) *workpb.StreamStep {
	return plan.GetStages()[0].GetSteps()[0].GetStream()
}

// newDriverForCheckpoint returns a driver whose plan matches the input columns recorded in a checkpoint. The checkpoint
// may be nil.
func (s *streamStep) newDriverForCheckpoint(ctx context.Context, a *processor.Attempt, from *checkpointReader) (*driver, error) {
	var columns []*workpb.Column
	if from != nil {
		columns = from.progress.EvolvedColumns
	}
	isFromOtherJob := a.StartPosition == 0
	if isFromOtherJob {
		columns = inheritGrownColumns(s.job.GetPlan().GetColumns(), columns)
	}
	plan, job, err := s.planForColumns(ctx, columns)
	if err != nil && isFromOtherJob && ctx.Err() == nil { // this job's query doesn't fit the other job's columns
		columns = nil
		plan, job, err = s.planForColumns(ctx, columns)
	}
	if err != nil {
		return nil, err
	}

	d := newDriver(plan, job)
	d.originalPlan = s.plan
	d.originalColumns = format.ColumnNames(s.job.GetPlan().GetColumns())
	d.evolvedColumns = columns
	d.growth = growthState{replan: s.deps.ReplanForColumns, needsBookmarkCopy: len(columns) > 0, refusals: map[string]string{}}
	return d, nil
}

// inheritGrownColumns returns a job's columns, together with what the job that it replaces has inferred since it was
// planned. It returns nil if that changes nothing. Declared types take precedence.
func inheritGrownColumns(own, grown []*workpb.Column) []*workpb.Column {
	inherited := slices.DeleteFunc(slices.Clone(grown), func(c *workpb.Column) bool {
		planned := format.FindColumn(own, c.GetName())
		isDeclared := planned != nil && !planned.GetGuessed()
		return !c.GetGuessed() || isDeclared || planned.GetType() == c.GetType()
	})
	if len(inherited) == 0 {
		return nil
	}
	return format.WithColumns(own, inherited)
}

// asSchemaChange examines the error with which a source has stopped. If the source needs new columns, it returns these
// columns. It returns any other error unchanged.
func asSchemaChange(err error) ([]*workpb.Column, error) {
	if change, is := errors.AsType[*sources.SchemaChangeError](err); is {
		return change.Columns, nil
	}
	return nil, err
}

// isQueueSettled reports whether the driver has finished the queued records, and so can switch to new columns. Records
// that are held during an outage are left to the next driver, because only later records can show whether the outage is
// over.
func (d *driver) isQueueSettled() bool {
	return d.pool.queue.Len() == 0 || d.isQueueHeld()
}

func (d *driver) isQueueHeld() bool {
	return d.pool.queue.Outage().HeldRecords > 0 && d.pool.queue.ReadyCount() == 0
}

// canEvolveSchema reports whether the driver has finished the records that precede a new schema.
func (l *leasedDriver) canEvolveSchema(bufferedBytes int64) bool {
	return l.pool.queue.Len() == 0 && bufferedBytes == 0 || l.isQueueHeld()
}

// beginSchemaEvolution makes this lease the driver's last, and notifies the user which columns change.
func (l *leasedDriver) beginSchemaEvolution(columns []*workpb.Column) {
	const maxNoteBytes = 1000
	l.evolvedColumns = columns
	l.hasSchemaChanged = true
	if changed := changedColumns(l.job.GetPlan().GetColumns(), columns); len(changed) > 0 {
		l.logAndSaveNote(note.SchemaChanged.New("columns", protocol.Truncate(format.DeclareColumns(changed), maxNoteBytes)))
	}
}

// changedColumns returns the columns that are new, or have a new type.
func changedColumns(before, after []*workpb.Column) []*workpb.Column {
	return slices.DeleteFunc(slices.Clone(after), func(c *workpb.Column) bool {
		return format.FindColumn(before, c.GetName()).GetType() == c.GetType()
	})
}

// logAndSaveNote logs a note at once, and keeps it for the job's summary.
func (l *leasedDriver) logAndSaveNote(n *pb.Note) {
	if l.attempt.EmitNote != nil {
		l.attempt.EmitNote(n)
	}
	l.logNote(n)
}

// rebuildForColumns rebuilds an executor's steps if the driver's input columns have changed. It must not be called
// while a bundle is running.
func (srv *executorServer) rebuildForColumns(ctx context.Context, columns []*workpb.Column) (err error) {
	if slices.EqualFunc(srv.evolvedColumns, columns, func(a, b *workpb.Column) bool { return proto.Equal(a, b) }) {
		return nil
	}
	plan, job, err := srv.streamStep.planForColumns(ctx, columns)
	if err != nil {
		return err
	}
	running := runningSteps{}
	running.detach(srv.plan.GetRows(), srv.rowSteps)
	err = srv.statelessSteps.close()
	srv.plan = plan
	srv.job = job
	srv.evolvedColumns = columns
	srv.rowSteps = nil
	srv.partialAggSteps = nil
	srv.eventTimeSteps = nil
	openErr := srv.open(running.reuseOr(srv.streamStep.stepFactory(srv.lookupTables)))
	return errors.Join(err, openErr, running.close())
}
