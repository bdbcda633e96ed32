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

const (
	// MaxPools limits the pools of a cluster.
	MaxPools = 64
	// reportLasts is how long the ledger remembers a pool after the pool's last report.
	reportLasts = 2 * time.Minute
	// stallAfter is how long a pool may take to start a worker. After that, other pools are asked for workers too.
	stallAfter = time.Minute
	// maxSamples limits how many example workers the ledger remembers. It keeps one example for each set of
	// labels.
	maxSamples = 256
	// maxExpectedSlots limits how many future slots from pools are counted when batches are sized.
	maxExpectedSlots = 64
	// unknownSize is the assumed number of slots or GPUs for a kind of worker that has never attached. It is so
	// large that all leases fit on one such worker, so only one worker is requested at first.
	unknownSize = math.MaxInt32
)

// pool is a loop outside the coordinator that starts workers of one kind.
type pool struct {
	*pb.Pool                   // the pool's last report, plus the ledger's answer
	labels   map[string]string // the labels of the pool's workers
	workers  []string          // the workers that were attached at the last report, sorted
	sample   *workers.Worker   // the pool's most recently attached worker, which may have left; or nil
	life     time.Duration     // the longest lifetime of the pool's workers
	since    model.Time        // the time of the pool's first report
	expires  model.Time
	// shortSince is the time since which the pool has had too few workers. It is reset whenever one of its workers
	// attaches, and is Never if the pool has enough workers.
	shortSince model.Time
	toReplace  string // see workerToReplace; as of the pool's last report
}

func (l *Ledger) newPool(report *pb.Pool, labels map[string]string) *pool {
	p := &pool{Pool: report, labels: labels, shortSince: model.Never}
	for _, worker := range l.samples {
		if needs.Includes(worker.Labels, labels) {
			p.sample = worker
			p.life = worker.AllocationLifetime
		}
	}
	return p
}

// stalled reports whether the pool has lacked workers for a long time, for example because they wait in a cluster
// manager's queue or fail to start.
func (p *pool) stalled(at model.Time) bool { return at >= p.shortSince.Add(stallAfter) }

// poolNamed returns a pool, or nil.
func (l *Ledger) poolNamed(name string) *pool {
	if i := slices.IndexFunc(l.pools, func(p *pool) bool { return p.Name == name }); i >= 0 {
		return l.pools[i]
	}
	return nil
}

// poolOf returns a worker's pool, or nil.
func (l *Ledger) poolOf(worker *workers.Worker) *pool {
	return l.poolNamed(worker.Labels[protocol.PoolLabel])
}

// Pools returns the last report of each pool, with the pool's bad hosts added. The list is sorted by pool name.
func (l *Ledger) Pools() (list []*pb.Pool) {
	for _, p := range l.pools {
		report := model.ShallowCopy(p.Pool)
		report.BadHosts = l.badHosts(p)
		list = append(list, report)
	}
	slices.SortFunc(list, func(a, b *pb.Pool) int { return cmp.Compare(a.Name, b.Name) })
	return list
}

// PoolAnswer returns the answer to a pool's last report. It is empty for an unknown pool.
func (l *Ledger) PoolAnswer(name string) *pb.ReportPoolResponse {
	p := l.poolNamed(name)
	if p == nil {
		return &pb.ReportPoolResponse{}
	}
	answer := &pb.ReportPoolResponse{
		Wanted: p.Wanted, Workers: p.workers, WorkerToReplace: p.toReplace, Requested: p.Requested, ExcessWorkers: l.excessWorkers(p),
	}
	for _, bad := range l.badHosts(p) {
		answer.BadHosts = append(answer.BadHosts, bad.Host)
	}
	return answer
}

