package ledger

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A failure in a pipeline doesn't end its job at once. The earlier stages first finish their running batches, so
// that a retry of the job doesn't have to repeat those batches. If the pipeline ends in a LIMIT, the records
// before the failure keep flowing, because they may be enough to satisfy the LIMIT.

// failureWait limits how long a failed job stays alive so that the running batches of earlier stages can finish.
const failureWait = time.Minute

// failing is a failure that has not ended its job yet.
type failing struct {
	model.Range
	fault       *facts.Fault
	beforeLimit bool // a later stage has a LIMIT, which may be reached without the failed range
}

// blocks reports whether the failure stops all new leases. The receiver may be nil.
func (f *failing) blocks() bool { return f != nil && !f.beforeLimit }

// lastBefore returns the last position of a stage that may still be processed despite the failure, or -1 if there
// is none. The receiver may be nil.
func (f *failing) lastBefore(index int) model.Position {
	switch {
	case f == nil || index > f.Stage:
		return endOfInput
	case index == f.Stage:
		return f.From - 1
	}
	return -1
}

// failAt fails a job because of a failed batch. In a pipeline, the job may end only later, when the earlier stages
// have finished their running batches.
func (l *Ledger) failAt(batch *batch, fault *facts.Fault) {
	stage := batch.stage
	job := batch.stage.job
	r := batch.rangeOf()
	if isFirst := !job.failing.blocks() && r.From <= job.failing.lastBefore(r.Stage); isFirst {
		beforeLimit := stage.plan.GetFeeds() && job.StagePlan(job.LastPipelineStage(stage.index)).PrefixLimit != nil
		if waits := stage.isFed() && job.runsBefore(stage.index); !waits && !beforeLimit {
			l.endJob(job, state.PhaseFailed, fault)
			return
		}
		job.failing = &failing{r, fault, beforeLimit}
		if !beforeLimit {
			l.failIn(job, failureWait)
		}
	}
	l.cancelRange(stage, r.From, r.To, "the job fails")
	l.requeue(job)
}

// checkFailing ends a job that has a pending failure, once there are no more batches to wait for.
func (l *Ledger) checkFailing(job *job) {
	switch f := job.failing; {
	case f == nil:
	case f.beforeLimit && job.Stages[f.Stage].IsComplete():
		job.failing = nil
	case f.beforeLimit && !slices.ContainsFunc(job.openStages, l.maySucceed), f.blocks() && !job.runsBefore(f.Stage):
		l.failIn(job, 0)
	}
}

// failIn schedules the end of a job that has a pending failure. When the delay has passed, the job ends, unless
// the failure was replaced or cleared in the meantime.
func (l *Ledger) failIn(failed *job, delay time.Duration) {
	f := failed.failing
	l.scheduleJob(failed, l.now.Add(delay), func(job *job) {
		if job.failing == f {
			l.endJob(job, state.PhaseFailed, f.fault)
		}
	})
}

// runsBefore reports whether a stage before the given one has a lease.
func (j *job) runsBefore(index int) bool {
	return j.findStage(func(stage *stage) bool { return stage.index < index && stage.leases > 0 }) != nil
}
