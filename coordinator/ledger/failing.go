package ledger

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/factsv1"
)

// A failure in a pipeline doesn't end its job at once. The earlier stages first finish their running batches, so
// that a retry of the job doesn't have to repeat those batches. If the pipeline ends in a LIMIT, the records
// before the failure keep flowing, because they may be enough to satisfy the LIMIT.

// failureWait limits how long a failed job stays alive so that the running batches of earlier stages can finish.
const failureWait = time.Minute

// failing is a failure that has not ended its job yet.
type failing struct {
	plan.Range
	fault       *facts.Fault
	beforeLimit bool // a later stage has a LIMIT, which may be reached without the failed range
}

// blocks reports whether the failure stops all new leases. The receiver may be nil.
func (f *failing) blocks() bool { return f != nil && !f.beforeLimit }

// lastBefore returns the last position of a stage that may still be processed despite the failure, or -1 if there
// is none. The receiver may be nil.
func (f *failing) lastBefore(index int) plan.Position {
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
func (l *Ledger) failAt(t *batch, fault *facts.Fault) {
	k, j, r := t.stage, t.stage.job, t.rangeOf()
	if isFirst := !j.failing.blocks() && r.From <= j.failing.lastBefore(r.Stage); isFirst {
		beforeLimit := k.plan.GetFeeds() && j.StagePlan(j.PipelineEnd(k.index)).PrefixLimit != nil
		if waits := k.isFed() && j.runsBefore(k.index); !waits && !beforeLimit {
			l.endJob(j, state.PhaseFailed, fault)
			return
		}
		if j.failing = (&failing{r, fault, beforeLimit}); !beforeLimit {
			l.failIn(j, failureWait)
		}
	}
	l.cancelRange(k, r.From, r.To, "the job fails")
	l.requeue(j)
}

// checkFailing ends a job that has a pending failure, once there are no more batches to wait for.
func (l *Ledger) checkFailing(j *job) {
	switch f := j.failing; {
	case f == nil:
	case f.beforeLimit && j.Stages[f.Stage].Complete():
		j.failing = nil
	case f.beforeLimit && !slices.ContainsFunc(j.openStages, l.maySucceed), f.blocks() && !j.runsBefore(f.Stage):
		l.failIn(j, 0)
	}
}

// failIn schedules the end of a job that has a pending failure. When the delay has passed, the job ends, unless
// the failure was replaced or cleared in the meantime.
func (l *Ledger) failIn(j *job, delay time.Duration) {
	f := j.failing
	l.scheduleJob(j, l.now.Add(delay), func(j *job) {
		if j.failing == f {
			l.endJob(j, state.PhaseFailed, f.fault)
		}
	})
}

// runsBefore reports whether a stage before the given one has a lease.
func (j *job) runsBefore(index int) bool {
	return j.findStage(func(k *stage) bool { return k.index < index && k.leases > 0 }) != nil
}
