package ledger

import (
	"cmp"
	"math"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/resources"
)

// A pool is a control loop outside the coordinator that starts workers of one kind. It reports to the ledger at
// intervals, and the response tells it how many workers it should have. That number is computed in two steps:
// pool_slots_wanted.go decides how many leases each job wants, and pool_capacity_plan.go places them on workers.
//
// Pools are not logged. The ledger forgets a pool that stops reporting, and a new leader learns of each pool from its
// next report.

const (
	// MaxPools limits the pools of a cluster.
	MaxPools = 64
	// poolReportTTL is how long the ledger remembers a pool after the pool's last report.
	poolReportTTL = 2 * time.Minute
	// poolStallTimeout is how long a pool may take to start a worker. After that, other pools are asked for workers
	// too.
	poolStallTimeout = time.Minute
	// maxRememberedLabelSets limits the length of Ledger.latestWorkerPerLabelSet.
	maxRememberedLabelSets = 256
	// maxExpectedPoolSlots limits how many future slots from pools are counted when batches are sized.
	maxExpectedPoolSlots = 64
	// unknownWorkerCapacity is the assumed number of slots or GPUs for a kind of worker that has never attached. It is
	// so large that all leases fit on one such worker, so only one worker is requested at first.
	unknownWorkerCapacity = math.MaxInt32
)

// pool is the ledger's record of one pool.
type pool struct {
	*pb.Pool                              // the pool's last report, plus the ledger's response
	labels              map[string]string // the labels of the pool's workers
	attachedWorkerNames []string          // the workers that were attached at the last report, sorted
	lastAttachedWorker  *workers.Worker   // the pool's most recently attached worker, which may have left; or nil
	maxWorkerLifetime   time.Duration     // the longest lifetime of the pool's workers
	firstReportedAt     model.Time        // the time of the pool's first report
	reportExpiresAt     model.Time
	// lacksWorkersSince is the time since which the pool has had too few workers. It is reset whenever one of its
	// workers attaches, and is Never if the pool has enough workers.
	lacksWorkersSince model.Time
	workerToReplace   string // see chooseWorkerToReplace; as of the pool's last report
}

// newPool returns a pool whose lastAttachedWorker is the latest worker with the given labels, if there has been one.
func (l *Ledger) newPool(report *pb.Pool, labels map[string]string) *pool {
	p := &pool{Pool: report, labels: labels, lacksWorkersSince: model.Never}
	for _, worker := range l.latestWorkerPerLabelSet {
		if resources.ContainsLabels(worker.Labels, labels) {
			p.lastAttachedWorker = worker
			p.maxWorkerLifetime = worker.ScheduledLifetime
		}
	}
	return p
}

// isStalled reports whether the pool has lacked workers for a long time, for example because they wait in a cluster
// manager's queue or fail to start.
func (p *pool) isStalled(at model.Time) bool { return at >= p.lacksWorkersSince.Add(poolStallTimeout) }

// poolByName returns a pool, or nil.
func (l *Ledger) poolByName(name string) *pool {
	if i := slices.IndexFunc(l.pools, func(p *pool) bool { return p.Name == name }); i >= 0 {
		return l.pools[i]
	}
	return nil
}

// workerPool returns a worker's pool, or nil.
func (l *Ledger) workerPool(worker *workers.Worker) *pool {
	return l.poolByName(worker.Labels[protocol.PoolLabel])
}

// Pools returns the last report of each pool, with the pool's bad hosts added. The list is sorted by pool name.
func (l *Ledger) Pools() (list []*pb.Pool) {
	for _, p := range l.pools {
		report := model.ShallowCopy(p.Pool)
		report.BadHosts = l.poolBadHosts(p)
		list = append(list, report)
	}
	slices.SortFunc(list, func(a, b *pb.Pool) int { return cmp.Compare(a.Name, b.Name) })
	return list
}

