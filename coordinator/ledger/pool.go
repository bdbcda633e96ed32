package ledger

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/needs"
	"github.com/millrace/millrace/internal/contract/protocol"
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
	// maxSampleWorkers limits how many sample workers the ledger remembers. It keeps one sample for each set of
	// labels.
	maxSampleWorkers = 256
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
	sampleWorker        *workers.Worker   // the pool's most recently attached worker, which may have left; or nil
	maxWorkerLifetime   time.Duration     // the longest lifetime of the pool's workers
	firstReportedAt     model.Time        // the time of the pool's first report
	reportExpiresAt     model.Time
	// lacksWorkersSince is the time since which the pool has had too few workers. It is reset whenever one of its
	// workers attaches, and is Never if the pool has enough workers.
	lacksWorkersSince model.Time
	workerToReplace   string // see chooseWorkerToReplace; as of the pool's last report
}

// newPool returns a pool whose sample is the latest worker with the given labels, if there has been one.
func (l *Ledger) newPool(report *pb.Pool, labels map[string]string) *pool {
	p := &pool{Pool: report, labels: labels, lacksWorkersSince: model.Never}
	for _, worker := range l.sampleWorkers {
		if needs.Includes(worker.Labels, labels) {
			p.sampleWorker = worker
			p.maxWorkerLifetime = worker.AllocationLifetime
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
	p.labels = needs.Union(e.Pool.Kind.GetLabels(), poolLabel)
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
	if p.declaresGPUs() || p.sampleWorker == nil {
		return int(p.Kind.GetGpus())
	}
	return p.sampleWorker.GPUs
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

// recordSampleWorker remembers a newly attached worker as the sample for all workers with the same labels.
func (l *Ledger) recordSampleWorker(worker *workers.Worker) {
	hasSameLabels := func(other *workers.Worker) bool { return maps.Equal(other.Labels, worker.Labels) }
	l.sampleWorkers = slices.DeleteFunc(l.sampleWorkers, hasSameLabels)
	excess := max(len(l.sampleWorkers)+1-maxSampleWorkers, 0)
	l.sampleWorkers = append(l.sampleWorkers[excess:], worker)

	if p := l.workerPool(worker); p != nil {
		p.sampleWorker = worker
		p.maxWorkerLifetime = max(p.maxWorkerLifetime, worker.AllocationLifetime)
		p.lacksWorkersSince = model.Never
	}
}

// hypotheticalPoolWorker returns a model of the worker that a pool would start now. The model is based on the pool's
// last worker, but the pool's machines may have changed since that worker left. So the model is assumed to meet the
// stage's needs, unless the last worker has been attached at some time since the job began.
func (l *Ledger) hypotheticalPoolWorker(p *pool, stage *stage) *workers.Worker {
	worker := &workers.Worker{
		RelativeSpeed: 1,
		Hello: workers.Hello{
			Labels:      p.labels,
			Slots:       unknownWorkerCapacity,
			GPUs:        unknownWorkerCapacity,
			MemoryBytes: math.MaxInt64,
			Processors:  stage.group.processors,
		},
	}
	if p.declaresGPUs() {
		worker.GPUs = p.gpusPerWorker()
	}
	sample := p.sampleWorker
	if sample != nil {
		worker.Slots = sample.Slots
	}
	worker.Slots = cmp.Or(int(p.Kind.GetSlots()), worker.Slots)

	if sample == nil {
		return worker
	}
	isOutdated := !sample.IsAttached && sample.DisconnectedAt < max(stage.job.RunStartedAt(), p.firstReportedAt)
	if isOutdated {
		return worker
	}

	worker.Processors = sample.Processors
	worker.MemoryBytes = sample.MemoryBytes
	worker.GPUs = p.gpusPerWorker()
	// Trust the sample worker's GPUs over the pool's declaration, because all workers of a pool are alike.
	if p.Name != "" {
		worker.GPUs = sample.GPUs
	}

	// Assume a slightly shorter lifetime, because some workers take longer to start.
	if p.maxWorkerLifetime > 0 {
		worker.AllocationLifetime = p.maxWorkerLifetime
		worker.AllocationEndsAt = l.now.Add(p.maxWorkerLifetime - p.maxWorkerLifetime/freshLifetimeDivisor/2)
	}
	return worker
}

// checkPoolEligibility returns why a pool's new workers could not run a batch, or placement.OK. A failure on one worker
// usually disqualifies the whole pool. It doesn't if another of the pool's workers is running a batch of the job,
// or if the pool can still try another host.
func (l *Ledger) checkPoolEligibility(p *pool, batch *batch) placement.Reason {
	runsInPool := func(lease *lease) bool { return lease.isStartConfirmed && l.workerPool(lease.worker) == p }
	if failure := l.poolIneligibility(p, batch); failure != nil && !slices.ContainsFunc(l.jobLeases(batch.stage.job), runsInPool) {
		return placement.Reason{Kind: placement.WorkerIneligible, Detail: cmp.Or(failure.reason, "one has failed")}
	}
	return l.checkSuitabilityAndTime(batch, l.hypotheticalPoolWorker(p, batch.stage))
}

// poolIneligibility returns the ineligibility of a pool's worker that its new workers would probably have too, or nil.
// If only one host has shown an ineligibility, the pool may first try another.
func (l *Ledger) poolIneligibility(p *pool, batch *batch) *ineligibility {
	failures := slices.DeleteFunc(slices.Concat(batch.stage.ineligibilities, batch.ineligibilities), func(x ineligibility) bool {
		return !model.IsWorkerSpecificFailure(x.class)
	})
	i := slices.IndexFunc(failures, func(x ineligibility) bool { return x.pool == p })
	if i < 0 {
		return nil
	}

	own := &failures[i]
	isOnlyHost := !slices.ContainsFunc(failures, func(x ineligibility) bool { return x.host != own.host })
	if isOnlyHost && l.now < own.startedAt.Add(l.cfg.UnschedulableTimeout) && l.canStartOnOtherHost(p, own.host) {
		return nil
	}
	return own
}

// clearPoolBlame is called when a worker finishes a batch, and stops blaming the worker's pool for the stage's earlier
// failures. The success shows that individual machines caused those failures.
func (l *Ledger) clearPoolBlame(stage *stage, worker *workers.Worker) {
	for i := range stage.ineligibilities {
		if entry := &stage.ineligibilities[i]; entry.pool != nil && entry.pool == l.workerPool(worker) {
			entry.pool = nil
		}
	}
}

// firstEligiblePool returns the first pool whose new workers could run the batch, or nil. It skips pools in which the
// batch has already failed.
func (l *Ledger) firstEligiblePool(batch *batch) *pool {
	for _, p := range l.pools {
		if l.poolIneligibility(p, batch) == nil && l.checkPoolEligibility(p, batch).Kind == placement.OK {
			return p
		}
	}
	return nil
}

// expectedPoolSlots returns how many batches of a stage the pools could run at once.
func (l *Ledger) expectedPoolSlots(stage *stage) (slots int) {
	for _, p := range l.pools {
		if worker := l.hypotheticalPoolWorker(p, stage); stage.group.checkRequirements(worker).Kind == placement.OK {
			slots += int(p.Max) * min(stage.group.maxConcurrentLeases(worker), maxExpectedPoolSlots)
		}
	}
	return min(slots, maxExpectedPoolSlots, cmp.Or(stage.concurrencyLimit(), slots))
}

// explainPools describes the state of the pools that could run a batch. If no pool could run it, the result says
// why.
func (l *Ledger) explainPools(batch *batch) []placement.Reason {
	var eligible, ineligible []placement.Reason
	for _, p := range l.pools {
		if r := l.checkPoolEligibility(p, batch); r.Kind == placement.OK {
			eligible = append(eligible, placement.PoolStateReason(p.Pool))
		} else {
			ineligible = append(ineligible, placement.PoolIneligibleReason(p.Name, r))
		}
	}

	if len(eligible) > 0 {
		return eligible
	}
	return ineligible
}
