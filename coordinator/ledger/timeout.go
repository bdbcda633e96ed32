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
// commits, or to streams, which wait for their input.
func (l *Ledger) timeout(t *task) time.Duration {
	if t.work.role == roleSend { // no limit: the time grows with the result, and the sink limits each epoch
		return 0
	}
	limit := t.work.limits.GetTimeout().AsDuration()
	if t.work.calls().GetTimed() || t.work.job.Settings.Stream { // the limit is for each call
		limit = 0
	}
	if t.work.endless() || t.work.commits() {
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

// endOverdue ends the leases that a worker should have stopped itself. The ledger knows only roughly when an
// attempt began, so it allows twice the time limit plus one lease time.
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
