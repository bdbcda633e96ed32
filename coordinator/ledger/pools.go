package ledger

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/needs"
	"github.com/millrace/millrace/internal/protocol"
)

const (
	// MaxPools limits the pools of a cluster.
	MaxPools = 64
	// reportLasts is how long a pool is known after its last report.
	reportLasts = 2 * time.Minute
	// stallAfter is how long a pool may take to bring a worker, before other pools are asked too.
	stallAfter = time.Minute
	// maxSamples limits the sets of labels for which the latest worker is remembered.
	maxSamples = 256
	// maxExpectedSlots limits how many slots that don't exist yet are taken into account when batches are cut.
	maxExpectedSlots = 64
	// unknownSize is the assumed number of slots or GPUs of a kind of worker that has never been seen. All leases
	// fit on such a worker, so only one is requested.
	unknownSize = math.MaxInt32
)

// pool is a loop outside the coordinator that starts workers of one kind.
type pool struct {
	*pb.Pool                     // the last report, with the answer
	labels     map[string]string // the labels of its workers
	workers    []string          // attached at the last report, sorted
	sample     *workers.Worker   // the worker that attached last; it may have left, or be nil
	life       time.Duration     // the longest Life of its workers
	since      plan.Time         // the time of its first report
	expires    plan.Time
	shortSince plan.Time  // when it began to lack workers, reset by each attach; Never if it has enough
	bad        []*badHost // oldest first
	detour     detour     // as of its last report
}

func (l *Ledger) newPool(report *pb.Pool, labels map[string]string) *pool {
	p := &pool{Pool: report, labels: labels, shortSince: plan.Never}
	for _, w := range l.samples {
		if needs.Includes(w.Labels, labels) {
			p.sample, p.life = w, w.Life
		}
	}
	return p
}

// stalled reports whether the pool's workers wait in a queue, or fail to start.
func (p *pool) stalled(at plan.Time) bool { return at >= p.shortSince.Add(stallAfter) }

// poolNamed returns a pool, or nil.
func (l *Ledger) poolNamed(name string) *pool {
	if i := slices.IndexFunc(l.pools, func(p *pool) bool { return p.Name == name }); i >= 0 {
		return l.pools[i]
	}
	return nil
}

// poolOf returns a worker's pool, or nil.
func (l *Ledger) poolOf(w *workers.Worker) *pool { return l.poolNamed(w.Labels[protocol.PoolLabel]) }

// Pools returns the last report of each pool with its bad hosts, sorted by name.
func (l *Ledger) Pools() (list []*pb.Pool) {
	for _, p := range l.pools {
		report := plan.Copy(p.Pool)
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
	answer := &pb.ReportPoolResponse{Wanted: p.Wanted, Workers: p.workers, WorkerToReplace: p.detour.toReplace}
	for _, bad := range l.badHosts(p) {
		answer.BadHosts = append(answer.BadHosts, bad.Host)
	}
	if host := p.detour.host; host != "" { // put it last, where the pool avoids it most; a wait may outlast badFor
		answer.BadHosts = append(without(answer.BadHosts, host), host)
	}
	return answer
}

// poolReported keeps a pool's report, and counts the workers that the pool should have.
func (l *Ledger) poolReported(e PoolReported) AnswerCode {
	p, own := l.poolNamed(e.Pool.Name), map[string]string{protocol.PoolLabel: e.Pool.Name}
	switch {
	case e.Ends:
		l.forgetPool(p)
		return AnswerOK
	case p == nil && len(l.pools) == MaxPools:
		return AnswerFull
	case p == nil:
		p = l.newPool(e.Pool, own)
		p.since, p.life, l.pools = l.now, 0, append(l.pools, p)
		l.schedule(l.now.Add(reportLasts), func() { l.poolDue(p) })
	}
	p.Pool, p.labels, p.expires = plan.Copy(e.Pool), needs.Union(e.Pool.Kind.GetLabels(), own), l.now.Add(reportLasts)
	slices.SortFunc(l.pools, plainerFirst)
	l.listPoolWorkers()
	l.checkAllExcluded()

	placed := l.place(l.pools, p, l.now)
	_, wanted := placed.count(own)
	p.detour = placed.detours[p]
	p.Attached, p.Wanted = uint32(len(p.workers)), min(max(uint32(wanted), p.Min), p.Max)
	if p.shortSince = min(p.shortSince, l.now); p.Attached >= p.Wanted {
		p.shortSince = plan.Never
	}
	return AnswerOK
}

// listPoolWorkers updates the attached workers of all pools.
func (l *Ledger) listPoolWorkers() {
	for _, p := range l.pools {
		p.workers = nil
	}
	for _, w := range l.fleet.All() {
		if p := l.poolOf(w); p != nil && w.Attached {
			p.workers = append(p.workers, string(w.Worker))
		}
	}
}

// plainerFirst orders pools so that pools of special machines are asked last.
func plainerFirst(a, b *pool) int {
	return cmp.Or(cmp.Compare(a.gpus(), b.gpus()), cmp.Compare(len(a.labels), len(b.labels)), cmp.Compare(a.Name, b.Name))
}

// gpus returns the GPUs of each worker; 0 while they are unknown.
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
	l.checkAllExcluded()
}

