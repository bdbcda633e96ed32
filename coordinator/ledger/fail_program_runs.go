package ledger

import (
	"strconv"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A run is one process of a program for one item: a file, a line or a value. If a run fails, its item is blamed.
// So the run is repeated only if the job sets a number of retries, or once on another host (see
// mayTryElsewhere). The item is never bisected, and the breaker ignores the failure. The item is dead-lettered, and the
// other runs continue.
//
// If a job has a limit on bad records, failed runs count against that limit. Any other job may have any number of
// failed runs, but fails if its result would be misleading: see runsFault.
//
// An incremental job runs the items that have failed in the run before after all others. If they fail again, they
// count against no limit, so that they never keep new input out of the output. Neither do the unfinished items of a
// continued job whose input has changed since: they are left to the next run, so that the finished ones are committed.

// firstRuns is the threshold for stopping a job early. The job stops if this many runs at the start of a stage
// have all failed.
const firstRuns = 20

// failedAsRun reports whether an error means that a run of the batch's program has failed.
func (batch *batch) failedAsRun(e attemptError) bool {
	// Only these classes of failure come from the program. The other classes blame the worker.
	ofProgram := verdict.Policies[e.class].Bisects || e.class == plan.ClassFatal
	return batch.stage.plan.GetRuns() != nil && e.failure.GetFailedRun() && ofProgram
}

// repeatsRun reports whether a batch gets another attempt after its program's run has failed. It doesn't after
// ClassFatal, which means that the worker has already made the retries.
func (batch *batch) repeatsRun(class plan.Class) bool {
	return class != plan.ClassFatal && batch.spent+1 < batch.stage.maxAttempts()
}

// lastRunFailed handles a batch whose run has failed and has no retry left. If the batch is a file, it is
// dead-lettered as an item. Any other batch, such as a reducer's batch, fails its job.
func (l *Ledger) lastRunFailed(batch *batch, worker *workers.Worker, e attemptError) {
	defer l.requeue(batch.stage.job)
	if batch.stage.plan.Runs.OfItems {
		l.callFailed(batch, worker, e)
		return
	}
	l.totals.countFailure(e.class)
	l.blameFailure(batch, worker, e.asRetryable())
	batch.lastErr = e
	// If the worker was forbidden to skip the run, the batch must run again, even if the other host has left since.
	if batch.promisedOtherHost || l.mayTryElsewhere(batch, worker) {
		l.tryElsewhere(batch, worker, e)
		return
	}
	l.failJobBy(batch, FailedPermanently)
}

// asRetryable returns a failed call's error without its class, which says only how the worker has reported it.
func (e attemptError) asRetryable() attemptError {
	e.class = plan.ClassRetryable
	return e
}

// noteBadRun remembers the stage's first failed run.
func (l *Ledger) noteBadRun(batch *batch) {
	stage := batch.stage
	batch.lastErr.failure = l.withLoneHost(batch, batch.lastErr.failure)
	if stage.failedRun == nil || int64(batch.from) < stage.failedRun.Range.From {
		stage.failedRun = &facts.Fault{Class: batch.lastErr.class, Detail: batch.lastErr.failure}
		batch.describeIn(stage.failedRun)
	}
}

// isExcused reports whether a failed batch can be dead-lettered whatever the job's limit on bad records. It is an item that
// has failed before, or a failed run in a job without a limit.
func (batch *batch) isExcused() bool {
	isFailedRun := batch.lastCall && batch.failedAsRun(batch.lastErr)
	return batch.failedBefore() || isFailedRun && batch.stage.job.ExcusesRuns()
}

func (batch *batch) failedBefore() bool {
	return batch.from >= batch.stage.job.FirstFailedBefore(batch.stage.index)
}

// isLeftToNextRun reports whether the batch has failed because its input has changed, and the job can commit without it.
func (batch *batch) isLeftToNextRun() bool {
	job := batch.stage.job
	mayLeave := job.Reopened != 0 && protocol.LeavesChangedItems(job.Plan.GetBookmark())
	return mayLeave && batch.stage.index == 1 && note.InputChanged.Caused(batch.lastErr.failure)
}

// maySkipRuns reports whether the worker may skip a failed run and continue with the batch (Lease.may_skip_runs).
// A retry never repeats a skipped record, so a stage that needs every run must not skip any.
func (batch *batch) maySkipRuns() bool {
	stage := batch.stage
	mayLackRuns := batch.kind == plan.KindDeadLetter || stage.whyAllRuns() == ""
	return stage.plan.GetRuns() != nil && stage.job.ExcusesRuns() && mayLackRuns
}

// whyAllRuns returns the reason why every run of the stage must succeed, or "" if the job can tolerate failed
// runs.
func (stage *stage) whyAllRuns() string {
	switch runs := stage.plan.GetRuns(); {
	// The retry reruns the whole stage. A run that fails now may have succeeded before, and its result would be
	// lost.
	case stage.job.RedoesStage(stage.index):
		return "the retry would replace the earlier result"
	// Failures are tolerable in a retry of dead letters, because the earlier result already lacks these runs.
	case stage.job.Before != nil:
		return ""
	case runs.GetCombined():
		return "a later step combines the results"
	case runs.GetReplacesOutput(), stage.job.Settings.ReplacesFile:
		return "the result would replace existing output"
	}
	return ""
}

// runsFault is called for an outcome that may complete the stage. It decides whether the stage's failed runs make
// the whole job fail, and returns the fault or nil.
func (stage *stage) runsFault(o *workpb.Outcome) *facts.Fault {
	if stage.plan.GetRuns() == nil || !stage.mayEndWith(plan.RangeOf(o.Range)) || !stage.job.ExcusesRuns() {
		return nil
	}
	failed := stage.durable.DeadLetterSum.GetRecordsSkipped() - stage.durable.Excused
	allFailed := stage.allRunsFailed()
	if o.Kind == plan.KindDeadLetter {
		failed += stage.job.newlyBad(o)
	} else {
		allFailed = false
	}
	switch reason := stage.whyAllRuns(); {
	case failed == 0:
	// Fail the job if all runs failed. An incremental job is exempt, because a bad new file must not block all
	// later runs of that job.
	case allFailed && (reason != "" || !stage.job.Incremental()):
		return stage.faultOfRuns(note.NoRunSucceeded.New())
	case reason != "":
		ofAllStages := strconv.FormatInt(stage.job.countedBad()+stage.job.newlyBad(o), 10)
		return stage.faultOfRuns(note.RunsMissing.New("runs", why.Count(int(failed), "run", "runs"), "reason", reason, "limit", ofAllStages))
	}
	return nil
}

// allRunsFailed reports whether all finished ranges of the stage were dead-lettered.
func (stage *stage) allRunsFailed() bool {
	return stage.durable.Done.Size == stage.durable.DeadLettered.Size && stage.job.Before == nil
}

// stopsEarly reports whether the stage's first runs have all failed. It looks at the first runs in input order,
// not the first to finish, because failures are often faster than successes. A retry never stops early.
func (stage *stage) stopsEarly() bool {
	if stage.failedRun == nil || stage.job.Reopened != 0 || !stage.job.ExcusesRuns() {
		return false
	}
	newRuns := stage.durable.Done.After(min(stage.durable.Front, stage.job.FirstFailedBefore(stage.index)))
	return stage.allRunsFailed() && newRuns >= firstRuns
}

// newlyBad returns the number of an outcome's bad records that count against the job's limit.
func (job *job) newlyBad(o *workpb.Outcome) int64 {
	if o.Kind == plan.KindDeadLetter && job.Excuses(plan.RangeOf(o.Range), o.Counters) {
		return 0
	}
	return o.Counters.GetRecordsSkipped()
}

// faultOfRuns returns the fault for a job that fails because of failed runs. It includes the details of the
// stage's first failed run, if this leader has seen that run.
func (stage *stage) faultOfRuns(cause *pb.Note) *facts.Fault {
	fault := &facts.Fault{Class: plan.ClassRetryable}
	if stage.failedRun != nil {
		fault = plan.Copy(stage.failedRun)
	}
	fault.Reason = cause.Text
	fault.Causes = []*pb.Note{cause}
	return fault
}
