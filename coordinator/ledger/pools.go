package ledger

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/needs"
)

// pool is the set of workers that have certain labels, GPUs and processors. Stages with the same
// requirements share a pool, and a worker looks only at the queues of its own pools.
type pool struct {
	key        string
	labels     map[string]string
	labelKeys  []string // sorted
	processors []string
	needs      needs.Sum
	members    []*workers.Worker // in no order
	queues     []*queue          // non-empty ones, in no order
	stages     int               // how many stages use the pool
	hadMember  bool
	slots      int    // of the members that are ready
	slotsAt    uint64 // the cluster's version when slots was counted
}

// Names of processors that run programs.
const (
	program    = "command:"
	anyProgram = program + "*"
)

// missing returns the first requirement that the worker lacks, if any.
func (p *pool) missing(w *workers.Worker) why.Reason {
	for _, key := range p.labelKeys {
		if value, has := w.Labels[key]; !has || value != p.labels[key] {
			return why.Reason{Kind: why.LacksLabel, Name: key + "=" + p.labels[key]}
		}
	}
	if n := p.needs.GPUs.Devices(); w.GPUs < n {
		return why.Reason{Kind: why.LacksGPUs, Name: why.Count(n, "GPU", "GPUs")}
	}
	for _, want := range p.processors {
		if !slices.Contains(w.Processors, want) && !(strings.HasPrefix(want, program) && slices.Contains(w.Processors, anyProgram)) {
			return why.Reason{Kind: why.LacksProcessor, Name: want}
		}
	}
	return why.Reason{}
}

// acquirePool returns the pool for a stage, and creates it if necessary.
func (l *Ledger) acquirePool(k *work) *pool {
	labels, processors := needs.Union(k.needs.Labels, k.job.Settings.Labels), k.job.Settings.Requires
	if k.plan != nil {
		processors = k.plan.Requires
	}
	key := fmt.Sprintf("%q%q%d %d", labels, processors, k.needs.CPUs, k.needs.GPUs)
	p := l.pools[key]
	if p == nil {
		p = &pool{key: key, labels: labels, labelKeys: slices.Sorted(maps.Keys(labels)), processors: processors, needs: k.needs}
		l.pools[key] = p
		for w, h := range l.loads {
			p.admit(w, h)
		}
	}
	p.stages++
	return p
}

// releasePool deletes a pool when its last stage has ended.
func (l *Ledger) releasePool(p *pool) {
	if p.stages--; p.stages > 0 {
		return
	}
	delete(l.pools, p.key)
	for _, w := range p.members {
		h := l.loads[w]
		h.pools = without(h.pools, p)
	}
}

// admit adds the worker if it meets the requirements. A worker's labels are unknown until it has
// attached to this leader.
func (p *pool) admit(w *workers.Worker, h *workerLoad) {
	if w.Session != 0 && p.missing(w).Kind == why.Nothing {
		p.members, p.hadMember = append(p.members, w), true
		h.pools = append(h.pools, p)
	}
}

// joinPools puts a worker that has attached into its pools. Its labels may have changed.
func (l *Ledger) joinPools(w *workers.Worker) {
	l.leavePools(w)
	for _, p := range l.pools {
		p.admit(w, l.loads[w])
	}
}

func (l *Ledger) leavePools(w *workers.Worker) {
	h := l.loadOf(w)
	for _, p := range h.pools {
		p.members = without(p.members, w)
	}
	h.pools, h.idle = nil, nil
}

// slotsFor counts the batches of a stage that could run at once. The result is at least 1.
func (l *Ledger) slotsFor(k *work) int {
	if k.shared() {
		return k.concurrency()
	}
	p := k.pool
	if p.slotsAt != l.fleet.Version {
		p.slots, p.slotsAt = 0, l.fleet.Version
		for _, w := range p.members {
			if w.Ready() {
				p.slots += p.leasesAtOnce(w)
			}
		}
	}
	slots := p.slots
	for i := range k.excluded {
		x := &k.excluded[i]
		if w := l.fleet.Get(x.worker); w != nil && w.Ready() && x.applies(w, l.now) {
			slots -= p.leasesAtOnce(w)
		}
	}
	if limit := k.concurrency(); limit > 0 {
		slots = min(slots, limit)
	}
	return max(min(slots, l.coresFor(k)), 1)
}

// coresFor returns the limit that Config.Cores sets on a stage's leases.
func (l *Ledger) coresFor(k *work) int {
	if l.cfg.Cores == 0 || k.runsUsersCode() {
		return math.MaxInt
	}
	return l.cfg.Cores
}

// without removes x from the list, in place.
func without[T comparable](list []T, x T) []T {
	return slices.DeleteFunc(list, func(y T) bool { return y == x })
}
