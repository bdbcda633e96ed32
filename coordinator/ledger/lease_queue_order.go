package ledger

import (
	"container/heap"
	"iter"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// This file finds the jobs to which a worker is offered, at a cost that doesn't depend on the length of the queues.
//
// All jobs of a queue (lease_fair_shares.go) have the same user and priority, and need the same slots and GPUs. So if
// the worker has one free slot and refuses a job that needs two, it would also refuse the jobs behind that job, and the
// jobs with the same needs and a lower priority. queuedJobsForWorker skips them all. The refusal does not apply to two
// kinds of job, which are never skipped:
//
//   - A job that has a claim, a lease or an idle process on the worker, because it may use what is kept from the others.
//   - An atypical job, whose queue doesn't describe everything that it could do with the worker; see isAtypical.
//
// An offer still compares the first jobs of the worker's queues, so its cost does grow with the number of users, and
// with the number of different needs, among the waiting jobs.

// refusalScope says for which later jobs a worker is as useless as it has been for one job.
type refusalScope uint8

const (
	refusedJob   refusalScope = iota // the reason concerns only this job
	refusedQueue                     // it also concerns the rest of the job's queue
	refusedGroup                     // it also concerns the queues of the same worker group that have a lower priority
)

// queuedJobsForWorker yields the queued jobs that a worker can serve, in the order defined by isServedBefore. After each
// job, scopeOf decides which later jobs may be skipped. The caller must stop iterating after it grants a lease.
func (l *Ledger) queuedJobsForWorker(worker *workers.Worker, scopeOf func(*job, *workers.Worker) refusalScope) iter.Seq[*job] {
	return func(yield func(*job) bool) {
		// Merge the queues without modifying them. Each queue is a binary heap, so the next job is always the root of a
		// queue or a child of a job that has been yielded. The frontier contains those jobs, and leaving out a job's
		// children skips only jobs that come after it.
		frontier := &l.jobOrderScratchHeap
		for _, group := range l.loadsByWorker[worker].workerGroups {
			group.mergedQueueCount = 0
			l.mergeNextPriority(group)
		}

		hasSkipped := false
		for frontier.Len() > 0 {
			job := heap.Pop(frontier).(*job)
			for frontier.Len() > 0 && frontier.items[0] == job { // see mergeUnskippableJobs
				heap.Pop(frontier)
			}
			l.visitCount++
			if !yield(job) {
				break
			}

			scope := scopeOf(job, worker)
			if scope == refusedJob {
				left, right := 2*job.queueIndex+1, 2*job.queueIndex+2
				for child := left; child <= right && child < job.queue.Len(); child++ {
					heap.Push(frontier, job.queue.items[child])
				}
			} else if !hasSkipped {
				hasSkipped = true
				l.dropJobsBarredByClaim(worker)
				l.mergeUnskippableJobs(worker, job)
			}
			group := job.queue.group
			if scope != refusedGroup && job.queueIndex == 0 && group.isLastMergedPriority(job.fairShare.priority) {
				l.mergeNextPriority(group)
			}
		}

		clear(frontier.items)
		frontier.items = frontier.items[:0]
	}
}

// mergeNextPriority adds the first jobs of a group's queues to the frontier, for the highest priority that has not been
// merged yet. It passes over users who are at their quota.
func (l *Ledger) mergeNextPriority(group *workerGroup) {
	var merged *jobQueue
	for _, queue := range group.jobQueues[group.mergedQueueCount:] {
		if merged != nil && queue.fairShare.priority != merged.fairShare.priority {
			return
		}
		group.mergedQueueCount++
		if !queue.fairShare.user.isAtQuota() {
			heap.Push(&l.jobOrderScratchHeap, queue.items[0])
			merged = queue
		}
	}
}

func (g *workerGroup) isLastMergedPriority(priority int32) bool {
	return g.jobQueues[g.mergedQueueCount-1].fairShare.priority == priority
}

// dropJobsBarredByClaim removes from the frontier the jobs that a claim keeps off the worker, and so skips the jobs behind
// them too. If there are many queues, this is much cheaper than an offer to the first job of each.
func (l *Ledger) dropJobsBarredByClaim(worker *workers.Worker) {
	c := l.loadsByWorker[worker].claimBarringLaterJobs()
	if c == nil {
		return
	}
	frontier := &l.jobOrderScratchHeap
	frontier.items = slices.DeleteFunc(frontier.items, func(job *job) bool {
		return !l.atypicalJobs[job] && l.claimBarsBatch(c, &batch{stage: job.firstSchedulableStage()})
	})
	heap.Init(frontier)
}

// claimBarringLaterJobs returns the worker's claim that awaits room, or nil. It ignores a stalled claim, which bars only
// the jobs that have stalled it.
func (load *workerLoad) claimBarringLaterJobs() *claim {
	if c := load.findClaim(claimAwaitsRoom); c != nil && !c.isStalled {
		return c
	}
	return nil
}

// mergeUnskippableJobs adds to the frontier the jobs after the current one to which no other job's refusal applies. The
// frontier may then contain a job more than once.
func (l *Ledger) mergeUnskippableJobs(worker *workers.Worker, current *job) {
	load := l.loadsByWorker[worker]
	merge := func(job *job) {
		isWaiting := job.queue != nil && !job.user.isAtQuota() && l.isServedBefore(current, job)
		if isWaiting && job.queue.group.checkRequirements(worker).Kind == placement.OK {
			heap.Push(&l.jobOrderScratchHeap, job)
		}
	}

	for _, c := range load.claims {
		merge(c.job())
	}
	for _, lease := range load.leases {
		if !lease.sharesSlot() || lease.gpus != 0 {
			merge(lease.batch.stage.job)
		}
	}
	for _, process := range load.idleProcesses {
		merge(process.stage.job)
	}
	for job := range l.atypicalJobs { // the frontier sorts them, so the map's order doesn't matter
		merge(job)
	}
}

// isAtypical reports whether a queued job might take a worker that the other jobs of its queue can't. That is the case if
// it has work in a stage with other needs, or if it may take the slot of a stream that it replaces.
func (j *job) isAtypical() bool {
	queued := j.queue.group.needs
	hasOtherNeeds := func(s *stage) bool {
		return s.isSchedulable && (s.needs.CPUs != queued.CPUs || s.needs.GPUs != queued.GPUs || s.needs.MemoryBytes != queued.MemoryBytes)
	}
	return j.Settings.ReplacedJob != 0 || slices.ContainsFunc(j.openStages, hasOtherNeeds)
}

// scopeOfRefusal returns which later jobs would decline a worker for the same reason as a job that has just declined it.
func (l *Ledger) scopeOfRefusal(job *job, worker *workers.Worker) refusalScope {
	stage := job.firstSchedulableStage()
	batch := l.peekNextBatch(stage)
	if batch == nil || batch.needsWholeWorker() || l.atypicalJobs[job] {
		return refusedJob
	}

	switch l.checkPlacement(batch, worker).Kind {
	case placement.TooFewFreeSlots, placement.GPUsInUse:
		// The next job lacks the room too, but it may be allowed to claim the worker although this job was not.
		if job.leaseCount == 0 && len(stage.waitingClaims) == 0 {
			return refusedGroup
		}
	case placement.WorkerReserved:
		if l.loadsByWorker[worker].claimBarringLaterJobs() != nil {
			return refusedGroup
		}
	case placement.StreamsHoldMemory:
		return refusedGroup
	case placement.WorkerDiskFull:
		// All jobs avoid a full disk if another worker has space. Otherwise the reason lies in the job's own failures.
		hasSpace := func(other *workers.Worker) bool { return other.IsReady() && !other.IsDiskFull }
		if worker.IsDiskFull && slices.ContainsFunc(stage.group.members, hasSpace) {
			return refusedGroup
		}
	case placement.AllocationEndsTooSoon:
		if worker.ScheduledShutdownAt.Sub(l.now) <= allocationEndMargin { // too soon for the shortest batch
			return refusedGroup
		}
	case placement.MemoryOverQuota:
		// A job without leases is refused only if one lease exceeds the whole quota; see checkSlotsForDeclaredMemory.
		if job.leaseCount == 0 {
			return refusedQueue
		}
	}
	return refusedJob
}
