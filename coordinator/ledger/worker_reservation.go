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
func (l *Ledger) reserve(job *job, worker *workers.Worker) {
	if r := &l.loads[worker].reservation; r.job == nil && (job.reserved == nil || !job.reserved.Ready()) {
		l.unreserve(job)
		job.reserved = worker
		r.job = job
	}
}

// unreserve ends a job's reservation.
func (l *Ledger) unreserve(job *job) {
	if worker := job.reserved; worker != nil {
		l.loads[worker].reservation.job = nil
		job.reserved = nil
		l.newWork = true
	}
}

// reservedForOthers reports whether a reservation bars a batch from a worker. It never bars a batch
// that needs a whole worker.
func (l *Ledger) reservedForOthers(worker *workers.Worker, batch *batch) bool {
	load := l.loads[worker]
	job := batch.stage.job
	if load == nil || batch.wantsAll() || !load.reservation.outranks(job.Settings.Priority, l.now) {
		return false
	}
	// Don't bar other users while the reserving user has a batch running on this worker, because that batch may
	// never end.
	user := load.reservation.job.user
	own := func(lease *lease) bool {
		return lease.batch.stage.job.user == user && lease.batch.stage.role != roleStream
	}
	return job.user == user || !slices.ContainsFunc(load.leases, own)
}

// reservedFor reports whether a job of the share has reserved the worker, and would get the worker once it is
// empty.
func (l *Ledger) reservedFor(s *share, worker *workers.Worker) bool {
	r := l.loads[worker].reservation
	return r.outranks(s.priority, l.now) && r.job.share == s && l.occupied(worker)
}
