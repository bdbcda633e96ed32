package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A stream's driver runs as a chain of leases, each of which ends with a checkpoint. The stream produces no
// results between two leases. To keep that gap short, the next lease inherits the slots of the previous lease,
// without waiting for its job's turn.

// driverWait is the factor by which PreemptAfter is raised for a stream's driver, so that ordinary batches are
// preempted first.
const driverWait = 2

// streamSlots is a set of slots on a worker that is reserved for a stream's next driver lease. The reservation lasts
// until the worker is next offered leases.
type streamSlots struct {
	job   *job
	slots int
}

// driver returns the lease of a stream's driver, or nil.
func (s *stage) driver() *lease {
	if s.role != roleStream || len(s.batches.List) == 0 {
		return nil
	}
	return s.batches.List[0].Value.lease
}

// leavesStreamSlots reports whether the slots of a successful lease should be reserved for the next driver lease of its
// job. Besides driver leases, this applies to the planning lease of a job that replaces a stream, because the
// planning may have run in the old stream's slot.
func (ls *lease) leavesStreamSlots() bool {
	return ls.drives() || ls.kind == model.KindPlan && ls.batch.stage.job.Settings.Replaces != 0
}

// holdStreamSlots reserves the slots of an ended lease for the next driver lease of its job.
func (l *Ledger) holdStreamSlots(lease *lease) {
	load := l.loads[lease.worker]
	load.streamSlots = append(load.streamSlots, streamSlots{lease.batch.stage.job, lease.slots})
}

// nextDriver returns a stream's next batch if the stream is waiting for a driver lease, and nil otherwise.
func (l *Ledger) nextDriver(job *job) *batch {
	if stage := job.oldest(); job.queue != nil && stage.role == roleStream && stage.driver() == nil {
		return l.next(stage)
	}
	return nil
}

// fillStreamSlots grants a driver lease in slots that were reserved for it on the worker, and reports whether it did. The
// worker must have credit.
func (l *Ledger) fillStreamSlots(worker *workers.Worker) bool {
	for load := l.loads[worker]; len(load.streamSlots) > 0; {
		s := load.streamSlots[0]
		load.streamSlots = slices.Delete(load.streamSlots, 0, 1)
		stage := s.job.oldest()
		batch := l.nextDriver(s.job)
		lacksGPUs := stage.needs.GPUs > 0 && l.freeGPUs(stage, worker) == 0
		fits := batch != nil && !lacksGPUs && stage.group.memorySlots(worker) <= max(s.slots, 1)
		if !fits || s.job.user.full() || !l.mayUseStreamSlots(batch, worker) {
			continue
		}
		if other := l.streamPreemptedBy(s.job, worker); other != nil {
			l.grant(other, worker)
			return true
		}
		if batch.uncut {
			batch = l.addBatch(stage, batch.from, l.cutFor(stage, worker, batch.from, batch.to).to)
		}
		worker.LeaseCredit--
		l.grantSlots(batch, worker, max(stage.slotsOn(worker), stage.needs.Slots(s.slots)))
		return true
	}
	return false
}

// mayUseStreamSlots reports whether a stream's driver can run in the slots that are reserved for it on a worker.
func (l *Ledger) mayUseStreamSlots(batch *batch, worker *workers.Worker) bool {
	return !batch.wantsAll() && l.isolating(worker) == nil && l.canFinish(batch, worker).Kind == placement.OK
}

// streamPreemptedBy checks whether another job takes precedence over a stream for the stream's reserved slots on a worker. It
// returns that job's batch, or nil.
func (l *Ledger) streamPreemptedBy(stream *job, worker *workers.Worker) *batch {
	for job := range l.turns(worker) {
		if l.preemptsStream(job, stream) {
			if batch, _ := l.choose(job.firstOffered(), worker); batch != nil {
				return batch
			}
		}
	}
	return nil
}

// preemptsStream reports whether a queued job takes precedence over a stream's driver.
func (l *Ledger) preemptsStream(job, stream *job) bool {
	usable := func(lease *lease) bool { return job.queue.group.missing(lease.worker).Kind == placement.OK }
	switch {
	case model.JobID(job.Settings.Replaces) == stream.ID:
		return job.leases == 0
	// The driver stays, because the other job can take the slot of one of the stream's executors instead.
	case slices.ContainsFunc(stream.oldest().executors.leases, usable):
		return false
	case job.share.priority != stream.share.priority:
		return job.share.priority > stream.share.priority
	}
	return job.user.running < stream.user.running && l.now.Sub(job.waitingSince) >= driverWait*l.cfg.PreemptAfter
}

// starves reports whether a batch would never get a slot on a worker, because streams' drivers occupy all slots
// and the batch can't displace any driver.
func (l *Ledger) starves(batch *batch, worker *workers.Worker) bool {
	job := batch.stage.job
	yields := func(lease *lease) bool {
		stream := lease.batch.stage.job
		return stream == job || model.JobID(job.Settings.Replaces) == stream.ID || job.Settings.Priority > stream.Settings.Priority
	}
	return worker.LeasedSlots >= worker.Slots && !l.occupied(worker) && !slices.ContainsFunc(l.loads[worker].leases, yields)
}

// placeDrivers finds slots for the drivers of streams that currently have only executors. If no slot is free, the
// driver takes the slot of one of its executors.
func (l *Ledger) placeDrivers() {
	for i := len(l.executing) - 1; i >= 0; i-- { // iterate backwards, because a stream may leave the list
		switch stage := l.executing[i]; {
		case stage.driver() != nil:
		case stage.job.IsPaused:
			l.endExecutors(stage, "the job is paused")
			l.match()
		default:
			if lease := l.executorToReplace(stage); lease != nil {
				l.end(lease, preempted, "the stream's driver needs its slot")
				l.holdStreamSlots(lease)
				l.match()
			}
		}
	}
}

// executorToReplace returns one of the stream's executors whose slot the driver could take now, or nil.
func (l *Ledger) executorToReplace(stage *stage) *lease {
	batch := l.nextDriver(stage.job)
	awaitsCredit := func(worker *workers.Worker) bool {
		return worker.IsReady() && slices.ContainsFunc(l.loads[worker].streamSlots, func(s streamSlots) bool { return s.job == stage.job })
	}
	if batch == nil || slices.ContainsFunc(stage.group.members, awaitsCredit) {
		return nil
	}
	for _, lease := range stage.executors.leases {
		if lease.worker.IsReady() && l.mayUseStreamSlots(batch, lease.worker) {
			return lease
		}
	}
	return nil
}
