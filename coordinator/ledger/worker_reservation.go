package ledger

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A large batch needs several slots, GPUs or a whole worker. It would starve if smaller batches took each slot as it
// became free, so it reserves a worker, which bars smaller batches of the same or a lower priority. A job has at most
// one reservation, and so has a worker. If another worker has room first, the batch runs there instead. Unless the batch
// needs a whole worker, its job reserves only while it has no lease. After a preemption, a reservation bars every priority.
//
// A reservation is stalled while leases that have run for PreemptAfter leave no room for its batch. Because these may
// run for hours, other jobs may then use the free slots. The jobs of the long leases stay barred, or one job with
// overlapping long leases would keep the worker forever.

// reservation is a waiting batch's claim on a worker.
type reservation struct {
	batch  *batch // may be a placeholder for its stage's next batch
	worker *workers.Worker
	since  model.Time
	// moveBackoff is how long the reservation stays before it may move to another worker. A move gives up the slots that
	// have become free, so the backoff doubles each time, until it outlasts the leases in the way.
	moveBackoff time.Duration
	// isStalled is the state when the worker was last offered leases. stalledBy lists every job that has ever stalled the
	// reservation, or two jobs could take turns forever.
	isStalled bool
	stalledBy []*job
	// hasPreempted means that leases were preempted for the batch, so that nothing else may take their slots.
	hasPreempted bool
}

func (r *reservation) priority() int32 { return r.batch.stage.job.Settings.Priority }

// outranks reports whether a new reservation may replace a worker's current one.
func (r *reservation) outranks(current *reservation) bool {
	switch {
	case current.hasPreempted:
		return false
	case r.isStalled != current.isStalled:
		return current.isStalled
	}
	return r.priority() > current.priority()
}

// nextLargeBatch returns a stage's next batch if it lacks only GPUs or further slots to run on a worker, or else nil.
func (l *Ledger) nextLargeBatch(stage *stage, worker *workers.Worker) *batch {
	batch := l.next(stage)
	if batch == nil || batch.slotsNeeded(worker) == 1 && stage.needs.GPUs == 0 {
		return nil
	}
	if lacks := l.fit(batch, worker).Kind; lacks != placement.TooFewFreeSlots && lacks != placement.GPUsInUse {
		return nil
	}
	return batch
}

// tryReserve reserves a worker that has no room for a batch, unless the job or the worker has a better reservation.
func (l *Ledger) tryReserve(batch *batch, worker *workers.Worker) {
	r := &reservation{batch: batch, worker: worker, since: l.now, moveBackoff: l.cfg.PreemptAfter}
	if old := batch.stage.job.reservation; old != nil && old.worker.IsReady() {
		// Move only to a worker that would have room by now if the batch had reserved it instead.
		mayMove := old.worker != worker && l.now.Sub(old.since) >= old.moveBackoff
		if !mayMove || len(l.blockingJobs(batch, worker, old.since)) > 0 {
			return
		}
		r.moveBackoff = 2 * old.moveBackoff
	}

	l.updateStall(r)
	if current := l.loads[worker].reservation; (current == nil || r.outranks(current)) && l.isReservationNeeded(r) {
		l.reserve(r)
	}
}

// reserve replaces the reservations of a job and a worker with a new one.
func (l *Ledger) reserve(r *reservation) {
	job := r.batch.stage.job
	load := l.loads[r.worker]
	l.unreserve(job.reservation)
	l.unreserve(load.reservation)
	job.reservation = r
	load.reservation = r
}

// unreserve ends a reservation, which may be nil.
func (l *Ledger) unreserve(r *reservation) {
	if r != nil {
		r.batch.stage.job.reservation = nil
		l.loads[r.worker].reservation = nil
		l.newWork = true
	}
}

// dropStaleReservation ends a reservation that is no longer useful.
func (l *Ledger) dropStaleReservation(r *reservation) {
	if !l.isReservationNeeded(r) {
		l.unreserve(r)
	}
}

