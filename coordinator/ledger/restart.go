package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/factsv1"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// mayRestart reports whether an attempt at the batch can make its job start again.
func (t *batch) mayRestart() bool { return t.ofRecords() && t.stage.job.MayRestart() }

// asksForWiderTypes reports whether an attempt failed because a guessed column type was too narrow.
func asksForWiderTypes(o *workpb.Outcome) bool {
	return o.Class == plan.ClassFatal && len(o.Failure.GetWidenings()) > 0
}

// restartsJob reports whether the job should restart if this lease asks for wider column types. It doesn't restart
// for a duplicate lease, whose failure doesn't count. Nor does it restart for a batch beyond a LIMIT, which must
// not change the types of the result.
func (x *lease) restartsJob() bool {
	return !x.duplicate && x.batch.mayRestart() && !x.batch.unneeded()
}

// restart ends an attempt, and starts its job again from the beginning. The caller sets only the cause in the fact
// f, and restart fills in the other fields.
func (l *Ledger) restart(x *lease, o *workpb.Outcome, f *facts.JobRestarted) {
	j := x.batch.stage.job
	l.end(x, reported, "")
	j.time.Refused += x.slotTime(o.Elapsed.AsDuration())
	l.cancelAll(j, "the job starts again")
	l.dropStages(j.Stages)
	l.dropOutputs(j.Letters.Done.List, 0, endOfInput)
	f.Job, f.Time, f.Numbered = uint64(j.ID), l.takeSlotTime(j), j.lastBatch
	l.record(f)
	j.lettersPacked, j.sent, j.handOvers = 0, 0, nil
	j.chronicle.Restart()
	l.updateOpenStages(j, j.openStages...)
	l.newWork = true
	l.requeue(j)
}

// dropStages deletes the outputs of a job that starts again. It deletes objects by name and not by folder, because
// the new run uses the same folders in the store.
func (l *Ledger) dropStages(stages []*state.Stage) {
	for _, g := range stages {
		l.dropOutputs(g.Done.List, 0, endOfInput)
	}
}
