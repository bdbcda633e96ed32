package stream

import (
	"context"
	"errors"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stream without state gains columns when the schemas of its messages gain fields. The source stops before the
// first message that needs different columns. The driver finishes the earlier messages, writes a checkpoint that
// lists the new columns, and ends. The next driver and its executors plan their steps again for these columns. The
// coordinator keeps the original plan.

// allowsSchemaEvolution reports whether the stream accepts new columns. A stream that writes CSV files doesn't, because
// all files of a folder need the same header.
func (d *driver) allowsSchemaEvolution() bool {
	return len(d.plan.GetKept()) == 0 && d.job.GetPlan().GetFileEncoding().GetFormat() != pb.Format_FORMAT_CSV
}

// planForColumns returns the stream's plan and job context for new input columns. If columns is nil, it returns the
// original plan and job context.
func (s *streamStep) planForColumns(ctx context.Context, columns []*workpb.Column) (*workpb.StreamStep, *workpb.JobContext, error) {
	if len(columns) == 0 {
		return s.plan, s.job, nil
	}
	replanned, err := s.deps.ReplanForColumns(ctx, columns)
	if err != nil {
		return nil, nil, err
	}
	plan := proto.CloneOf(s.plan)
	job := proto.CloneOf(s.job)
	plan.Rows = replanned.GetRows()
	plan.Stateful = replanned.GetStateful()
	job.Plan.Columns = columns
	return plan, job, nil
}

// newDriverForCheckpoint returns a driver whose plan matches the input columns recorded in a checkpoint. The checkpoint
// may be nil. A job's first lease always uses the job's own plan, because its checkpoint comes from another job.
func (s *streamStep) newDriverForCheckpoint(ctx context.Context, a *processor.Attempt, from *checkpointReader) (*driver, error) {
	var columns []*workpb.Column
	if from != nil && a.StartPosition > 0 {
		columns = from.progress.EvolvedColumns
	}
	plan, job, err := s.planForColumns(ctx, columns)
	if err != nil {
		return nil, err
	}
	d := newDriver(plan, job)
	d.originalPlan = s.plan
	d.evolvedColumns = columns
	return d, nil
}

// asSchemaChange examines the error with which a source has stopped. If the source needs new columns, it returns these
// columns. It returns any other error unchanged.
func asSchemaChange(err error) ([]*workpb.Column, error) {
	if change, is := errors.AsType[*sources.SchemaChangeError](err); is {
		return change.Columns, nil
	}
	return nil, err
}

// canEvolveSchema reports whether the driver has finished the records that precede a new schema, and so can switch to
// new columns. Records that are held during an outage are left to the next driver, because only later records can show
// whether the outage is over.
func (l *leasedDriver) canEvolveSchema(bufferedBytes int64) bool {
	q := l.pool.queue
	isCaughtUp := q.Len() == 0 && bufferedBytes == 0
	return isCaughtUp || (q.Outage().HeldRecords > 0 && q.ReadyCount() == 0)
}

// beginSchemaEvolution makes this lease the driver's last, and notifies the user which columns change.
func (l *leasedDriver) beginSchemaEvolution(columns []*workpb.Column) {
	const maxNoteBytes = 1000
	var changed []string
	for _, c := range columns {
		if format.FindColumn(l.job.GetPlan().GetColumns(), c.GetName()).GetType() != c.GetType() {
			changed = append(changed, jobspec.QuoteIdentifierIfNeeded(c.GetName())+" "+c.GetType())
		}
	}
	l.evolvedColumns = columns
	l.hasSchemaChanged = true
	l.logAndSaveNote(note.SchemaChanged.New("columns", protocol.Truncate(strings.Join(changed, ", "), maxNoteBytes)))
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
	err = srv.statelessSteps.close()
	srv.plan = plan
	srv.job = job
	srv.evolvedColumns = columns
	srv.rowSteps = nil
	srv.partialAggSteps = nil
	return errors.Join(err, srv.open(srv.streamStep.stepFactory(srv.lookupTables)))
}