// poolReported stores a pool's report, and computes how many workers the pool should have.
func (l *Ledger) poolReported(e PoolReported) AnswerCode {
	p := l.poolNamed(e.Pool.Name)
	own := map[string]string{protocol.PoolLabel: e.Pool.Name}
	switch {
	case e.Ends:
		l.forgetPool(p)
		return AnswerOK
	case p == nil && len(l.pools) == MaxPools:
		return AnswerFull
	case p == nil:
		p = l.newPool(e.Pool, own)
		p.since = l.now
		p.life = 0
		l.pools = append(l.pools, p)
		l.schedule(l.now.Add(reportLasts), func() { l.poolDue(p) })
	}
	requested := p.Requested
	p.Pool = model.ShallowCopy(e.Pool)
	if p.Min != requested.GetMin() || p.Max != requested.GetMax() {
		p.Requested = requested
	}
	p.labels = needs.Union(e.Pool.Kind.GetLabels(), own)
	p.expires = l.now.Add(reportLasts)
	slices.SortFunc(l.pools, plainerFirst)
	l.listPoolWorkers()
	l.checkAllEligibility()

	placed := l.place(l.pools, p, l.now)
	_, wanted := placed.count(own)
	p.toReplace = placed.toReplace[p]
	p.Attached = uint32(len(p.workers))
	p.Wanted = min(max(uint32(wanted), p.Min), p.Max)
	p.shortSince = min(p.shortSince, l.now)
	if p.Attached >= p.Wanted {
		p.shortSince = model.Never
	}
	return AnswerOK
}

// listPoolWorkers updates the attached workers of all pools.
func (l *Ledger) listPoolWorkers() {
	for _, p := range l.pools {
		p.workers = nil
	}
	for _, worker := range l.fleet.All() {
		if p := l.poolOf(worker); p != nil && worker.IsAttached {
			p.workers = append(p.workers, string(worker.ID))
		}
	}
}

// plainerFirst orders pools so that pools of ordinary machines are asked for workers before pools of special
// machines.
func plainerFirst(a, b *pool) int {
	return cmp.Or(cmp.Compare(a.gpus(), b.gpus()), cmp.Compare(len(a.labels), len(b.labels)), cmp.Compare(a.Name, b.Name))
}

// gpus returns the number of GPUs on each of the pool's workers, or 0 if that is not known yet.
func (p *pool) gpus() int {
	if p.declaresGPUs() || p.sample == nil {
		return int(p.Kind.GetGpus())
	}
	return p.sample.GPUs
}

func (p *pool) declaresGPUs() bool { return p.Kind != nil && p.Kind.Gpus != nil }

// poolDue forgets a pool whose report has expired.
func (l *Ledger) poolDue(p *pool) {
	if l.now < p.expires {
		l.schedule(p.expires, func() { l.poolDue(p) })
		return
	}
	l.forgetPool(p)
}

func (l *Ledger) forgetPool(p *pool) {
	l.pools = without(l.pools, p)
	l.checkAllEligibility()
}

// takeSample remembers a newly attached worker as the example for all workers with the same labels.
func (l *Ledger) takeSample(worker *workers.Worker) {
	l.samples = slices.DeleteFunc(l.samples, func(other *workers.Worker) bool { return maps.Equal(other.Labels, worker.Labels) })
	l.samples = append(l.samples[max(len(l.samples)+1-maxSamples, 0):], worker)
	if p := l.poolOf(worker); p != nil {
		p.sample = worker
		p.life = max(p.life, worker.AllocationLifetime)
		p.shortSince = model.Never
	}
}

// newWorker returns a model of the worker that a pool would start now. The model is based on the pool's last
// worker, but the pool's machines may have changed since that worker left. So the model is assumed to meet the
// stage's needs, unless the last worker has been attached at some time since the job began.
func (l *Ledger) newWorker(p *pool, stage *stage) *workers.Worker {
	worker := &workers.Worker{
		RelativeSpeed: 1,
		Hello: workers.Hello{
			Labels: p.labels, Slots: unknownSize, GPUs: unknownSize, MemoryBytes: math.MaxInt64, Processors: stage.group.processors,
		},
	}
	if p.declaresGPUs() {
		worker.GPUs = p.gpus()
	}
	sample := p.sample
	if sample != nil {
		worker.Slots = sample.Slots
	}
	worker.Slots = cmp.Or(int(p.Kind.GetSlots()), worker.Slots)
	if sample == nil || !sample.IsAttached && sample.DisconnectedAt < max(stage.job.RunStartedAt(), p.since) {
		return worker
	}
	worker.Processors = sample.Processors
	worker.MemoryBytes = sample.MemoryBytes
	worker.GPUs = p.gpus()
	// Trust the example worker's GPUs over the pool's declaration, because all workers of a pool are alike.
	if p.Name != "" {
		worker.GPUs = sample.GPUs
	}
	// Assume a slightly shorter lifetime, because some workers take longer to start.
	if p.life > 0 {
		worker.AllocationLifetime = p.life
		worker.AllocationEndsAt = l.now.Add(p.life - p.life/freshDivisor/2)
	}
	return worker
}

