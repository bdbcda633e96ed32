package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// reservation decides who gets a worker: a batch that needs the whole worker, or batches that would share it. The
// higher priority always wins. At equal priority, the whole-worker batch wins, except during the period that ends
// at yieldsUntil.
type reservation struct {
	// job is the job that waits for the worker to become empty, or nil.
	job *job
	// yieldsUntil is set when a whole-worker batch is preempted on this worker. Until that time, other batches of
	// the same priority win. Otherwise the preempted batch would take the worker back at once.
	yieldsUntil plan.Time
}

// yields reports whether ordinary batches currently win over a whole-worker batch of the same priority.
func (r reservation) yields(now plan.Time) bool { return now < r.yieldsUntil }

// outranks reports whether the reservation keeps an ordinary batch of the given priority off the worker. It
// returns false if no job has reserved the worker.
func (r reservation) outranks(priority int32, now plan.Time) bool {
	if r.job == nil {
		return false
	}
	own := r.job.Settings.Priority
	return own > priority || own == priority && !r.yields(now)
}

// reserve stops giving new leases to a worker, so that the worker becomes empty for a batch that needs all of its
// slots. A job reserves at most one worker. If another worker becomes idle first, the batch may run there instead.
func (l *Ledger) reserve(j *job, w *workers.Worker) {
	if r := &l.loads[w].reservation; r.job == nil && (j.reserved == nil || !j.reserved.Ready()) {
		l.unreserve(j)
		j.reserved, r.job = w, j
	}
}

// unreserve ends a job's reservation.
func (l *Ledger) unreserve(j *job) {
	if w := j.reserved; w != nil {
		l.loads[w].reservation.job, j.reserved = nil, nil
		l.newWork = true
	}
}

// reservedForOthers reports whether a reservation bars a batch from a worker. It never bars a batch
// that needs a whole worker.
func (l *Ledger) reservedForOthers(w *workers.Worker, t *batch) bool {
	h, j := l.loads[w], t.stage.job
	if h == nil || t.wantsAll() || !h.reservation.outranks(j.Settings.Priority, l.now) {
		return false
	}
	// Don't bar other users while the reserving user has a batch running on this worker, because that batch may
	// never end.
	user := h.reservation.job.user
	own := func(x *lease) bool { return x.batch.stage.job.user == user && x.batch.stage.role != roleStream }
	return j.user == user || !slices.ContainsFunc(h.leases, own)
}

// reservedFor reports whether a job of the share has reserved the worker, and would get the worker once it is
// empty.
func (l *Ledger) reservedFor(s *share, w *workers.Worker) bool {
	r := l.loads[w].reservation
	return r.outranks(s.priority, l.now) && r.job.share == s && l.occupied(w)
}
