package ledger

import (
	"strconv"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/factsv1"
	"github.com/millrace/millrace/internal/note"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A run is one process of a program for one item: a file, a line or a value. A failed run is the item's
// fault. So it is repeated only if the job sets its retries, its item is never halved, and the breaker
// ignores it. The item is set aside, and the other runs go on.
//
// A job with a limit on bad records counts failed runs against that limit. Any other job may have any
// number of them, but fails if its result would mislead: see runsFault.

// firstRuns is how many runs at a stage's start must fail, without any success, to stop the job early.
const firstRuns = 20

// failedAsRun reports whether an error is a failed run of the task's program.
func (t *task) failedAsRun(e attemptError) bool {
	ofProgram := failures[e.class].halves || e.class == plan.ClassFatal // the other classes blame the worker
	return t.work.plan.GetRuns() != nil && e.failure.GetFailedRun() && ofProgram
}

// repeatsRun reports whether a batch whose run has just failed gets another attempt. With ClassFatal, the worker
// has already made the retries.
func (t *task) repeatsRun(class plan.Class) bool {
	return class != plan.ClassFatal && t.spent+1 < t.work.maxAttempts()
}

// lastRunFailed handles a batch whose run has failed and gets no further attempt. If the batch is a file, it is
// set aside as an item. Any other batch, such as a reducer's batch, fails its job.
func (l *Ledger) lastRunFailed(t *task, w *workers.Worker, e attemptError) {
	if t.work.plan.Runs.OfItems {
		l.callFailed(t, w, e)
	} else {
		l.totals.countFailure(e.class)
		l.doubtHost(t, w, plan.ClassRetryable)
		t.lastErr = e
		l.failJobBy(t, FailedForGood)
	}
	l.requeue(t.work.job)
}

// giveUpRun sets the item of a failed run aside.
func (l *Ledger) giveUpRun(t *task) {
	k := t.work
	t.lastErr.failure = t.blameLoneHost(t.lastErr.failure)
	if k.failedRun == nil || int64(t.from) < k.failedRun.Range.From {
		k.failedRun = &facts.Fault{Class: t.lastErr.class, Detail: t.lastErr.failure}
		t.describeIn(k.failedRun)
	}
	l.setAside(t)
}

// excusesRun reports whether the task is a failed run that can be set aside although the job has no limit on bad
// records.
func (t *task) excusesRun() bool {
	return t.lastCall && t.failedAsRun(t.lastErr) && t.work.job.ExcusesRuns()
}

// maySkipRuns returns the value for Lease.may_skip_runs. A retry never repeats a record that a batch has skipped,
// so a stage that needs all runs must not skip any.
func (t *task) maySkipRuns() bool {
	k := t.work
	mayLackRuns := t.kind == plan.KindSetAside || k.whyAllRuns() == ""
	return k.plan.GetRuns() != nil && k.job.ExcusesRuns() && mayLackRuns
}

// whyAllRuns returns why the job needs every run of the stage, or "".
func (k *work) whyAllRuns() string {
	switch runs := k.plan.GetRuns(); {
	case k.job.RedoesStage(k.stage): // a run that fails now may have succeeded before
		return "the retry would replace the earlier result"
	case k.job.Before != nil: // the earlier result already lacks these runs
		return ""
	case runs.GetCombined():
		return "a later step combines the results"
	case runs.GetReplacesOutput(), k.job.Settings.ReplacesFile:
		return "the result would replace existing output"
	}
	return ""
}

// runsFault is called for an outcome that may complete the stage. It returns a fault if the failed runs must fail
// the job, and nil otherwise.
func (k *work) runsFault(o *workpb.Outcome) *facts.Fault {
	if k.plan.GetRuns() == nil || !k.mayEndWith(plan.RangeOf(o.Range)) || !k.job.ExcusesRuns() {
		return nil
	}
	failed, allFailed := k.durable.AsideSum.GetRecordsSkipped(), k.allRunsFailed()
	if o.Kind == plan.KindSetAside {
		failed += o.Counters.GetRecordsSkipped()
	} else {
		allFailed = false
	}
	switch reason := k.whyAllRuns(); {
	case failed == 0:
	case allFailed && (reason != "" || !k.job.Incremental()): // a bad new file must not block the later runs of its bookmark
		return k.faultOfRuns(note.NoRunSucceeded.New())
	case reason != "":
		ofAllStages := strconv.FormatInt(k.job.badRecords()+o.Counters.GetRecordsSkipped(), 10)
		return k.faultOfRuns(note.RunsMissing.New("runs", why.Count(int(failed), "run", "runs"), "reason", reason, "limit", ofAllStages))
	}
	return nil
}

// allRunsFailed reports whether all finished ranges of the stage were set aside.
func (k *work) allRunsFailed() bool {
	return k.durable.Done.Size == k.durable.Aside.Size && k.job.Before == nil
}

// stopsEarly reports whether the stage's first runs have all failed. It looks at the first runs in input order,
// not the first to finish, because failures are often faster than successes. A retry never stops early.
func (k *work) stopsEarly() bool {
	if k.failedRun == nil || k.job.Reopened != 0 || !k.job.ExcusesRuns() {
		return false
	}
	return k.allRunsFailed() && k.durable.Done.After(k.durable.Front) >= firstRuns
}

// faultOfRuns returns a fault that shows the stage's first failed run, if this leader has seen one.
func (k *work) faultOfRuns(cause *pb.Note) *facts.Fault {
	fault := &facts.Fault{Class: plan.ClassRetryable}
	if k.failedRun != nil {
		fault = plan.Copy(k.failedRun)
	}
	fault.Reason, fault.Causes = cause.Text, []*pb.Note{cause}
	return fault
}
