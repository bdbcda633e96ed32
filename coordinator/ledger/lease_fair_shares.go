package ledger

import (
	"cmp"
	"container/heap"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A free slot goes to the jobs with the highest priority. Within a priority, it goes to the user who runs the
// fewest slots. Among that user's jobs, it goes to the job that has had the least work so far, relative to its
// weight. That ratio is the job's virtual time, as in weighted fair queueing. Planning doesn't count as work.
//
// A new job starts at its share's clock, which never goes back, so equal jobs are offered slots oldest first. The clock
// keeps up with the job that was served last. It also advances whenever a lease ends, because otherwise a flow of jobs
// that each need one batch would hold it still, and would always precede a job that has already run.
//
// A stream that has lost its driver precedes the other jobs of its share. It produces nothing without a driver, and its
// virtual time would put it behind all jobs that were submitted while it was running.
//
// A job is queued while it has a batch to lease. To avoid scanning all jobs for every free slot, they are kept in a
// hierarchy: a user has one fairShare for each priority, and a share has one jobQueue for each group of workers that
// its jobs require. lease_queue_order.go merges the queues of the groups that a worker belongs to.

// user is the owner of one or more live jobs.
type user struct {
	name             string
	firstJobID       model.JobID // breaks ties between users
	slotQuota        int         // the maximum number of slots; 0 for no limit
	leasedSlots      int         // the slots of all the user's leases
	runningSlots     int         // the slots of the user's leases, not counting queued leases
	liveJobCount     int
	sharesByPriority map[int32]*fairShare

	averageSlots     float64 // the moving average of the running slots
	averageUpdatedAt model.Time
}

// fairShare groups one user's jobs of one priority. Slots are divided fairly among shares.
type fairShare struct {
	user                    *user
	priority                int32
	queues                  []*jobQueue // the non-empty queues of the share's jobs
	queuedWeightThousandths int64       // the total weight of the jobs in those queues
	virtualClock            float64     // the virtual time at which a new job starts
	leaseCount              int         // the number of active leases of the share's jobs

	waitingSince     model.Time // when the share's jobs began to wait
	nextPreemptionAt model.Time // the earliest time of the next preemption for this share
}

// jobQueue holds those jobs of a share that have a batch for one particular group of workers. The jobs are ordered by
// virtual time.
type jobQueue struct {
	sliceHeap[*job]
	fairShare      *fairShare
	group          *workerGroup
	maxVirtualTime float64 // the highest virtual time that a job has had in this queue
}

// getOrCreateFairShare returns the share to which a new job belongs. It creates the share and the user's entry if
// necessary.
func (l *Ledger) getOrCreateFairShare(job *job) *fairShare {
	name := job.Settings.User
	owner := l.usersByName[name]
	if owner == nil {
		quota, hasOwnQuota := l.cfg.SlotQuotasByUser[name]
		if !hasOwnQuota {
			quota = l.cfg.DefaultSlotQuota
		}
		owner = &user{name: name, firstJobID: job.ID, slotQuota: quota, sharesByPriority: map[int32]*fairShare{}}
		l.usersByName[name] = owner
	}

	priority := job.Settings.Priority
	if owner.sharesByPriority[priority] == nil {
		owner.sharesByPriority[priority] = &fairShare{user: owner, priority: priority}
	}
	return owner.sharesByPriority[priority]
}

// weightThousandths returns a job's weight, in thousandths.
func weightThousandths(s *facts.JobSettings) int64 {
	return max(int64(cmp.Or(s.Weight, 1)*1000), 1)
}

// slotAverageWindow is the time constant for the moving average of a user's running slots.
const slotAverageWindow = 10 * time.Second

// averageSlotsAt is the user's recent average of running slots.
func (u *user) averageSlotsAt(now model.Time) float64 {
	running := float64(u.runningSlots)
	decay := math.Exp(-float64(now.Sub(u.averageUpdatedAt)) / float64(slotAverageWindow))
	return running + (u.averageSlots-running)*decay
}

// addRunningSlots raises or lowers the user's count of running slots.
func (u *user) addRunningSlots(slots int, now model.Time) {
	u.averageSlots = u.averageSlotsAt(now)
	u.averageUpdatedAt = now
	u.runningSlots += slots
}

// isServedBefore reports whether job a is offered a slot before job b. It is a total order.
func (l *Ledger) isServedBefore(a, b *job) bool {
	switch {
	case a.fairShare == b.fairShare && a.isInterruptedStream != b.isInterruptedStream:
		return a.isInterruptedStream
	case a.fairShare == b.fairShare:
		return a.virtualTime < b.virtualTime || a.virtualTime == b.virtualTime && a.ID < b.ID
	case a.fairShare.priority != b.fairShare.priority:
		return a.fairShare.priority > b.fairShare.priority
	case a.user.runningSlots != b.user.runningSlots:
		return a.user.runningSlots < b.user.runningSlots
	}
	// Between users with equally many slots, prefer the one who has recently had fewer.
	byRecentUse := cmp.Compare(a.user.averageSlotsAt(l.now), b.user.averageSlotsAt(l.now))
	return cmp.Or(byRecentUse, cmp.Compare(a.user.firstJobID, b.user.firstJobID)) < 0
}

// hasSuitableWorker reports whether the share has a queued job for which a suitable worker exists.
func (s *fairShare) hasSuitableWorker() bool {
	return slices.ContainsFunc(s.queues, func(q *jobQueue) bool { return len(q.group.members) > 0 })
}

// hasSchedulableJobs reports whether any queued job could use a free slot.
func (l *Ledger) hasSchedulableJobs() bool {
	return slices.ContainsFunc(l.fairSharesWithQueuedJobs, func(s *fairShare) bool { return !s.user.isAtQuota() && s.hasSuitableWorker() })
}

// hasJobsForCPUWorkers is like hasSchedulableJobs, for a free slot on a worker without GPUs.
func (l *Ledger) hasJobsForCPUWorkers() bool {
	suitsCPUWorker := func(q *jobQueue) bool { return q.group.hadCPUMember }
	return slices.ContainsFunc(l.fairSharesWithQueuedJobs, func(s *fairShare) bool {
		return !s.user.isAtQuota() && slices.ContainsFunc(s.queues, suitsCPUWorker)
	})
}

// startingVirtualTime returns the virtual time at which a new or long idle job joins the jobs that wait for a group of
// workers, so that it can't monopolize the slots while it catches up. Normally this is the share's clock. However, jobs
// that need labels or GPUs fall behind the clock if their workers are few, so a job that needs the same starts at
// their virtual time instead.
func (s *fairShare) startingVirtualTime(g *workerGroup) float64 {
	virtualTime := s.virtualClock
	if len(g.labels) == 0 && g.needs.GPUs == 0 {
		return virtualTime
	}
	for _, q := range s.queues {
		if maps.Equal(q.group.labels, g.labels) && (q.group.needs.GPUs > 0) == (g.needs.GPUs > 0) {
			virtualTime = min(virtualTime, q.maxVirtualTime)
		}
	}
	return virtualTime
}

// maxClockAdvance is the most work by which one lease advances its share's clock. Otherwise, after an item that ran for an
// hour, a new job would wait for an hour while the others caught up with the clock.
const maxClockAdvance = 30 * time.Second

// advanceClock divides the cost of a job's ended lease among the jobs that have waited for it, as in generalized
// processor sharing (A. Parekh and R. Gallager, IEEE/ACM Transactions on Networking, 1993).
func (s *fairShare) advanceClock(job *job, cost time.Duration) {
	weight := s.queuedWeightThousandths
	if job.queue == nil {
		weight += job.weightThousandths
	}
	advanced := s.virtualClock + float64(min(cost, maxClockAdvance))/float64(weight)
	s.virtualClock = max(s.virtualClock, min(advanced, job.settledVirtualTime()))
}

// enqueueJob adds a job to its share's queue for a group of workers, and creates that queue if necessary.
func (l *Ledger) enqueueJob(queued *job, group *workerGroup) {
	share := queued.fairShare
	if len(share.queues) == 0 {
		l.fairSharesWithQueuedJobs = append(l.fairSharesWithQueuedJobs, share)
	}
	if !share.hasSuitableWorker() {
		share.waitingSince = l.now
		share.nextPreemptionAt = l.now.Add(l.cfg.PreemptAfter - queued.waitBeforePlanning)
	}
	queued.waitBeforePlanning = 0

	// A new job keeps the place at which it has started until its first batch. Otherwise jobs would be ordered by when
	// their planning ended.
	if queued.hasBeenCharged {
		queued.virtualTime = max(queued.virtualTime, share.startingVirtualTime(group))
	} else {
		queued.virtualTime = min(queued.virtualTime, share.startingVirtualTime(group))
	}
	share.queuedWeightThousandths += queued.weightThousandths
	queued.awaitingLeaseSince = l.now

	if i := slices.IndexFunc(share.queues, func(q *jobQueue) bool { return q.group == group }); i >= 0 {
		queued.queue = share.queues[i]
	} else {
		jobs := sliceHeap[*job]{less: l.jobOrderScratchHeap.less, onMove: func(job *job, i int) { job.queueIndex = i }}
		queued.queue = &jobQueue{sliceHeap: jobs, fairShare: share, group: group}
		share.queues = append(share.queues, queued.queue)
		group.jobQueues = slices.Insert(group.jobQueues, group.firstQueueIndex(share.priority), queued.queue)
	}

	queued.queue.maxVirtualTime = max(queued.queue.maxVirtualTime, queued.virtualTime)
	queued.queueIndex = queued.queue.Len()
	heap.Push(queued.queue, queued)
	l.needsOfferToAllWorkers = true
}

// firstQueueIndex returns the index of the group's first queue whose priority is at most the given one.
func (g *workerGroup) firstQueueIndex(priority int32) int {
	i, _ := slices.BinarySearchFunc(g.jobQueues, priority, func(q *jobQueue, p int32) int { return cmp.Compare(p, q.fairShare.priority) })
	return i
}

// dequeueJob removes a job from its queue, and discards the queue if it is then empty.
func (l *Ledger) dequeueJob(job *job) {
	share := job.fairShare
	queue := job.queue
	heap.Remove(queue, job.queueIndex)
	job.queue = nil
	share.queuedWeightThousandths -= job.weightThousandths
	if queue.Len() == 0 {
		share.queues = removeElement(share.queues, queue)
		queue.group.jobQueues = removeElement(queue.group.jobQueues, queue)
	}
	if len(share.queues) == 0 {
		l.fairSharesWithQueuedJobs = removeElement(l.fairSharesWithQueuedJobs, share)
	}
}

// updateStreamInterruption records whether a job is a stream that has lost its driver, and moves it in its queue.
func (j *job) updateStreamInterruption() {
	stage := j.oldestOpenStage()
	isInterrupted := stage.role == roleStream && stage.driverLease() == nil && (j.hasBeenCharged || stage.durable.DonePrefixEnd > 0)
	if isInterrupted == j.isInterruptedStream {
		return
	}
	j.isInterruptedStream = isInterrupted
	if j.queue != nil {
		heap.Fix(j.queue, j.queueIndex)
	}
}

// chargeVirtualTime adds work, in nanoseconds, to a job's virtual time. The cost may be negative. A stream is not
// charged. Its virtual time follows the share's clock instead, which keeps the stream near the front of its queue. See
// jobsInFairShareOrder.
func (j *job) chargeVirtualTime(costNanos int64) {
	if j.oldestOpenStage().role == roleStream {
		j.virtualTime = j.fairShare.virtualClock
	} else {
		j.virtualTime += float64(costNanos) / float64(j.weightThousandths)
	}
	if j.queue != nil {
		j.queue.maxVirtualTime = max(j.queue.maxVirtualTime, j.virtualTime)
		heap.Fix(j.queue, j.queueIndex)
	}
}

// settledVirtualTime is the job's virtual time without the estimates for its active leases, which will still be corrected.
func (j *job) settledVirtualTime() float64 {
	return j.virtualTime - float64(j.activeLeaseCostNanos)/float64(j.weightThousandths)
}
