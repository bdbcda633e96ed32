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

// grows reports whether the stream accepts new columns. A stream that writes CSV files doesn't, because all files
// of a folder need the same header.
func (d *driver) grows() bool {
	return len(d.plan.GetKept()) == 0 && d.job.GetPlan().GetFileEncoding().GetFormat() != pb.Format_FORMAT_CSV
}

// planFor returns the stream's plan and job context for new input columns. If columns is nil, it returns the
// original plan and job context.
func (s *step) planFor(ctx context.Context, columns []*workpb.Column) (*workpb.StreamStep, *workpb.JobContext, error) {
	if len(columns) == 0 {
		return s.plan, s.job, nil
	}
	grown, err := s.deps.Grow(ctx, columns)
	if err != nil {
		return nil, nil, err
	}
	plan := proto.CloneOf(s.plan)
	job := proto.CloneOf(s.job)
	plan.Rows = grown.GetRows()
	plan.Stateful = grown.GetStateful()
	job.Plan.Columns = columns
	return plan, job, nil
}

// newDriver returns a driver whose plan matches the input columns recorded in a checkpoint. The checkpoint may be
// nil. A job's first lease always uses the job's own plan, because its checkpoint comes from another job.
func (s *step) newDriver(ctx context.Context, a *processor.Attempt, from *checkpoint) (*driver, error) {
	var columns []*workpb.Column
	if from != nil && a.Position > 0 {
		columns = from.head.Grown
	}
	plan, job, err := s.planFor(ctx, columns)
	if err != nil {
		return nil, err
	}
	k := newDriver(plan, job)
	k.planned = s.plan
	k.grown = columns
	return k, nil
}

// growth examines the error with which a source has stopped. If the source needs new columns, growth returns these
// columns. It returns any other error unchanged.
func growth(err error) ([]*workpb.Column, error) {
	if needs, is := errors.AsType[*sources.NeedsColumns](err); is {
		return needs.Columns, nil
	}
	return nil, err
}

// mayGrow reports whether the driver has finished the records that precede a new schema, and so can switch to new
// columns. The argument is the number of bytes in the buffer. Records that are held during an outage are left to
// the next driver, because only later records can show whether the outage is over.
func (l *lease) mayGrow(waiting int64) bool {
	q := l.crew.queue
	return q.Len() == 0 && waiting == 0 || q.Outage().Records > 0 && q.Ready() == 0
}

// grow makes this lease the driver's last, and tells the user which columns change.
func (l *lease) grow(columns []*workpb.Column) {
	const most = 1000 // in bytes
	var changed []string
	for _, c := range columns {
		if format.Find(l.job.GetPlan().GetColumns(), c.GetName()).GetType() != c.GetType() {
			changed = append(changed, jobspec.SQLName(c.GetName())+" "+c.GetType())
		}
	}
	l.grown = columns
	l.outgrown = true
	l.announce(note.SchemaChanged.New("columns", protocol.Clip(strings.Join(changed, ", "), most)))
}

// announce shows a note at once, and keeps it for the job's summary.
func (l *lease) announce(n *pb.Note) {
	if l.a.Note != nil {
		l.a.Note(n)
	}
	l.show(n)
}

// fit rebuilds an executor's steps if the driver's input columns have changed. It must not be called while a bundle
// is running.
func (v *server) fit(ctx context.Context, columns []*workpb.Column) (err error) {
	if slices.EqualFunc(v.grown, columns, func(a, b *workpb.Column) bool { return proto.Equal(a, b) }) {
		return nil
	}
	plan, job, err := v.of.planFor(ctx, columns)
	if err != nil {
		return err
	}
	err = v.stateless.close()
	v.plan = plan
	v.job = job
	v.grown = columns
	v.rows = nil
	v.partial = nil
	return errors.Join(err, v.open(v.of.stepMaker(v.tables)))
}
