package ledger

import (
	"maps"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The comment of package exchange explains what happens when a shuffle server is lost.

// inheritedShuffleServers returns the shuffle servers of a job that an earlier leader has run. It omits forgotten workers: had they
// not drained, that leader would have restarted the job.
func (l *Ledger) inheritedShuffleServers(sj *state.Job) map[plan.WorkerID]bool {
	shuffleServers := sj.ShuffleServers()
	maps.DeleteFunc(shuffleServers, func(id plan.WorkerID, _ bool) bool {
		_, known := slices.BinarySearch(l.state.Workers, id)
		return !known
	})
	return shuffleServers
}

// shuffleServerGone handles the end of a worker's process, whose leases have ended already. The outputs on its disk are
// lost, unless the worker has drained. If a drain was cut short, a reader finds out.
func (l *Ledger) shuffleServerGone(id plan.WorkerID, drained bool) {
	var affected []plan.JobID
	for _, job := range l.jobs {
		if job.shuffleServers[id] {
			delete(job.shuffleServers, id)
			affected = append(affected, job.ID)
		}
	}
	if drained {
		return
	}
	slices.Sort(affected)
	for _, number := range affected {
		if job := l.jobs[number]; job != nil && job.Phase == state.PhaseRunning && job.failing == nil {
			l.loseShuffleServer(job, id)
		}
	}
}

// hasDrained reports whether a worker that is gone had begun to leave, and so to move its outputs to the store.
func hasDrained(worker *workers.Worker) bool {
	return worker.Draining || worker.Opinion() == pb.GossipOpinion_GOSSIP_OPINION_LEFT
}

// loseShuffleServer restarts a job if a batch that has yet to start needs an output of the lost worker.
func (l *Ledger) loseShuffleServer(job *job, id plan.WorkerID) {
	readers := job.ReadersOf(id)
	hasYetToStart := func(index int) bool {
		stage := job.stageAt(index)
		return stage == nil || stage.hasUnleased()
	}
	switch {
	case slices.ContainsFunc(readers, hasYetToStart):
		l.restart(job, &facts.JobRestarted{LostShuffleServer: string(id)})
	// The last readers are running, and may have fetched their rows. If one misses an output, no hand-over can help.
	case len(readers) > 0 && job.handOverOf(id) == nil:
		job.handOvers = append(job.handOvers, &handOver{worker: id, over: true})
	}
}

// handOver is a request for a shuffle server to move a job's outputs to the store.
type handOver struct {
	worker  plan.WorkerID
	reader  plan.WorkerID  // the worker that could not fetch an output
	session plan.SessionID // the session to which the order was sent; 0 for none
	over    bool           // the shuffle server has answered, or is gone
	lease   uint64         // the latest lease number at the time when the request ended
}

// handOverOf returns the job's hand-over request to the given worker, or nil.
func (job *job) handOverOf(worker plan.WorkerID) *handOver {
	return job.findHandOver(func(h *handOver) bool { return h.worker == worker })
}

// awaitedShuffleServer returns one of the job's unanswered hand-over requests, or nil if there is none.
func (job *job) awaitedShuffleServer() *handOver {
	return job.findHandOver(func(h *handOver) bool { return !h.over })
}

func (job *job) findHandOver(match func(*handOver) bool) *handOver {
	if i := slices.IndexFunc(job.handOvers, match); i >= 0 {
		return job.handOvers[i]
	}
	return nil
}

// shuffleServersUnreachable handles an attempt that could not fetch an output. No worker is blamed, and no retry is
// spent.
func (l *Ledger) shuffleServersUnreachable(lease *lease, o *workpb.Outcome) {
	job := lease.batch.stage.job
	missed := plan.WorkerID(o.UnreachableShuffleServers[0])
	shuffleServers := job.ShuffleServers()
	if h := job.handOverOf(missed); shuffleServers[missed] && h != nil && l.cameAfter(lease, h) {
		l.restartAfter(lease, o, &facts.JobRestarted{LostShuffleServer: string(missed)})
		return
	}
	// If the job was already waiting for a shuffle server, a timer is already set.
	wasWaiting := job.awaitedShuffleServer() != nil
	for _, name := range o.UnreachableShuffleServers {
		if worker := plan.WorkerID(name); shuffleServers[worker] && job.handOverOf(worker) == nil {
			job.handOvers = append(job.handOvers, &handOver{worker: worker, reader: lease.worker.Worker})
		}
	}
	l.end(lease, stopped, "")
	if !wasWaiting {
		l.askShuffleServers(job)
	}
}

// cameAfter reports whether a lease was granted after the end of a hand-over.
func (l *Ledger) cameAfter(lease *lease, h *handOver) bool {
	return h.over && lease.fence.Term == l.term && lease.fence.Lease > h.lease
}

// askShuffleServers sends a job's unanswered hand-over requests. It gives up on shuffle servers that are dead, or have been
// silent for one lease time. It reschedules itself until the wait is over, because an order is lost when its
// session breaks.
func (l *Ledger) askShuffleServers(job *job) {
	for _, h := range job.handOvers {
		switch worker := l.fleet.Get(h.worker); {
		case h.over:
		case worker == nil || worker.Dead(l.now) || l.now >= max(silentSince(worker), l.resumedAt).Add(l.cfg.Fleet.Lease):
			l.endHandOver(job, h)
		case worker.Attached && worker.Session != h.session:
			h.session = worker.Session
			l.order(HandOver{worker.Worker, worker.Session, job.ID, h.reader})
		}
	}
	if job.awaitedShuffleServer() != nil {
		l.scheduleJob(job, l.now.Add(l.cfg.Fleet.Heartbeat), l.askShuffleServers)
	}
}

// silentSince returns when a shuffle server last had a session that could deliver an answer.
func silentSince(worker *workers.Worker) plan.Time {
	if worker.Flapping() {
		return worker.Renewed
	}
	return max(worker.Heard, worker.AwaySince)
}

func (l *Ledger) handedOver(e HandedOver) {
	if job := l.jobs[e.Job]; job != nil {
		if h := job.handOverOf(e.Worker); h != nil && !h.over && h.session == e.Session {
			delete(job.shuffleServers, e.Worker)
			l.endHandOver(job, h)
		}
	}
}

func (l *Ledger) endHandOver(job *job, h *handOver) {
	h.over = true
	h.lease = l.lastLease
	l.requeue(job)
	l.notifyJob(job.ID)
}

// dropHeld tells workers to delete the outputs that they hold between two positions. The orders are sent once this
// step's facts are durable.
func (l *Ledger) dropHeld(list []state.Span, from, to plan.Position) {
	held := map[string][]string{}
	for i := 0; i < len(list) && list[i].To <= to; i++ {
		if o := list[i].Value; o.GetShuffleServer() != nil && list[i].From >= from {
			held[o.ShuffleServer.Worker] = append(held[o.ShuffleServer.Worker], o.Object)
		}
	}
	for _, worker := range slices.Sorted(maps.Keys(held)) {
		l.promise(DropHeld{plan.WorkerID(worker), held[worker]})
	}
}