// PoolResponse returns the response to a pool's last report. It is empty for an unknown pool.
func (l *Ledger) PoolResponse(name string) *pb.ReportPoolResponse {
	p := l.poolByName(name)
	if p == nil {
		return &pb.ReportPoolResponse{}
	}

	response := &pb.ReportPoolResponse{
		Wanted:          p.Wanted,
		Workers:         p.attachedWorkerNames,
		WorkerToReplace: p.workerToReplace,
		Requested:       p.Requested,
		ExcessWorkers:   l.excessWorkers(p),
	}
	for _, bad := range l.poolBadHosts(p) {
		response.BadHosts = append(response.BadHosts, bad.Host)
	}
	return response
}

// handlePoolReported stores a pool's report, and computes how many workers the pool should have.
func (l *Ledger) handlePoolReported(e PoolReported) ResponseCode {
	p := l.poolByName(e.Pool.Name)
	poolLabel := map[string]string{protocol.PoolLabel: e.Pool.Name}
	switch {
	case e.IsShuttingDown:
		l.forgetPool(p)
		return ResponseOK
	case p == nil && len(l.pools) == MaxPools:
		return ResponseLimitReached
	case p == nil:
		p = l.newPool(e.Pool, poolLabel)
		p.firstReportedAt = l.now
		p.maxWorkerLifetime = 0
		l.pools = append(l.pools, p)
		l.setTimer(l.now.Add(poolReportTTL), func() { l.forgetPoolIfExpired(p) })
	}

	// Store the report. An operator's request for a new range stays pending until a report shows that range.
	requested := p.Requested
	p.Pool = model.ShallowCopy(e.Pool)
	if p.Min != requested.GetMin() || p.Max != requested.GetMax() {
		p.Requested = requested
	}
	p.labels = resources.MergeLabels(e.Pool.Kind.GetLabels(), poolLabel)
	p.reportExpiresAt = l.now.Add(poolReportTTL)

	slices.SortFunc(l.pools, compareLeastSpecialized)
	l.refreshPoolWorkers()
	l.recheckAllEligibility()

	plan := l.planCapacity(l.pools, p, l.now)
	_, wanted := plan.neededSlotsAndWorkers(poolLabel)
	p.workerToReplace = plan.workerToReplaceByPool[p]
	p.Attached = uint32(len(p.attachedWorkerNames))
	p.Wanted = min(max(uint32(wanted), p.Min), p.Max)

	p.lacksWorkersSince = min(p.lacksWorkersSince, l.now)
	if p.Attached >= p.Wanted {
		p.lacksWorkersSince = model.Never
	}
	return ResponseOK
}

// refreshPoolWorkers updates the attached workers of all pools.
func (l *Ledger) refreshPoolWorkers() {
	for _, p := range l.pools {
		p.attachedWorkerNames = nil
	}
	for _, worker := range l.fleet.All() {
		if p := l.workerPool(worker); p != nil && worker.IsAttached {
			p.attachedWorkerNames = append(p.attachedWorkerNames, string(worker.ID))
		}
	}
}

// compareLeastSpecialized orders pools so that pools of ordinary machines are asked for workers before pools of special
// machines.
func compareLeastSpecialized(a, b *pool) int {
	return cmp.Or(cmp.Compare(a.gpusPerWorker(), b.gpusPerWorker()), cmp.Compare(len(a.labels), len(b.labels)), cmp.Compare(a.Name, b.Name))
}

// gpusPerWorker returns the number of GPUs on each of the pool's workers, or 0 if that is not known yet.
func (p *pool) gpusPerWorker() int {
	if p.declaresGPUs() || p.lastAttachedWorker == nil {
		return int(p.Kind.GetGpus())
	}
	return p.lastAttachedWorker.GPUs
}

func (p *pool) declaresGPUs() bool { return p.Kind != nil && p.Kind.Gpus != nil }

// forgetPoolIfExpired forgets a pool whose report has expired.
func (l *Ledger) forgetPoolIfExpired(p *pool) {
	if l.now < p.reportExpiresAt {
		l.setTimer(p.reportExpiresAt, func() { l.forgetPoolIfExpired(p) })
		return
	}
	l.forgetPool(p)
}

func (l *Ledger) forgetPool(p *pool) {
	l.pools = removeElement(l.pools, p)
	l.recheckAllEligibility()
}
