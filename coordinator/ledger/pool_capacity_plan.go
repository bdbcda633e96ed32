package ledger

import (
	"cmp"
	"math"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/needs"
)

// These limits bound the time that computing one placement takes.
const (
	// Once maxPlannedLeases leases are placed, each further job gets at most maxPlannedLeases divided by the number of jobs.
	maxPlannedLeases = 100_000
	// maxCapacityPlanRejections limits how often a placement may find that a worker can't finish a batch. After that, such a
	// worker is treated as full for all jobs of the same group, and is not tried again.
	maxCapacityPlanRejections = 50_000
)

// capacityPlan is a dry run of scheduling, which counts the workers that the jobs need. It assigns each wanted lease
// to the worker that already runs it, to an attached worker with room, or to a new worker from a pool. So a lease
// is counted only once, even if several kinds of workers could run it.
type capacityPlan struct {
	ledger                *Ledger
	binsByWorker          map[*workers.Worker]*workerBin
	openBinsByGroup       map[*workerGroup][]*workerBin // the ready workers of each group that may still have room
	poolGrowths           []poolGrowth                  // one per pool, in the order in which pools are tried
	plannedSlotsByUser    map[*user]int                 // the slots placed so far for each user
	rejectionCount        int
	workerToReplaceByPool map[*pool]string // see chooseWorkerToReplace
}

// workerBin tracks how much of one worker a placement has used.
type workerBin struct {
	worker    *workers.Worker
	usedSlots int
	usedGPUs  needs.Share
}

// poolGrowth tracks the new workers that a placement requests from one pool.
type poolGrowth struct {
	pool                 *pool
	newWorkers, newSlots int
	newestBin            *workerBin // the bin of the newest worker; may be nil
}

// WantedSlotsAndWorkers returns how many slots and workers of the given kind the jobs could use, ignoring the pools' limits. A
// worker is of that kind if it has the kind's labels. The kind may be nil.
func (l *Ledger) WantedSlotsAndWorkers(kind *pb.WorkerKind, at model.Time) (slots, count int) {
	rest := l.newPool(&pb.Pool{Kind: kind, Max: math.MaxInt32}, kind.GetLabels())
	return l.planCapacity(append(slices.Clip(l.pools), rest), nil, max(at, l.now)).neededSlotsAndWorkers(rest.labels)
}

// planCapacity computes a placement for the wanted leases of all jobs. It skips pools that currently fail to start
// workers, except for the pool that is asking.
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
	var waiting []leaseDemand
	budget := maxPlannedLeases
	for _, durableJob := range l.state.Jobs {
		if job := l.liveJobs[durableJob.ID]; job != nil {
			for _, demand := range l.leaseDemands(job, max(budget, maxPlannedLeases/len(l.liveJobs), 1), at) {
				budget -= demand.wantedLeases
				demand.wantedLeases -= plan.placeRunningLeases(demand.runningLeases, demand.wantedLeases)
				if demand.wantedLeases > 0 {
					waiting = append(waiting, demand)
				}
			}
		}
	}
	for _, demand := range waiting {
		plan.placeNewLeases(demand.stage, demand.wantedLeases)
	}
	return plan
}

// placeRunningLeases assigns running leases to their current workers, oldest first, up to the given maximum. It returns the
// number of leases that it has assigned.
func (c *capacityPlan) placeRunningLeases(running []*lease, maxLeases int) (n int) {
	slices.SortStableFunc(running, func(a, b *lease) int { return cmp.Compare(a.startedAt, b.startedAt) })
	for _, lease := range running {
		if b, stage := c.binsByWorker[lease.worker], lease.batch.stage; b != nil && n < maxLeases {
			b.usedSlots += lease.slots
			b.usedGPUs += stage.needs.GPUs
			c.plannedSlotsByUser[stage.job.user] += lease.slots
			n++
		}
	}
	return n
}