// poolUnfit returns why a pool's new workers could not run a batch, or placement.OK. A failure on one worker
// usually disqualifies the whole pool. It doesn't if another of the pool's workers is running a batch of the job,
// or if the pool can still try another host.
func (l *Ledger) poolUnfit(p *pool, batch *batch) placement.Reason {
	runsThere := func(lease *lease) bool { return lease.started && l.poolOf(lease.worker) == p }
	if x := l.ineligibilityOf(p, batch); x != nil && !slices.ContainsFunc(l.leasesOf(batch.stage.job), runsThere) {
		return placement.Reason{Kind: placement.WorkerIneligible, Detail: cmp.Or(x.reason, "one has failed")}
	}
	return l.canFinish(batch, l.newWorker(p, batch.stage))
}

// ineligibilityOf returns the ineligibility of a pool's worker that its new workers would probably have too, or nil. If only one host
// has shown an ineligibility, the pool may first try another.
func (l *Ledger) ineligibilityOf(p *pool, batch *batch) *ineligibility {
	all := slices.DeleteFunc(slices.Concat(batch.stage.ineligibilities, batch.ineligibilities), func(x ineligibility) bool {
		return !model.IsWorkerSpecificFailure(x.class)
	})
	i := slices.IndexFunc(all, func(x ineligibility) bool { return x.pool == p })
	if i < 0 {
		return nil
	}
	own := &all[i]
	isAlone := !slices.ContainsFunc(all, func(x ineligibility) bool { return x.host != own.host })
	if isAlone && l.now < own.since.Add(l.cfg.WaitForWorker) && l.mayBringOther(p, own.host) {
		return nil
	}
	return own
}

// acquitPool is called when a worker finishes a batch, and stops blaming the worker's pool for the stage's earlier
// failures. The success shows that individual machines caused those failures.
func (l *Ledger) acquitPool(stage *stage, worker *workers.Worker) {
	for i := range stage.ineligibilities {
		if x := &stage.ineligibilities[i]; x.pool != nil && x.pool == l.poolOf(worker) {
			x.pool = nil
		}
	}
}

// fitPool returns the first pool whose new workers could run the batch, or nil. It skips pools in which the batch
// has already failed.
func (l *Ledger) fitPool(batch *batch) *pool {
	for _, p := range l.pools {
		if l.ineligibilityOf(p, batch) == nil && l.poolUnfit(p, batch).Kind == placement.OK {
			return p
		}
	}
	return nil
}

// expectedSlots returns how many batches of a stage the pools could run at once.
func (l *Ledger) expectedSlots(stage *stage) (n int) {
	for _, p := range l.pools {
		if worker := l.newWorker(p, stage); stage.group.missing(worker).Kind == placement.OK {
			n += int(p.Max) * min(stage.group.leasesAtOnce(worker), maxExpectedSlots)
		}
	}
	return min(n, maxExpectedSlots, cmp.Or(stage.concurrency(), n))
}

// explainPools describes the state of the pools that could run a batch. If no pool could run it, the result says
// why.
func (l *Ledger) explainPools(batch *batch) []placement.Reason {
	var fit, unfit []placement.Reason
	for _, p := range l.pools {
		if r := l.poolUnfit(p, batch); r.Kind == placement.OK {
			fit = append(fit, placement.PoolStateReason(p.Pool))
		} else {
			unfit = append(unfit, placement.PoolIneligibleReason(p.Name, r))
		}
	}
	if len(fit) > 0 {
		return fit
	}
	return unfit
}
