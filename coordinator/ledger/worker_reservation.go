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
// one reservation, and so has a worker. If another worker has room first, the batch runs there instead. Unless the
// batch needs a whole worker, its job reserves only while it has no lease. After a preemption, a reservation bars every
// priority.
//
// A reservation is stalled while leases that have run for PreemptAfter leave no room for its batch. Because these may
// run for hours, other jobs may then use the free slots. The jobs of the long leases stay barred, or one job with
// overlapping long leases would keep the worker forever.

// workerReservation is a waiting batch's claim on a worker.
type workerReservation struct {
	batch      *batch // may be a placeholder for its stage's next batch
	worker     *workers.Worker
	reservedAt model.Time
	// changeWorkerBackoff is how long the reservation stays before it may move to another worker. A move gives up the
	// slots that have become free, so the backoff doubles each time, until it outlasts the leases in the way.
	changeWorkerBackoff time.Duration
	// isStalled is the state when the worker was last offered leases. stalledBy lists every job that has ever stalled
	// the reservation, or two jobs could take turns forever.
	isStalled bool
	stalledBy []*job
	// hasPreemptedLeases means that leases were preempted for the batch, so that nothing else may take their slots.
	hasPreemptedLeases bool
}

func (r *workerReservation) priority() int32 { return r.batch.stage.job.Settings.Priority }

// outranks reports whether a new reservation may replace a worker's current one.
func (r *workerReservation) outranks(current *workerReservation) bool {
	switch {
	case current.hasPreemptedLeases:
		return false
	case r.isStalled != current.isStalled:
		return current.isStalled
	}
	return r.priority() > current.priority()
}

// nextBatchToReserveFor returns a stage's next batch if it lacks only GPUs or further slots to run on a worker, or else
// nil.
func (l *Ledger) nextBatchToReserveFor(stage *stage, worker *workers.Worker) *batch {
	batch := l.peekNextBatch(stage)
	if batch == nil || batch.slotsNeeded(worker) == 1 && stage.needs.GPUs == 0 {
		return nil
	}
	if lacks := l.checkPlacement(batch, worker).Kind; lacks != placement.TooFewFreeSlots && lacks != placement.GPUsInUse {
		return nil
	}
	return batch
}

// tryReserveWorker reserves a worker that has no room for a batch, unless the job or the worker has a better
// reservation.
func (l *Ledger) tryReserveWorker(batch *batch, worker *workers.Worker) {
	r := &workerReservation{batch: batch, worker: worker, reservedAt: l.now, changeWorkerBackoff: l.cfg.PreemptAfter}
	if old := batch.stage.job.workerReservation; old != nil && old.worker.IsReady() {
		// Move only to a worker that would have room by now if the batch had reserved it instead.
		mayMove := old.worker != worker && l.now.Sub(old.reservedAt) >= old.changeWorkerBackoff
		if !mayMove || len(l.jobsBlockingBatch(batch, worker, old.reservedAt)) > 0 {
			return
		}
		r.changeWorkerBackoff = 2 * old.changeWorkerBackoff
	}

	l.updateReservationStall(r)
	current := l.loadsByWorker[worker].reservation
	mayReserve := current == nil || r.outranks(current)
	if mayReserve && l.isReservationNeeded(r) {
		l.setReservation(r)
	}
}

// setReservation replaces the reservations of a job and a worker with a new one.
func (l *Ledger) setReservation(r *workerReservation) {
	job := r.batch.stage.job
	load := l.loadsByWorker[r.worker]
	l.releaseReservation(job.workerReservation)
	l.releaseReservation(load.reservation)
	job.workerReservation = r
	load.reservation = r
}

// releaseReservation ends a reservation, which may be nil.
func (l *Ledger) releaseReservation(r *workerReservation) {
	if r != nil {
		r.batch.stage.job.workerReservation = nil
		l.loadsByWorker[r.worker].reservation = nil
		l.needsOfferToAllWorkers = true
	}
}

// dropStaleReservation ends a reservation that is no longer useful.
func (l *Ledger) dropStaleReservation(r *workerReservation) {
	if !l.isReservationNeeded(r) {
		l.releaseReservation(r)
	}
}

