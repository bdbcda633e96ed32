package sim

import (
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/internal/contract/protocol"
)

const (
	poolName        = "pool"
	poolReportEvery = 5 * time.Second
)

// pool is a simulated pool. It starts as many workers as the leader wants, tries bad hosts last, and stops a worker
// only when the leader asks it to replace that worker.
type pool struct {
	w         *world
	limit     int
	requested []*worker     // the workers that are running or starting
	spare     []*worker     // the other workers
	queueTime time.Duration // how long a worker takes to start, except for the first worker
	starts    int
}

// drawPool moves the workers into a pool, whose next worker may take longer to start than a failed batch waits.
func (w *world) drawPool() {
	w.addPool(w.pick(1, len(w.workers)), one(w, []time.Duration{time.Second, 90 * time.Second, 7 * time.Minute}))
}

// addPool moves the workers into a pool that runs up to limit of them at once.
func (w *world) addPool(limit int, queueTime time.Duration) {
	p := &pool{w: w, limit: limit, spare: slices.Clone(w.workers), queueTime: queueTime}
	for _, k := range p.spare {
		k.labels = map[string]string{protocol.PoolLabel: poolName}
		k.dormant = true
	}
	w.after(time.Second, p.report)
}

// report sends the pool's state to the leader and acts on the answer, until all clients have finished.
func (p *pool) report() {
	if p.w.settled() {
		return
	}
	p.w.after(poolReportEvery, p.report)
	p.requested = slices.DeleteFunc(p.requested, func(k *worker) bool { return k.lost })
	c := p.w.leader()
	if c == nil {
		return
	}
	report := &pb.Pool{Name: poolName, Min: 1, Max: uint32(p.limit)}
	for _, k := range slices.Concat(p.requested, p.spare) {
		if len(report.UsableHosts) < 2 && !slices.Contains(report.UsableHosts, k.host()) {
			report.UsableHosts = append(report.UsableHosts, k.host())
		}
	}
	l := c.leader.ledger
	c.step(ledger.PoolReported{Pool: report})
	answer := l.PoolResponse(poolName)
	if i := slices.IndexFunc(p.requested, func(k *worker) bool { return k.alive && string(k.id) == answer.WorkerToReplace }); i >= 0 {
		p.stopWorker(i)
	}
	for len(p.requested) < int(answer.Wanted) && len(p.spare) > 0 {
		isGood := func(k *worker) bool { return !slices.Contains(answer.BadHosts, k.host()) }
		p.startWorker(max(slices.IndexFunc(p.spare, isGood), 0))
	}
}

// startWorker requests the spare worker with index i.
func (p *pool) startWorker(i int) {
	p.w.note("pool starts a worker")
	k := p.spare[i]
	p.spare = slices.Delete(p.spare, i, i+1)
	p.requested = append(p.requested, k)
	p.w.after(p.queueTime*time.Duration(min(p.starts, 1)), func() {
		if !p.w.settled() {
			k.dormant = false
			k.revive()
		}
	})
	p.starts++
}

// stopWorker stops the requested worker with index i.
func (p *pool) stopWorker(i int) {
	p.w.note("pool replaces a worker")
	k := p.requested[i]
	p.requested = slices.Delete(p.requested, i, i+1)
	p.spare = append(p.spare, k)
	k.dormant = true
	k.stop(pb.GossipState_GOSSIP_STATE_LEFT)
}
