package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// reservation decides between the batches that need all of one worker and those that share it. The
// higher priority always wins. A whole-worker batch wins a tie, unless the reservation yields.
type reservation struct {
	// job waits for the worker to run empty. It is nil if no job does.
	job *job
	// yieldsUntil is set when a whole-worker batch is preempted here. Otherwise that batch would
	// take the worker back at once.
	yieldsUntil plan.Time
}

// yields reports whether batches that share the worker win a tie.
func (r reservation) yields(now plan.Time) bool { return now < r.yieldsUntil }

// outranks reports whether a job waits for the worker, and goes before a batch that would share it.
func (r reservation) outranks(priority int32, now plan.Time) bool {
	if r.job == nil {
		return false
	}
	own := r.job.Settings.Priority
	return own > priority || own == priority && !r.yields(now)
}

// reserve lets a worker run empty for a batch that needs all of it. A job reserves at most one
// worker. Any other idle worker may still take the batch first.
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
func (l *Ledger) reservedForOthers(w *workers.Worker, t *task) bool {
	h, j := l.loads[w], t.work.job
	if h == nil || t.wantsAll() || !h.reservation.outranks(j.Settings.Priority, l.now) {
		return false
	}
	// Other users aren't barred while the reserving user has a batch there, which may never end.
	user := h.reservation.job.user
	own := func(x *lease) bool { return x.task.work.job.user == user && x.task.work.role != roleStream }
	return j.user == user || !slices.ContainsFunc(h.leases, own)
}

// reservedFor reports whether a share's job waits for a worker to run empty, and would then get it.
func (l *Ledger) reservedFor(s *share, w *workers.Worker) bool {
	r := l.loads[w].reservation
	return r.outranks(s.priority, l.now) && r.job.share == s && l.occupied(w)
}
