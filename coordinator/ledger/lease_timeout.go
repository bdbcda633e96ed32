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

// An attempt's time limit comes from its job's --timeout and from the operator's configuration. The limit is sent with
// the lease, and the worker enforces it. The ledger intervenes only if the worker fails to do so.

// attemptTimeout returns the time limit for an attempt at a batch, or 0 for none.
func (l *Ledger) attemptTimeout(batch *batch) time.Duration {
	stage := batch.stage
	// Sending has no time limit, because its duration grows with the result. The sink has its own limit for each epoch.
	if stage.role == roleSendToSink {
		return 0
	}

	limit := stage.limits.GetTimeout().AsDuration()
	appliesPerCall := stage.userCallTraits().GetTimed() || stage.job.Settings.IsStream // the worker then enforces it
	if appliesPerCall {
		limit = 0
	}

	// The operator's limits apply neither to commits nor to streams, which wait for their input.
	if stage.isUnbounded() || stage.commitsOutput() {
		return limit
	}

	if batch.kind == model.KindPlan {
		if limit > 0 && stage.job.IsIncremental() {
			limit += protocol.InputFileQuietPeriod // the planner may wait for the end of a file's last line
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
const processExitAllowance = 2 * protocol.ProcessShutdownTimeout

// endTimedOutLeases ends the leases that have exceeded their time limit, and that the worker has failed to stop. The
// ledger knows only roughly when an attempt began, so it allows twice the time limit plus one lease duration, in
// addition to processExitAllowance and the leader's own pauses.
func (l *Ledger) endTimedOutLeases(worker *workers.Worker) {
	grace := l.cfg.Fleet.LeaseDuration + processExitAllowance
	isOverdue := func(lease *lease) bool {
		if !lease.hasSlot || lease.timeout <= 0 {
			return false
		}
		// Add saturates, whereas doubling a very long timeout could overflow.
		return l.now > lease.startedAt.Add(lease.timeout).Add(lease.timeout).Add(grace).Add(l.pausedSince(lease.startedAt))
	}

	// Ending one lease may end others, so search again each time.
	load := l.loadsByWorker[worker]
	for {
		i := slices.IndexFunc(load.leases, isOverdue)
		if i < 0 {
			return
		}
		lease := load.leases[i]
		l.endLease(lease, endTimedOut, fmt.Sprintf("the batch did not stop at its time limit of %v (--timeout)", lease.timeout))
	}
}
