package sim

import (
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// This file simulates a worker pool, such as the one that `millrace up` manages. The pool reports to the leader at
// regular intervals, and the response specifies how many workers are wanted, which hosts are bad, and which worker to
// replace. A worker is either spare or requested, and a requested worker starts after a delay, as in a batch queue.

const (
	poolName           = "pool"
	poolReportInterval = 5 * time.Second
)

// workerPool is a simulated pool. It starts as many workers as the leader wants, tries bad hosts last, and stops a
// worker only when the leader asks it to replace that worker.
type workerPool struct {
	w                *world
	maxWorkers       int
	requestedWorkers []*worker     // the workers that are running or starting
	spareWorkers     []*worker     // the other workers
	workerStartDelay time.Duration // how long a worker takes to start, except for the first worker
	startCount       int
}

// addRandomPool moves the workers into a pool, whose next worker may take longer to start than a failed batch waits.
func (w *world) addRandomPool() {
	w.addPool(w.randInt(1, len(w.workers)), randElement(w, []time.Duration{time.Second, 90 * time.Second, 7 * time.Minute}))
}

// addPool moves the workers into a pool that runs up to limit of them at once.
func (w *world) addPool(limit int, queueTime time.Duration) {
	p := &workerPool{w: w, maxWorkers: limit, spareWorkers: slices.Clone(w.workers), workerStartDelay: queueTime}
	for _, k := range p.spareWorkers {
		k.labels = map[string]string{protocol.PoolLabel: poolName}
		k.awaitsPoolStart = true
	}
	w.scheduleAfter(time.Second, p.reportAndResize)
}

// reportAndResize sends the pool's state to the leader and acts on the response, until all clients have finished.
func (p *workerPool) reportAndResize() {
	if p.w.isQuiescent() {
		return
	}
	p.w.scheduleAfter(poolReportInterval, p.reportAndResize)
	p.requestedWorkers = slices.DeleteFunc(p.requestedWorkers, func(k *worker) bool { return k.isPermanentlyLost })
	c := p.w.activeLeader()
	if c == nil {
		return
	}

	// Two usable hosts suffice to show that the pool can offer a different host.
	report := &pb.Pool{Name: poolName, Min: 1, Max: uint32(p.maxWorkers)}
	for _, k := range slices.Concat(p.requestedWorkers, p.spareWorkers) {
		if len(report.UsableHosts) < 2 && !slices.Contains(report.UsableHosts, k.host()) {
			report.UsableHosts = append(report.UsableHosts, k.host())
		}
	}

	l := c.leader.ledger
	c.stepIfLeader(ledger.PoolReported{Pool: report})
	response := l.PoolResponse(poolName)
	if i := slices.IndexFunc(p.requestedWorkers, func(k *worker) bool {
		return k.isAlive && string(k.id) == response.WorkerToReplace
	}); i >= 0 {
		p.stopWorker(i)
	}

	// Prefer a spare worker on a good host, and otherwise take the first.
	for len(p.requestedWorkers) < int(response.Wanted) && len(p.spareWorkers) > 0 {
		isGood := func(k *worker) bool { return !slices.Contains(response.BadHosts, k.host()) }
		p.startWorker(max(slices.IndexFunc(p.spareWorkers, isGood), 0))
	}
}

// startWorker requests the spare worker with index i.
func (p *workerPool) startWorker(i int) {
	p.w.recordEvent("pool starts a worker")
	k := p.spareWorkers[i]
	p.spareWorkers = slices.Delete(p.spareWorkers, i, i+1)
	p.requestedWorkers = append(p.requestedWorkers, k)
	p.w.scheduleAfter(p.workerStartDelay*time.Duration(min(p.startCount, 1)), func() {
		if !p.w.isQuiescent() {
			k.awaitsPoolStart = false
			k.startIfDown()
		}
	})
	p.startCount++
}

// stopWorker stops the requested worker with index i.
func (p *workerPool) stopWorker(i int) {
	p.w.recordEvent("pool replaces a worker")
	k := p.requestedWorkers[i]
	p.requestedWorkers = slices.Delete(p.requestedWorkers, i, i+1)
	p.spareWorkers = append(p.spareWorkers, k)
	k.awaitsPoolStart = true
	k.stopWithSupervisor(pb.GossipState_GOSSIP_STATE_LEFT)
}