// isReservationNeeded reports whether a reservation's batch still waits, and could start once other batches have ended.
func (l *Ledger) isReservationNeeded(r *workerReservation) bool {
	batch := r.batch
	job := batch.stage.job
	isOffered := job.queue != nil && batch.stage.isSchedulable && slices.Contains(job.openStages, batch.stage)
	if !isOffered || !r.worker.IsReady() || job.queue.group.checkRequirements(r.worker).Kind != placement.OK {
		return false
	}

	if batch.phase == batchUndecided { // it has not been cut yet
		batch = l.peekNextBatch(batch.stage)
	} else if batch.phase != batchReady || !l.inLeasableRange(batch) {
		return false
	}
	if batch == nil {
		return false
	}

	switch l.checkPlacement(batch, r.worker).Kind {
	case placement.OK, placement.NeedsIdleWorker:
		return true
	case placement.NoFreeSlot, placement.TooFewFreeSlots, placement.GPUsInUse:
		return l.batchFitsBesideLeases(batch, r.worker, (*lease).isStreamDriver)
	}
	return false
}

// updateReservationStall records which jobs stall a reservation now.
func (l *Ledger) updateReservationStall(r *workerReservation) {
	blocking := l.jobsBlockingBatch(r.batch, r.worker, l.now.Add(-l.cfg.PreemptAfter))
	r.isStalled = len(blocking) > 0
	for _, job := range blocking {
		if !slices.Contains(r.stalledBy, job) {
			r.stalledBy = append(r.stalledBy, job)
		}
	}
}

// jobsBlockingBatch returns the jobs whose leases have run on a worker since the given time, or nil if these leases
// leave room for the batch. A stream's driver always counts, because each of its leases inherits the slot of the last.
func (l *Ledger) jobsBlockingBatch(batch *batch, worker *workers.Worker, since model.Time) (jobs []*job) {
	stays := func(lease *lease) bool {
		if batch.needsCrashIsolation && lease.batch.stage.isUnbounded() {
			return false // see evictStreamsForIsolation
		}
		return lease.isStreamDriver() || lease.hasSlot && lease.startedAt <= since
	}
	if l.batchFitsBesideLeases(batch, worker, stays) {
		return nil
	}

	for _, lease := range l.loadsByWorker[worker].leases {
		if stays(lease) {
			jobs = append(jobs, lease.batch.stage.job)
		}
	}
	return jobs
}

// isUsableBy reports whether a batch may use the reservation: it is the waiting batch, or a similar one of the same
// stage.
func (r *workerReservation) isUsableBy(batch *batch) bool {
	return batch.stage == r.batch.stage && (batch.needsWholeWorker() || !r.batch.needsWholeWorker())
}

// isReservedForOtherBatch reports whether a reservation bars a batch from a worker.
func (l *Ledger) isReservedForOtherBatch(worker *workers.Worker, batch *batch) bool {
	load := l.loadsByWorker[worker]
	if load == nil || load.reservation == nil || load.reservation.isUsableBy(batch) {
		return false
	}

	r := load.reservation
	job := batch.stage.job
	switch {
	case r.hasPreemptedLeases:
		return true
	case job.Settings.Priority > r.priority(), r.isStalled && !slices.Contains(r.stalledBy, job):
		return false
	// Whenever this batch has room, so has the waiting one, and fair sharing decides between them.
	case batch.needsAsManyResourcesAs(r.batch, worker):
		return false
	case r.batch.needsWholeWorker():
		return job.Settings.Priority < r.priority() || l.now >= load.wholeWorkerBatchesYieldUntil
	}

	// Keep no slots free while the waiting batch still lacks its GPUs.
	lacksGPUs := r.batch.stage.needs.GPUs > 0 && l.chooseGPUs(r.batch.stage, worker) == 0
	return !lacksGPUs || batch.stage.needs.GPUs > 0
}

// needsAsManyResourcesAs reports whether a batch needs at least as many of a worker's free slots and GPUs as another.
func (b *batch) needsAsManyResourcesAs(other *batch, worker *workers.Worker) bool {
	if b.needsWholeWorker() || other.needsWholeWorker() {
		return b.needsWholeWorker()
	}
	return !b.mayShareSlot() && b.slotsNeeded(worker) >= other.slotsNeeded(worker) && b.stage.needs.GPUs >= other.stage.needs.GPUs
}

// isReservedForWholeWorkerBatch reports whether the worker is reserved for a batch that needs all of it.
func (load *workerLoad) isReservedForWholeWorkerBatch() bool {
	return load.reservation != nil && load.reservation.batch.needsWholeWorker()
}