// placeNewLeases places n more leases of a stage, as far as its user's quota and the pools allow.
func (c *capacityPlan) placeNewLeases(stage *stage, n int) {
	u := stage.job.user
	slotsPerLease := stage.group.estimateSlotsPerLease()
	if u.slotQuota > 0 {
		n = min(n, max(u.slotQuota-c.plannedSlotsByUser[u]+slotsPerLease-1, 0)/slotsPerLease)
	}
	batch := cmp.Or(c.ledger.peekNextBatch(stage), &batch{stage: stage, kind: stage.batchKind()})
	unplaced := c.placeOnAttachedWorkers(batch, n)
	for i := 0; i < len(c.poolGrowths) && unplaced > 0; i++ {
		unplaced = c.placeOnNewWorkers(&c.poolGrowths[i], batch, unplaced)
	}
	c.plannedSlotsByUser[u] += (n - unplaced) * slotsPerLease
}

// placeOnAttachedWorkers places up to n leases with the same needs as the batch on attached workers. It returns how many leases
// remain unplaced.
func (c *capacityPlan) placeOnAttachedWorkers(batch *batch, n int) int {
	stage := batch.stage
	open, known := c.openBinsByGroup[stage.group]
	if !known {
		for _, worker := range stage.group.members {
			if b := c.binsByWorker[worker]; worker.IsReady() && b.usedSlots < worker.Slots {
				open = append(open, b)
			}
		}
		slices.SortFunc(open, func(a, b *workerBin) int {
			return cmp.Or(cmp.Compare(b.usedSlots, a.usedSlots), cmp.Compare(a.worker.ID, b.worker.ID))
		})
	}
	full := 0
	for i := 0; i < len(open) && n > 0; i++ {
		if c.ledger.checkSuitabilityAndTime(batch, open[i].worker).Kind == placement.OK {
			n -= open[i].placeLeases(stage, n)
		} else {
			c.rejectionCount++
			if c.rejectionCount <= maxCapacityPlanRejections {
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

// placeOnNewWorkers places up to n leases with the same needs as the batch on new workers of a pool. It returns how many leases remain
// unplaced.
func (c *capacityPlan) placeOnNewWorkers(g *poolGrowth, batch *batch, n int) int {
	stage := batch.stage
	if c.ledger.checkPoolEligibility(g.pool, batch).Kind != placement.OK {
		return n
	}
	if c.workerToReplaceByPool[g.pool] == "" {
		c.workerToReplaceByPool[g.pool] = c.ledger.chooseWorkerToReplace(g.pool, batch)
	}
	worker := c.ledger.hypotheticalPoolWorker(g.pool, stage)
	for {
		if g.newestBin != nil {
			g.newestBin.worker = worker
			taken := g.newestBin.placeLeases(stage, n)
			n -= taken
			g.newSlots += taken * stage.group.slotsPerLease(worker)
		}
		if n == 0 || len(g.pool.attachedWorkerNames)+g.newWorkers >= int(g.pool.Max) {
			return n
		}
		g.newestBin = &workerBin{}
		g.newWorkers++
	}
}

// placeLeases places up to n leases of a stage on the bin's worker, and returns how many it has placed.
func (b *workerBin) placeLeases(stage *stage, n int) int {
	slotsPerLease := stage.group.slotsPerLease(b.worker)
	n = min(n, (b.worker.Slots-b.usedSlots)/slotsPerLease)
	if stage.needs.GPUs > 0 {
		n = min(n, stage.needs.GPUs.FitsInto(b.worker.GPUs)-int((b.usedGPUs+stage.needs.GPUs-1)/stage.needs.GPUs))
	}
	n = max(n, 0)
	b.usedSlots += n * slotsPerLease
	b.usedGPUs += needs.Share(n) * stage.needs.GPUs
	return n
}

// neededSlotsAndWorkers returns how many slots and workers with the given labels the placement needs. If it needs new workers, the
// result includes all attached workers, even unused ones. An attached worker is then unused only because it can't
// do the work, for example because it is cordoned.
func (c *capacityPlan) neededSlotsAndWorkers(labels map[string]string) (slots, count int) {
	attached := 0
	used := 0
	added := 0
	for worker, b := range c.binsByWorker {
		if needs.Includes(worker.Labels, labels) {
			attached++
			used += min(b.usedSlots, 1)
			slots += b.usedSlots
		}
	}
	for _, g := range c.poolGrowths {
		if needs.Includes(g.pool.labels, labels) {
			added += g.newWorkers
			slots += g.newSlots
		}
	}
	if added == 0 {
		return slots, used
	}
	return slots, attached + added
}
