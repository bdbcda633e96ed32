package ledger

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	facts "github.com/millrace/millrace/internal/factsv1"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// mayRestart reports whether an attempt at the task can make its job start again.
func (t *task) mayRestart() bool { return t.ofRecords() && t.work.job.MayRestart() }

// asksForWiderTypes reports whether an attempt failed because a guessed column type was too narrow.
func asksForWiderTypes(o *workpb.Outcome) bool {
	return o.Class == plan.ClassFatal && len(o.Failure.GetWidenings()) > 0
}

// restartsJob reports whether the lease's request for wider types is granted. A duplicate's failure
// doesn't count, and a batch beyond a LIMIT must not change the types of the result.
func (x *lease) restartsJob() bool {
	return !x.duplicate && x.task.mayRestart() && !x.task.unneeded()
}

// restart starts a job again with the wider column types that an attempt asks for.
func (l *Ledger) restart(x *lease, o *workpb.Outcome) {
	j := x.task.work.job
	l.end(x, reported, "")
	j.time.Refused += x.slotTime(o.Elapsed.AsDuration())
	l.cancelAll(j, "the job starts again with wider types")
	for _, g := range j.Stages {
		l.dropOutputs(g.Done.List, 0, endOfInput) // by name: the new run uses the same store folders
	}
	l.dropOutputs(j.Letters.Done.List, 0, endOfInput)
	cause := &pb.Failure{Widenings: o.Failure.Widenings}
	l.record(&facts.JobRestarted{Job: uint64(j.ID), Cause: cause, Time: l.takeSlotTime(j), Numbered: j.batches})
	j.lettersPacked, j.sent = 0, 0
	j.chronicle.Restart()
	l.openStages(j, j.works...)
	l.newWork = true
	l.requeue(j)
}
