package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// mayRestart reports whether an attempt at the batch can make its job start again.
func (b *batch) mayRestart() bool { return b.ofRecords() && b.stage.job.MayRestartWithWiderTypes() }

// asksForWiderTypes reports whether an attempt failed because a guessed column type was too narrow.
func asksForWiderTypes(o *workpb.Outcome) bool {
	return o.Class == model.ClassFatal && len(o.Failure.GetWidenings()) > 0
}

// restartsJob reports whether the job should restart if this lease asks for wider column types. It doesn't restart
// for a duplicate lease, whose failure doesn't count. Nor does it restart for a batch beyond a LIMIT, which must
// not change the types of the result.
func (ls *lease) restartsJob() bool {
	return !ls.duplicate && ls.batch.mayRestart() && !ls.batch.unneeded()
}

// restartAfter ends an attempt whose outcome makes its job start again, and restarts the job.
func (l *Ledger) restartAfter(lease *lease, o *workpb.Outcome, f *facts.JobRestarted) {
	job := lease.batch.stage.job
	l.end(lease, reported, "")
	job.time.Discarded += lease.slotTime(o.Elapsed.AsDuration())
	l.restart(job, f)
}

// restart starts a job again from the beginning. The caller sets only the cause in the fact f, and restart fills in
// the other fields.
func (l *Ledger) restart(job *job, f *facts.JobRestarted) {
	l.cancelAll(job, "the job starts again")
	l.dropStages(job.Stages)
	l.dropOutputs(job.DeadLetters.DoneRanges.List, 0, endOfInput)
	f.Job = uint64(job.ID)
	f.Time = l.takeSlotTime(job)
	f.Numbered = job.lastBatch
	l.record(f)
	job.lettersSpilled = 0
	job.sent = 0
	job.migrations = nil
	l.dropLosingCopies(job)
	job.history.ResetForRestart()
	l.updateOpenStages(job, job.openStages...)
	l.newWork = true
	l.requeue(job)
	l.notifyJob(job.ID)
}

// dropStages deletes the outputs of a job that starts again. It deletes objects by name and not by folder, because
// the new run uses the same folders in the store.
func (l *Ledger) dropStages(stages []*state.Stage) {
	for _, durable := range stages {
		l.dropOutputs(durable.DoneRanges.List, 0, endOfInput)
	}
}
