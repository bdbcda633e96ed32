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

// pendingFailureTimeout limits how long a failed job stays alive so that the running batches of earlier stages can
// finish.
const pendingFailureTimeout = time.Minute

// pendingFailure is a failure that has not ended its job yet.
type pendingFailure struct {
	model.Range
	failure               *facts.JobFailure
	hasDownstreamRowLimit bool // a later stage has a LIMIT, which may be reached without the failed range
}

// blocksNewLeases reports whether the failure stops all new leases. The receiver may be nil.
func (f *pendingFailure) blocksNewLeases() bool { return f != nil && !f.hasDownstreamRowLimit }

// lastProcessablePosition returns the last position of a stage that may still be processed despite the failure, or -1
// if there is none. The receiver may be nil.
func (f *pendingFailure) lastProcessablePosition(stageIndex int) model.Position {
	switch {
	case f == nil || stageIndex > f.Stage:
		return endOfInput
	case stageIndex == f.Stage:
		return f.From - 1
	}
	return -1
}

// failJobAtBatch fails a job because of a failed batch. In a pipeline, the job may end only later, when the earlier
// stages have finished their running batches.
func (l *Ledger) failJobAtBatch(batch *batch, failure *facts.JobFailure) {
	stage := batch.stage
	job := stage.job
	r := batch.inputRange()

	// An earlier failure stays in effect, unless it may still be avoided and this one comes before it.
	takesPrecedence := !job.pendingFailure.blocksNewLeases() && r.From <= job.pendingFailure.lastProcessablePosition(r.Stage)
	if takesPrecedence {
		precedesRowLimit := stage.plan.GetFeeds() && job.StagePlan(job.LastPipelineStage(stage.index)).PrefixLimit != nil
		awaitsEarlierStages := stage.readsPipelineQueue() && job.hasLeasesBeforeStage(stage.index)
		if !awaitsEarlierStages && !precedesRowLimit {
			l.endJob(job, state.PhaseFailed, failure)
			return
		}
		job.pendingFailure = &pendingFailure{Range: r, failure: failure, hasDownstreamRowLimit: precedesRowLimit}
		if !precedesRowLimit {
			l.scheduleJobFailure(job, pendingFailureTimeout)
		}
	}

	l.cancelRange(stage, r.From, r.To, "the job fails")
	l.requeueJob(job)
}

// resolvePendingFailure ends a job that has a pending failure, once there are no more batches to wait for.
func (l *Ledger) resolvePendingFailure(job *job) {
	pending := job.pendingFailure
	if pending == nil {
		return
	}

	// Without a LIMIT, the job is certain to fail, and waits only for the running batches of earlier stages.
	if !pending.hasDownstreamRowLimit {
		if !job.hasLeasesBeforeStage(pending.Stage) {
			l.scheduleJobFailure(job, 0)
		}
		return
	}

	switch {
	case job.Stages[pending.Stage].IsComplete():
		// The LIMIT was reached without the failed range.
		job.pendingFailure = nil
	case !slices.ContainsFunc(job.openStages, l.hasRunningOrRunnableBatch):
		// Everything before the failure has been processed, and it didn't satisfy the LIMIT.
		l.scheduleJobFailure(job, 0)
	}
}

// scheduleJobFailure schedules the end of a job that has a pending failure. When the delay has passed, the job ends,
// unless the failure was replaced or cleared in the meantime.
func (l *Ledger) scheduleJobFailure(failed *job, delay time.Duration) {
	pending := failed.pendingFailure
	l.setJobTimer(failed, l.now.Add(delay), func(job *job) {
		if job.pendingFailure == pending {
			l.endJob(job, state.PhaseFailed, pending.failure)
		}
	})
}

// hasLeasesBeforeStage reports whether a stage before the given one has a lease.
func (j *job) hasLeasesBeforeStage(index int) bool {
	return j.findStage(func(stage *stage) bool { return stage.index < index && stage.leaseCount > 0 }) != nil
}