// takeSample remembers a worker that has attached as the example of its kind.
func (l *Ledger) takeSample(w *workers.Worker) {
	l.samples = slices.DeleteFunc(l.samples, func(o *workers.Worker) bool { return maps.Equal(o.Labels, w.Labels) })
	l.samples = append(l.samples[max(len(l.samples)+1-maxSamples, 0):], w)
	if p := l.poolOf(w); p != nil {
		p.sample, p.life, p.shortSince = w, max(p.life, w.Life), plan.Never
	}
}

// newWorker returns the worker that a pool would probably start now. The pool's machines may have changed since
// its sample worker left. So the new worker is assumed to meet the stage's needs, unless the sample has been
// attached since the job began.
func (l *Ledger) newWorker(p *pool, k *work) *workers.Worker {
	w := &workers.Worker{Speed: 1, Hello: workers.Hello{Labels: p.labels, Slots: unknownSize, GPUs: unknownSize, Processors: k.group.processors}}
	if p.declaresGPUs() {
		w.GPUs = p.gpus()
	}
	s := p.sample
	if s != nil {
		w.Slots = s.Slots
	}
	w.Slots = cmp.Or(int(p.Kind.GetSlots()), w.Slots)
	if s == nil || !s.Attached && s.AwaySince < max(k.job.Began(), p.since) {
		return w
	}
	w.Processors, w.GPUs = s.Processors, p.gpus()
	if p.Name != "" { // all workers of a pool are alike, whatever the pool declares
		w.GPUs = s.GPUs
	}
	if p.life > 0 { // leave a margin: some workers take longer to start
		w.Life, w.Until = p.life, l.now.Add(p.life-p.life/freshDivisor/2)
	}
	return w
}

// poolUnfit returns why a pool's new workers could not run a batch, or why.Nothing. One worker's failure doesn't
// disqualify the pool while another of its workers runs a batch of the job, or while the pool may still try
// another host.
func (l *Ledger) poolUnfit(p *pool, t *task) why.Reason {
	runsThere := func(x *lease) bool { return x.started && l.poolOf(x.worker) == p }
	if x := l.exclusionOf(p, t); x != nil && !slices.ContainsFunc(l.leasesOf(t.work.job), runsThere) {
		return why.Reason{Kind: why.Unable, Name: cmp.Or(x.reason, "one has failed")}
	}
	return l.canFinish(t, l.newWorker(p, t.work))
}

// exclusionOf returns the exclusion of one of the pool's workers that lacks the batch's program or input, or nil.
func (l *Ledger) exclusionOf(p *pool, t *task) *exclusion {
	if d := l.awaitedDoubt(t); d != nil && p.offersOther(d.host) {
		return nil
	}
	for _, x := range slices.Concat(t.work.excluded, t.excluded) {
		if x.pool == p && plan.OfWorker(x.class) {
			return &x
		}
	}
	return nil
}

// acquitPool is called when a worker finishes a batch. The success shows that the stage's earlier failures in this
// worker's pool were caused by single machines, not by the whole pool.
func (l *Ledger) acquitPool(k *work, w *workers.Worker) {
	for i := range k.excluded {
		if x := &k.excluded[i]; x.pool != nil && x.pool == l.poolOf(w) {
			x.pool = nil
		}
	}
}

// fitPool returns the first pool that has not failed the batch and whose new workers could run it, or nil.
func (l *Ledger) fitPool(t *task) *pool {
	for _, p := range l.pools {
		if l.exclusionOf(p, t) == nil && l.poolUnfit(p, t).Kind == why.Nothing {
			return p
		}
	}
	return nil
}

// expectedSlots returns how many batches of a stage the pools could run at once.
func (l *Ledger) expectedSlots(k *work) (n int) {
	for _, p := range l.pools {
		if w := l.newWorker(p, k); k.group.missing(w).Kind == why.Nothing {
			n += int(p.Max) * min(k.group.leasesAtOnce(w), maxExpectedSlots)
		}
	}
	return min(n, maxExpectedSlots, cmp.Or(k.concurrency(), n))
}

// explainPools returns the state of the pools that could run a batch. If none could, it says why.
func (l *Ledger) explainPools(t *task) []why.Reason {
	var fit, unfit []why.Reason
	for _, p := range l.pools {
		if r := l.poolUnfit(p, t); r.Kind == why.Nothing {
			fit = append(fit, why.PoolState(p.Pool))
		} else {
			unfit = append(unfit, why.PoolUnfit(p.Name, r))
		}
	}
	if len(fit) > 0 {
		return fit
	}
	return unfit
}
