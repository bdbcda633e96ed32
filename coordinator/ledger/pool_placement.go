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
	// Once maxPlaced leases are placed, each further job gets at most maxPlaced divided by the number of jobs.
	maxPlaced = 100_000
	// maxRefusals limits how often a placement may find that a worker can't finish a batch. After that, such a
	// worker is treated as full for all jobs of the same group, and is not tried again.
	maxRefusals = 50_000
)

// capacityPlan is a dry run of scheduling, which counts the workers that the jobs need. It assigns each wanted lease
// to the worker that already runs it, to an attached worker with room, or to a new worker from a pool. So a lease
// is counted only once, even if several kinds of workers could run it.
type capacityPlan struct {
	l         *Ledger
	attached  map[*workers.Worker]*bin
	open      map[*group][]*bin // the ready workers of each group that may still have room
	growths   []growth          // one per pool, in the order in which pools are tried
	slots     map[*user]int     // the slots placed so far for each user
	refusals  int
	toReplace map[*pool]string // see workerToReplace
}

// bin tracks how much of one worker a placement has used.
type bin struct {
	worker *workers.Worker
	slots  int
	gpus   needs.Share
}

// growth tracks the new workers that a placement requests from one pool.
type growth struct {
	pool           *pool
	workers, slots int
	last           *bin // the bin of the newest worker; may be nil
}

// Wanted returns how many slots and workers of the given kind the jobs could use, ignoring the pools' limits. A
// worker is of that kind if it has the kind's labels. The kind may be nil.
func (l *Ledger) Wanted(kind *pb.WorkerKind, at model.Time) (slots, count int) {
	rest := l.newPool(&pb.Pool{Kind: kind, Max: math.MaxInt32}, kind.GetLabels())
	return l.place(append(slices.Clip(l.pools), rest), nil, max(at, l.now)).count(rest.labels)
}

// place computes a placement for the wanted leases of all jobs. It skips pools that currently fail to start
// workers, except for the pool that is asking.
func (l *Ledger) place(pools []*pool, asking *pool, at model.Time) *capacityPlan {
	m := &capacityPlan{
		l:         l,
		attached:  map[*workers.Worker]*bin{},
		open:      map[*group][]*bin{},
		slots:     map[*user]int{},
		toReplace: map[*pool]string{},
	}
	for worker := range l.loads {
		if worker.IsAttached {
			m.attached[worker] = &bin{worker: worker}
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
		if job := l.jobs[sj.ID]; job != nil {
			for _, x := range l.wantsOf(job, max(budget, maxPlaced/len(l.jobs), 1), at) {
				budget -= x.leases
				x.leases -= m.keep(x.running, x.leases)
				if x.leases > 0 {
					waiting = append(waiting, x)
				}
			}
		}
	}
	for _, x := range waiting {
		m.add(x.stage, x.leases)
	}
	return m
}

// keep assigns running leases to their current workers, oldest first, up to the given maximum. It returns the
// number of leases that it has assigned.
func (m *capacityPlan) keep(running []*lease, most int) (n int) {
	slices.SortStableFunc(running, func(a, b *lease) int { return cmp.Compare(a.began, b.began) })
	for _, lease := range running {
		if b, stage := m.attached[lease.worker], lease.batch.stage; b != nil && n < most {
			b.slots += lease.slots
			b.gpus += stage.needs.GPUs
			m.slots[stage.job.user] += lease.slots
			n++
		}
	}
	return n
}

// add places n more leases of a stage, as far as its user's quota and the pools allow.
func (m *capacityPlan) add(stage *stage, n int) {
	u := stage.job.user
	each := stage.group.estimateSlotsPerLease()
	if u.quota > 0 {
		n = min(n, max(u.quota-m.slots[u]+each-1, 0)/each)
	}
	batch := cmp.Or(m.l.next(stage), &batch{stage: stage, kind: stage.kind()})
	left := m.fillAttached(batch, n)
	for i := 0; i < len(m.growths) && left > 0; i++ {
		left = m.grow(&m.growths[i], batch, left)
	}
	m.slots[u] += (n - left) * each
}

// fillAttached places up to n leases with the same needs as the batch on attached workers. It returns how many leases
// remain unplaced.
func (m *capacityPlan) fillAttached(batch *batch, n int) int {
	stage := batch.stage
	open, known := m.open[stage.group]
	if !known {
		for _, worker := range stage.group.members {
			if b := m.attached[worker]; worker.IsReady() && b.slots < worker.Slots {
				open = append(open, b)
			}
		}
		slices.SortFunc(open, func(a, b *bin) int {
			return cmp.Or(cmp.Compare(b.slots, a.slots), cmp.Compare(a.worker.ID, b.worker.ID))
		})
	}
	full := 0
	for i := 0; i < len(open) && n > 0; i++ {
		if m.l.canFinish(batch, open[i].worker).Kind == placement.OK {
			n -= open[i].take(stage, n)
		} else {
			m.refusals++
			if m.refusals <= maxRefusals {
				continue
			}
		}
		if n > 0 {
			open[full], open[i] = open[i], open[full]
			full++
		}
	}
	m.open[stage.group] = open[full:]
	return n
}

// grow places up to n leases with the same needs as the batch on new workers of a pool. It returns how many leases remain
// unplaced.
func (m *capacityPlan) grow(g *growth, batch *batch, n int) int {
	stage := batch.stage
	if m.l.poolUnfit(g.pool, batch).Kind != placement.OK {
		return n
	}
	if m.toReplace[g.pool] == "" {
		m.toReplace[g.pool] = m.l.workerToReplace(g.pool, batch)
	}
	worker := m.l.newWorker(g.pool, stage)
	for {
		if g.last != nil {
			g.last.worker = worker
			taken := g.last.take(stage, n)
			n -= taken
			g.slots += taken * stage.group.slotsPerLease(worker)
		}
		if n == 0 || len(g.pool.workers)+g.workers >= int(g.pool.Max) {
			return n
		}
		g.last = &bin{}
		g.workers++
	}
}

// take places up to n leases of a stage on the bin's worker, and returns how many it has placed.
func (b *bin) take(stage *stage, n int) int {
	each := stage.group.slotsPerLease(b.worker)
	n = min(n, (b.worker.Slots-b.slots)/each)
	if stage.needs.GPUs > 0 {
		n = min(n, stage.needs.GPUs.FitsInto(b.worker.GPUs)-int((b.gpus+stage.needs.GPUs-1)/stage.needs.GPUs))
	}
	n = max(n, 0)
	b.slots += n * each
	b.gpus += needs.Share(n) * stage.needs.GPUs
	return n
}

// count returns how many slots and workers with the given labels the placement needs. If it needs new workers, the
// result includes all attached workers, even unused ones. An attached worker is then unused only because it can't
// do the work, for example because it is cordoned.
func (m *capacityPlan) count(labels map[string]string) (slots, count int) {
	attached := 0
	used := 0
	added := 0
	for worker, b := range m.attached {
		if needs.Includes(worker.Labels, labels) {
			attached++
			used += min(b.slots, 1)
			slots += b.slots
		}
	}
	for _, g := range m.growths {
		if needs.Includes(g.pool.labels, labels) {
			added += g.workers
			slots += g.slots
		}
	}
	if added == 0 {
		return slots, used
	}
	return slots, attached + added
}
