package ledger

import (
	"cmp"
	"math"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/needs"
)

// These bound the work of one placement.
const (
	// Once maxPlaced leases are placed, each further job gets at most maxPlaced divided by the number of jobs.
	maxPlaced = 100_000
	// After maxRefusals, a worker that can't finish one job's batch counts as full for the job's group.
	maxRefusals = 50_000
)

// placement is a dry run that assigns each wanted lease to a worker: the worker that already runs it, an attached
// worker with room, or a new worker from a pool. This way, demand that several kinds of workers could serve is
// counted only once.
type placement struct {
	l        *Ledger
	attached map[*workers.Worker]*bin
	open     map[*group][]*bin // the ready workers of each group that may still have room
	growths  []growth          // in the order in which pools are asked
	slots    map[*user]int     // placed so far
	refusals int
	detours  map[*pool]detour
}

// bin is the use of one worker in a placement.
type bin struct {
	worker *workers.Worker
	slots  int
	gpus   needs.Share
}

// growth is the new workers of one pool in a placement.
type growth struct {
	pool           *pool
	workers, slots int
	last           *bin // the bin of the newest worker; may be nil
}

// Wanted returns how many slots and workers of a kind the jobs could use, ignoring the pools' limits. A worker
// belongs to the kind if it has the kind's labels. The kind may be nil.
func (l *Ledger) Wanted(kind *pb.WorkerKind, at plan.Time) (slots, count int) {
	rest := l.newPool(&pb.Pool{Kind: kind, Max: math.MaxInt32}, kind.GetLabels())
	return l.place(append(slices.Clip(l.pools), rest), nil, max(at, l.now)).count(rest.labels)
}

// place places the leases of all jobs. It skips stalled pools, unless the stalled pool is the one that is asking.
func (l *Ledger) place(pools []*pool, asking *pool, at plan.Time) *placement {
	m := &placement{l: l, attached: map[*workers.Worker]*bin{}, open: map[*group][]*bin{}, slots: map[*user]int{}, detours: map[*pool]detour{}}
	for w := range l.loads {
		if w.Attached {
			m.attached[w] = &bin{worker: w}
		}
	}
	for _, p := range pools {
		if p == asking || !p.stalled(at) {
			m.growths = append(m.growths, growth{pool: p})
		}
	}
	var waiting []want
	budget := maxPlaced
	for _, sj := range l.state.Jobs {
		if j := l.jobs[sj.ID]; j != nil {
			for _, x := range l.wantsOf(j, max(budget, maxPlaced/len(l.jobs), 1), at) {
				budget -= x.leases
				if x.leases -= m.keep(x.running, x.leases); x.leases > 0 {
					waiting = append(waiting, x)
				}
			}
		}
	}
	for _, x := range waiting {
		m.add(x.work, x.leases)
	}
	return m
}

// keep leaves the oldest running leases on their current workers, and returns how many it kept. The argument most
// limits that number.
func (m *placement) keep(running []*lease, most int) (n int) {
	slices.SortStableFunc(running, func(a, b *lease) int { return cmp.Compare(a.began, b.began) })
	for _, x := range running {
		if b, k := m.attached[x.worker], x.task.work; b != nil && n < most {
			b.slots, b.gpus = b.slots+x.slots, b.gpus+k.needs.GPUs
			m.slots[k.job.user] += x.slots
			n++
		}
	}
	return n
}

// add places n more leases of a stage, as far as its user's quota and the pools allow.
func (m *placement) add(k *work, n int) {
	u, each := k.job.user, max(k.needs.CPUs, 1)
	if u.quota > 0 {
		n = min(n, max(u.quota-m.slots[u]+each-1, 0)/each)
	}
	t := cmp.Or(m.l.next(k), &task{work: k, kind: k.kind()})
	left := m.fillAttached(t, n)
	for i := 0; i < len(m.growths) && left > 0; i++ {
		left = m.grow(&m.growths[i], t, left)
	}
	m.slots[u] += (n - left) * each
}

// fillAttached places n leases like t on attached workers, and returns how many are left.
func (m *placement) fillAttached(t *task, n int) int {
	k := t.work
	open, known := m.open[k.group]
	if !known {
		for _, w := range k.group.members {
			if b := m.attached[w]; w.Ready() && b.slots < w.Slots {
				open = append(open, b)
			}
		}
		slices.SortFunc(open, func(a, b *bin) int {
			return cmp.Or(cmp.Compare(b.slots, a.slots), cmp.Compare(a.worker.Worker, b.worker.Worker))
		})
	}
	full := 0
	for i := 0; i < len(open) && n > 0; i++ {
		if m.l.canFinish(t, open[i].worker).Kind == why.Nothing {
			n -= open[i].take(k, n)
		} else if m.refusals++; m.refusals <= maxRefusals {
			continue
		}
		if n > 0 {
			open[full], open[i] = open[i], open[full]
			full++
		}
	}
	m.open[k.group] = open[full:]
	return n
}

// grow places n leases like t on new workers of a pool, and returns how many are left.
func (m *placement) grow(g *growth, t *task, n int) int {
	k := t.work
	if m.l.poolUnfit(g.pool, t).Kind != why.Nothing {
		return n
	}
	if d := m.l.detourFor(g.pool, t); d.host != "" && m.detours[g.pool].toReplace == "" {
		m.detours[g.pool] = d
	}
	w := m.l.newWorker(g.pool, k)
	for {
		if g.last != nil {
			g.last.worker = w
			taken := g.last.take(k, n)
			n, g.slots = n-taken, g.slots+taken*k.needs.Slots(w.Slots)
		}
		if n == 0 || len(g.pool.workers)+g.workers >= int(g.pool.Max) {
			return n
		}
		g.last, g.workers = &bin{}, g.workers+1
	}
}

// take places up to n leases of a stage, and returns their number.
func (b *bin) take(k *work, n int) int {
	each := k.needs.Slots(b.worker.Slots)
	n = min(n, (b.worker.Slots-b.slots)/each)
	if k.needs.GPUs > 0 {
		n = min(n, k.needs.GPUs.FitsInto(b.worker.GPUs)-int((b.gpus+k.needs.GPUs-1)/k.needs.GPUs))
	}
	n = max(n, 0)
	b.slots, b.gpus = b.slots+n*each, b.gpus+needs.Share(n)*k.needs.GPUs
	return n
}

// count returns the number of wanted slots and workers that have the given labels. If new workers are needed, they
// are counted on top of all attached workers, including unused workers. An attached worker is then unused only
// because it can't do the work, for example because it is cordoned.
func (m *placement) count(labels map[string]string) (slots, count int) {
	attached, used, added := 0, 0, 0
	for w, b := range m.attached {
		if needs.Includes(w.Labels, labels) {
			attached, used, slots = attached+1, used+min(b.slots, 1), slots+b.slots
		}
	}
	for _, g := range m.growths {
		if needs.Includes(g.pool.labels, labels) {
			added, slots = added+g.workers, slots+g.slots
		}
	}
	if added == 0 {
		return slots, used
	}
	return slots, attached + added
}
