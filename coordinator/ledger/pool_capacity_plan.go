package ledger

import (
	"cmp"
	"maps"
	"math"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/resources"
)

// This file converts the leases that the jobs want into a number of workers, by bin packing. It grants nothing.
// planCapacity places each wanted lease on the first of these that can run it:
//
//  1. the worker that already runs it (placeRunningLeases),
//  2. an attached worker with spare capacity (placeOnAttachedWorkers), or
//  3. a new worker from a pool (placeOnNewWorkers).
//
// Each lease is therefore counted only once, even if several kinds of workers could run it.

// These limits bound the time that computing one plan takes.
const (
	// Once maxPlannedLeases leases are placed, each further job gets at most maxPlannedLeases divided by the number of
	// jobs.
	maxPlannedLeases = 100_000
	// maxPlannedJobsPerQueue limits the jobs at the front of a queue whose demand is computed; see jobsToPlanFor.
	maxPlannedJobsPerQueue = 32
	// maxCapacityPlanRejections limits how often a plan may find that a worker can't finish a batch. After that, such a
	// worker is treated as full for all jobs of the same group, and is not tried again.
	maxCapacityPlanRejections = 50_000
)

// capacityPlan is a dry run of scheduling, which counts the workers that the jobs need.
type capacityPlan struct {
	ledger                 *Ledger
	binsByWorker           map[*workers.Worker]*workerBin
	openBinsByGroup        map[*workerGroup][]*workerBin // the ready workers of each group that may still have room
	poolGrowths            []poolGrowth                  // one per pool, in the order in which pools are tried
	plannedSlotsByUser     map[*user]int                 // the slots placed so far for each user
	rejectedPlacementCount int
	workerToReplaceByPool  map[*pool]string // see chooseWorkerToReplace
}

// workerBin tracks how much of one worker a plan has used.
type workerBin struct {
	worker    *workers.Worker
	usedSlots int
	usedGPUs  resources.MilliGPUs
}

// poolGrowth tracks the new workers that a plan requests from one pool.
type poolGrowth struct {
	pool                 *pool
	newWorkers, newSlots int
	newestBin            *workerBin // the bin of the newest worker; may be nil
}

// WantedSlotsAndWorkers returns how many slots and workers of the given kind the jobs could use, ignoring the pools'
// limits. A worker is of that kind if it has the kind's labels. The kind may be nil.
func (l *Ledger) WantedSlotsAndWorkers(kind *pb.WorkerKind, at model.Time) (slots, count int) {
	// Whatever the real pools can't supply goes to an imaginary pool of this kind.
	unlimited := l.newPool(&pb.Pool{Kind: kind, Max: math.MaxInt32}, kind.GetLabels())
	plan := l.planCapacity(append(slices.Clip(l.pools), unlimited), nil, max(at, l.now))
	return plan.neededSlotsAndWorkers(unlimited.labels)
}

// planCapacity computes a plan for the wanted leases of all jobs. It skips pools that currently fail to start
// workers, except for the requester, which may be nil.
func (l *Ledger) planCapacity(pools []*pool, requester *pool, at model.Time) *capacityPlan {
	plan := &capacityPlan{
		ledger:                l,
		binsByWorker:          map[*workers.Worker]*workerBin{},
		openBinsByGroup:       map[*workerGroup][]*workerBin{},
		plannedSlotsByUser:    map[*user]int{},
		workerToReplaceByPool: map[*pool]string{},
	}
	for worker := range l.loadsByWorker {
		if worker.IsAttached {
			plan.binsByWorker[worker] = &workerBin{worker: worker}
		}
	}
	for _, p := range pools {
		if p == requester || !p.isStalled(at) {
			plan.poolGrowths = append(plan.poolGrowths, poolGrowth{pool: p})
		}
	}

	// Place the running leases of all jobs first, so that no new lease takes their slots.
	var waiting []leaseDemand
	budget := maxPlannedLeases
	jobs, backlog := l.jobsToPlanFor()
	for _, job := range jobs {
		l.visitCount++
		maxLeases := max(budget, maxPlannedLeases/len(l.liveJobs), 1)
		for _, demand := range l.leaseDemands(job, maxLeases, at) {
			budget -= demand.wantedLeases
			demand.wantedLeases -= plan.placeRunningLeases(demand.runningLeases, demand.wantedLeases)
			if demand.wantedLeases > 0 {
				waiting = append(waiting, demand)
			}
		}
	}

	for _, demand := range slices.Concat(waiting, backlog) {
		plan.placeNewLeases(demand.stage, demand.wantedLeases)
	}
	return plan
}

