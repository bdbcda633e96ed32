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

// timeout returns the time limit for an attempt at a batch, or 0 for none. The operator's limit doesn't apply to
// commits. Nor does it apply to streams, which wait for their input.
func (l *Ledger) timeout(batch *batch) time.Duration {
	// Sending has no time limit, because its duration grows with the result. The sink has its own limit for each
	// epoch.
	if batch.stage.role == roleSend {
		return 0
	}
	limit := batch.stage.limits.GetTimeout().AsDuration()
	// Here the job's timeout applies to each call, so the batch as a whole has no limit.
	if batch.stage.calls().GetTimed() || batch.stage.job.Settings.Stream {
		limit = 0
	}
	if batch.stage.endless() || batch.stage.commits() {
		return limit
	}
	if batch.kind == model.KindPlan {
		if limit > 0 && batch.stage.job.IsIncremental() {
			limit += protocol.SettleTime // the planner may wait for the end of a file's last line
		}
		limit = cmp.Or(limit, l.cfg.PlanTime)
	}
	if most := l.cfg.MaxBatchTime; most > 0 {
		return min(cmp.Or(limit, most), most)
	}
	return limit
}

// untimedWait is how long an attempt may wait for idle processes to exit, which doesn't count against its time
// limit. A worker may wait once before the attempt begins, and again to make room for the attempt's own processes.
const untimedWait = 2 * protocol.ExitWithin

// endOverdue ends the leases that have exceeded their time limit, and that the worker has failed to stop. The
// ledger knows only roughly when an attempt began, so it allows twice the time limit plus one lease time, in
// addition to untimedWait.
func (l *Ledger) endOverdue(worker *workers.Worker) {
	if l.catchingUp() {
		return
	}
	overdue := func(lease *lease) bool {
		return lease.running && lease.limit > 0 && l.now > lease.began.Add(lease.limit).Add(lease.limit).Add(l.cfg.Fleet.LeaseDuration+untimedWait)
	}
	load := l.loads[worker]
	for i := slices.IndexFunc(load.leases, overdue); i >= 0; i = slices.IndexFunc(load.leases, overdue) {
		lease := load.leases[i]
		l.end(lease, stuck, fmt.Sprintf("the batch did not stop at its time limit of %v (--timeout)", lease.limit))
	}
}
