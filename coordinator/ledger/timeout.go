package ledger

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// timeout returns the time limit for an attempt at a batch, or 0 for none. The operator's limit doesn't apply to
// commits. Nor does it apply to streams, which wait for their input.
func (l *Ledger) timeout(t *batch) time.Duration {
	// Sending has no time limit, because its duration grows with the result. The sink has its own limit for each
	// epoch.
	if t.stage.role == roleSend {
		return 0
	}
	limit := t.stage.limits.GetTimeout().AsDuration()
	// Here the job's timeout applies to each call, so the batch as a whole has no limit.
	if t.stage.calls().GetTimed() || t.stage.job.Settings.Stream {
		limit = 0
	}
	if t.stage.endless() || t.stage.commits() {
		return limit
	}
	if t.kind == plan.KindPlan {
		limit = cmp.Or(limit, l.cfg.PlanTime)
	}
	if most := l.cfg.MaxBatchTime; most > 0 {
		return min(cmp.Or(limit, most), most)
	}
	return limit
}

// endOverdue ends the leases that have exceeded their time limit, and that the worker has failed to stop. The
// ledger knows only roughly when an attempt began, so it allows twice the time limit plus one lease time.
func (l *Ledger) endOverdue(w *workers.Worker) {
	if l.catchingUp() {
		return
	}
	overdue := func(x *lease) bool {
		return x.running && x.limit > 0 && l.now > x.began.Add(x.limit).Add(x.limit).Add(l.cfg.Fleet.Lease)
	}
	h := l.loads[w]
	for i := slices.IndexFunc(h.leases, overdue); i >= 0; i = slices.IndexFunc(h.leases, overdue) {
		x := h.leases[i]
		l.end(x, stuck, fmt.Sprintf("the batch did not stop at its time limit of %v (--timeout)", x.limit))
	}
}