// jobsToPlanFor returns the jobs whose demand a plan computes, oldest first. These are all jobs that may want a slot,
// except for those far back in a queue. The second result wants one lease for each of the latter, which is all that a
// job asks for until one of its batches has run.
func (l *Ledger) jobsToPlanFor() (jobs []*job, backlog []leaseDemand) {
	selected := maps.Clone(l.activeUnqueuedJobs)
	for _, lease := range l.leasesByFence {
		selected[lease.batch.stage.job] = true
	}
	selectedFarBack := map[*jobQueue]int{}
	for job := range selected {
		if job.queue != nil && job.queueIndex >= maxPlannedJobsPerQueue {
			selectedFarBack[job.queue]++
		}
	}

	for _, share := range l.fairSharesWithQueuedJobs {
		for _, queue := range share.queues {
			front := queue.items[:min(queue.Len(), maxPlannedJobsPerQueue)]
			for _, job := range front {
				selected[job] = true
			}
			if others := queue.Len() - len(front) - selectedFarBack[queue]; others > 0 {
				last := queue.items[queue.Len()-1] // the least likely to have failed somewhere
				backlog = append(backlog, leaseDemand{stage: last.firstSchedulableStage(), wantedLeases: others})
			}
		}
	}
	return slices.SortedFunc(maps.Keys(selected), compareJobIDs), backlog
}

// placeRunningLeases assigns running leases to their current workers, oldest first, up to the given maximum. It returns
// the number of leases that it has assigned.
func (c *capacityPlan) placeRunningLeases(running []*lease, maxLeases int) (placed int) {
	slices.SortStableFunc(running, func(a, b *lease) int { return cmp.Compare(a.startedAt, b.startedAt) })
	for _, lease := range running {
		if bin, stage := c.binsByWorker[lease.worker], lease.batch.stage; bin != nil && placed < maxLeases {
			bin.usedSlots += lease.slots
			bin.usedGPUs += stage.needs.GPUs
			c.plannedSlotsByUser[stage.job.user] += lease.slots
			placed++
		}
	}
	return placed
}

// placeNewLeases places n more leases of a stage, as far as its user's quota and the pools allow.
func (c *capacityPlan) placeNewLeases(stage *stage, n int) {
	user := stage.job.user
	slotsPerLease := stage.group.estimateSlotsPerLease()
	if user.slotQuota > 0 {
		quotaLeft := user.slotQuota - c.plannedSlotsByUser[user]
		n = min(n, max(quotaLeft+slotsPerLease-1, 0)/slotsPerLease) // rounded up
	}

	batch := cmp.Or(c.ledger.peekNextBatch(stage), &batch{stage: stage, kind: stage.batchKind()})
	unplaced := c.placeOnAttachedWorkers(batch, n)
	for i := 0; i < len(c.poolGrowths) && unplaced > 0; i++ {
		unplaced = c.placeOnNewWorkers(&c.poolGrowths[i], batch, unplaced)
	}
	c.plannedSlotsByUser[user] += (n - unplaced) * slotsPerLease
}

