package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A SQL job restarts from the beginning if its inferred column types prove too narrow, or if both copies of an output
// on shuffle servers are lost. The job keeps its ID, but all its outputs are deleted, and the outcomes of its earlier
// leases are refused.

// mayRestartJob reports whether an attempt at the batch can make its job restart with wider column types.
func (b *batch) mayRestartJob() bool {
	return b.processesRecords() && b.stage.job.MayRestartWithWiderTypes()
}

// requestsWiderTypes reports whether an attempt failed because a guessed column type was too narrow.
func requestsWiderTypes(o *workpb.Outcome) bool {
	return o.Class == model.ClassFatal && len(o.Failure.GetWidenings()) > 0
}

// mayRestartForWiderTypes reports whether the job should restart if this lease asks for wider column types. It doesn't
// restart for a speculated lease, whose failure doesn't count. Nor does it restart for a batch beyond a LIMIT, which
// must not change the types of the result.
func (ls *lease) mayRestartForWiderTypes() bool {
	return !ls.hasSpeculativeAttempts && ls.batch.mayRestartJob() && !ls.batch.mayBeBeyondRowLimit()
}

// endLeaseAndRestartJob ends an attempt whose outcome makes its job start again, and restarts the job.
func (l *Ledger) endLeaseAndRestartJob(lease *lease, o *workpb.Outcome, fact *facts.JobRestarted) {
	job := lease.batch.stage.job
	l.endLease(lease, endReported, "")
	job.unloggedSlotTime.Discarded += lease.slotTime(o.Elapsed.AsDuration())
	l.restartJob(job, fact)
}

// restartJob starts a job again from the beginning. The caller sets only the cause in the fact, and restartJob fills in
// the other fields.
func (l *Ledger) restartJob(job *job, fact *facts.JobRestarted) {
	l.cancelAllBatches(job, "the job starts again")
	l.dropOutputsOfStages(job.Stages)
	l.dropOutputs(job.DeadLetters.DoneRanges.List, 0, endOfInput)

	fact.Job = uint64(job.ID)
	fact.SlotTime = l.takeUnloggedSlotTime(job)
	fact.LastBatchNumber = job.lastBatchNumber
	l.logFact(fact)

	job.deadLettersSpilledUpTo = 0
	job.resultSentUpTo = 0
	job.outputMigrations = nil
	l.dropStaleShuffleCopies(job)
	job.history.ResetForRestart()

	l.releaseEndedAndStartNextStages(job, job.openStages...)
	l.needsOfferToAllWorkers = true
	l.requeueJob(job)
	l.notifyJobChanged(job.ID)
}

// dropOutputsOfStages deletes the outputs of a job that starts again. It deletes objects by name and not by folder,
// because the new run uses the same folders in the store.
func (l *Ledger) dropOutputsOfStages(stages []*state.Stage) {
	for _, durable := range stages {
		l.dropOutputs(durable.DoneRanges.List, 0, endOfInput)
	}
}
