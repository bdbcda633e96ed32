package ledger

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// attemptTimeout returns the time limit for an attempt at a batch, or 0 for none. The operator's limit doesn't apply to
// commits. Nor does it apply to streams, which wait for their input.
func (l *Ledger) attemptTimeout(batch *batch) time.Duration {
	// Sending has no time limit, because its duration grows with the result. The sink has its own limit for each
	// epoch.
	if batch.stage.role == roleSendToSink {
		return 0
	}
	limit := batch.stage.limits.GetTimeout().AsDuration()
	// Here the job's timeout applies to each call, so the batch as a whole has no limit.
	if batch.stage.callPlan().GetTimed() || batch.stage.job.Settings.IsStream {
		limit = 0
	}
	if batch.stage.isUnbounded() || batch.stage.commitsOutput() {
		return limit
	}
	if batch.kind == model.KindPlan {
		if limit > 0 && batch.stage.job.IsIncremental() {
			limit += protocol.SettleTime // the planner may wait for the end of a file's last line
		}
		limit = cmp.Or(limit, l.cfg.PlanTimeout)
	}
	if maxTimeout := l.cfg.MaxBatchTimeout; maxTimeout > 0 {
		return min(cmp.Or(limit, maxTimeout), maxTimeout)
	}
	return limit
}

// processExitAllowance is how long an attempt may wait for idle processes to exit, which doesn't count against its time
// limit. A worker may wait once before the attempt begins, and again to make room for the attempt's own processes.
const processExitAllowance = 2 * protocol.ExitWithin

// endTimedOutLeases ends the leases that have exceeded their time limit, and that the worker has failed to stop. The
// ledger knows only roughly when an attempt began, so it allows twice the time limit plus one lease time, in
// addition to processExitAllowance.
func (l *Ledger) endTimedOutLeases(worker *workers.Worker) {
	if l.hasJustResumed() {
		return
	}
	overdue := func(lease *lease) bool {
		return lease.hasSlot && lease.timeout > 0 && l.now > lease.startedAt.Add(lease.timeout).Add(lease.timeout).Add(l.cfg.Fleet.LeaseDuration+processExitAllowance)
	}
	load := l.loadsByWorker[worker]
	for i := slices.IndexFunc(load.leases, overdue); i >= 0; i = slices.IndexFunc(load.leases, overdue) {
		lease := load.leases[i]
		l.endLease(lease, endTimedOut, fmt.Sprintf("the batch did not stop at its time limit of %v (--timeout)", lease.timeout))
	}
}