// placeOnAttachedWorkers places up to n leases with the same needs as the batch on attached workers. It returns how
// many leases remain unplaced.
func (c *capacityPlan) placeOnAttachedWorkers(batch *batch, n int) int {
	stage := batch.stage
	open, known := c.openBinsByGroup[stage.group]
	if !known {
		for _, worker := range stage.group.members {
			if bin := c.binsByWorker[worker]; worker.IsReady() && bin.usedSlots < worker.Slots {
				open = append(open, bin)
			}
		}
		// Fill the fullest workers first, so that the others can be stopped.
		slices.SortFunc(open, func(a, b *workerBin) int {
			return cmp.Or(cmp.Compare(b.usedSlots, a.usedSlots), cmp.Compare(a.worker.ID, b.worker.ID))
		})
	}

	// A bin that leaves leases unplaced counts as full. It moves to the front, and later calls skip it.
	full := 0
	for i := 0; i < len(open) && n > 0; i++ {
		if c.ledger.checkSuitabilityAndTime(batch, open[i].worker).Kind == placement.OK {
			n -= open[i].placeLeases(stage, n)
		} else {
			c.rejectedPlacementCount++
			if c.rejectedPlacementCount <= maxCapacityPlanRejections {
				continue
			}
		}
		if n > 0 {
			open[full], open[i] = open[i], open[full]
			full++
		}
	}
	c.openBinsByGroup[stage.group] = open[full:]
	return n
}

// placeOnNewWorkers places up to n leases with the same needs as the batch on new workers of a pool. It returns how
// many leases remain unplaced.
func (c *capacityPlan) placeOnNewWorkers(growth *poolGrowth, batch *batch, n int) int {
	stage := batch.stage
	if c.ledger.checkPoolGrowth(growth.pool, batch).Kind != placement.OK {
		return n
	}
	if c.workerToReplaceByPool[growth.pool] == "" {
		c.workerToReplaceByPool[growth.pool] = c.ledger.chooseWorkerToReplace(growth.pool, batch)
	}

	worker := c.ledger.hypotheticalPoolWorker(growth.pool, stage)
	for {
		if growth.newestBin != nil {
			growth.newestBin.worker = worker
			placed := growth.newestBin.placeLeases(stage, n)
			n -= placed
			growth.newSlots += placed * stage.group.slotsPerLease(worker)
		}
		if n == 0 || len(growth.pool.attachedWorkerNames)+growth.newWorkers >= int(growth.pool.Max) {
			return n
		}
		growth.newestBin = &workerBin{}
		growth.newWorkers++
	}
}

// placeLeases places up to n leases of a stage on the bin's worker, and returns how many it has placed.
func (b *workerBin) placeLeases(stage *stage, n int) int {
	slotsPerLease := stage.group.slotsPerLease(b.worker)
	n = min(n, (b.worker.Slots-b.usedSlots)/slotsPerLease)
	if share := stage.needs.GPUs; share > 0 {
		usedShares := int((b.usedGPUs + share - 1) / share) // rounded up
		n = min(n, share.CountFittingOn(b.worker.GPUs)-usedShares)
	}
	n = max(n, 0)

	b.usedSlots += n * slotsPerLease
	b.usedGPUs += resources.MilliGPUs(n) * stage.needs.GPUs
	return n
}

// neededSlotsAndWorkers returns how many slots and workers with the given labels the plan needs. If it needs new
// workers, the result includes all attached workers, even unused ones. An attached worker is then unused only because
// it can't do the work, for example because it is cordoned.
func (c *capacityPlan) neededSlotsAndWorkers(labels map[string]string) (slots, count int) {
	var attached, used, added int
	for worker, bin := range c.binsByWorker {
		if resources.ContainsLabels(worker.Labels, labels) {
			attached++
			used += min(bin.usedSlots, 1)
			slots += bin.usedSlots
		}
	}
	for _, growth := range c.poolGrowths {
		if resources.ContainsLabels(growth.pool.labels, labels) {
			added += growth.newWorkers
			slots += growth.newSlots
		}
	}

	if added == 0 {
		return slots, used
	}
	return slots, attached + added
}