// isReservationNeeded reports whether a reservation's batch still waits, and could start once other batches have ended.
func (l *Ledger) isReservationNeeded(r *reservation) bool {
	batch := r.batch
	job := batch.stage.job
	isOffered := job.queue != nil && batch.stage.offered && slices.Contains(job.openStages, batch.stage)
	if !isOffered || !r.worker.IsReady() || job.queue.group.missing(r.worker).Kind != placement.OK {
		return false
	}
	if isPlaceholder := batch.phase == batchUndecided; isPlaceholder {
		batch = l.next(batch.stage)
	} else if batch.phase != batchReady || !l.leasable(batch) {
		return false
	}
	if batch == nil {
		return false
	}

	switch l.fit(batch, r.worker).Kind {
	case placement.OK, placement.NeedsIdleWorker:
		return true
	case placement.NoFreeSlot, placement.TooFewFreeSlots, placement.GPUsInUse:
		return l.hasCapacityBeside(batch, r.worker, (*lease).drives)
	}
	return false
}

// updateStall records which jobs stall a reservation now.
func (l *Ledger) updateStall(r *reservation) {
	blocking := l.blockingJobs(r.batch, r.worker, l.now.Add(-l.cfg.PreemptAfter))
	r.isStalled = len(blocking) > 0
	for _, job := range blocking {
		if !slices.Contains(r.stalledBy, job) {
			r.stalledBy = append(r.stalledBy, job)
		}
	}
}

// blockingJobs returns the jobs whose leases have run on a worker since the given time, or nil if these leases leave
// room for the batch. A stream's driver always counts, because each of its leases inherits the slot of the last.
func (l *Ledger) blockingJobs(batch *batch, worker *workers.Worker, since model.Time) (jobs []*job) {
	stays := func(lease *lease) bool {
		if batch.isolated && lease.batch.stage.endless() {
			return false // see evictStreams
		}
		return lease.drives() || lease.running && lease.began <= since
	}
	if l.hasCapacityBeside(batch, worker, stays) {
		return nil
	}
	for _, lease := range l.loads[worker].leases {
		if stays(lease) {
			jobs = append(jobs, lease.batch.stage.job)
		}
	}
	return jobs
}

// isFor reports whether a batch may use the reservation: it is the waiting batch, or a similar one of the same stage.
func (r *reservation) isFor(batch *batch) bool {
	return batch.stage == r.batch.stage && (batch.wantsAll() || !r.batch.wantsAll())
}

// reservedForOthers reports whether a reservation bars a batch from a worker.
func (l *Ledger) reservedForOthers(worker *workers.Worker, batch *batch) bool {
	load := l.loads[worker]
	if load == nil || load.reservation == nil || load.reservation.isFor(batch) {
		return false
	}
	r := load.reservation
	job := batch.stage.job
	switch {
	case r.hasPreempted:
		return true
	case job.Settings.Priority > r.priority(), r.isStalled && !slices.Contains(r.stalledBy, job):
		return false
	// Whenever this batch has room, so has the waiting one, and fair sharing decides between them.
	case batch.needsAsMuchAs(r.batch, worker):
		return false
	case r.batch.wantsAll():
		return job.Settings.Priority < r.priority() || l.now >= load.wholeYieldsUntil
	}
	// Keep no slots free while the waiting batch still lacks its GPUs.
	lacksGPUs := r.batch.stage.needs.GPUs > 0 && l.freeGPUs(r.batch.stage, worker) == 0
	return !lacksGPUs || batch.stage.needs.GPUs > 0
}

// needsAsMuchAs reports whether a batch needs at least as many of a worker's free slots and GPUs as another.
func (b *batch) needsAsMuchAs(other *batch, worker *workers.Worker) bool {
	if b.wantsAll() || other.wantsAll() {
		return b.wantsAll()
	}
	return !b.mayShare() && b.slotsNeeded(worker) >= other.slotsNeeded(worker) && b.stage.needs.GPUs >= other.stage.needs.GPUs
}

// isBeingEmptied reports whether the worker is reserved for a batch that needs all of it.
func (load *workerLoad) isBeingEmptied() bool {
	return load.reservation != nil && load.reservation.batch.wantsAll()
}
