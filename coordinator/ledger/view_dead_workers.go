package ledger

import (
	"cmp"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// This file remembers dead workers, and each worker's latest failures. Both exist only in the leader's memory, and
// only for display: no decision depends on them.

const (
	// deadWorkerRetention is how long a dead worker is listed, unless maxListedDeadWorkers others die after it.
	deadWorkerRetention  = time.Hour
	maxListedDeadWorkers = 1000
	// maxFailuresPerWorker is how many failures a worker keeps, and maxFailureMessageBytes limits the message of each.
	maxFailuresPerWorker   = 10
	maxFailureMessageBytes = 500
)

// deadWorker is the last view of a dead worker.
type deadWorker struct {
	placement.WorkerView
	recentFailures []placement.FailedAttempt // set when the fleet forgets the worker
}

// deadWorkerList holds the workers that have died, and have shown no sign of life since. Its zero value is empty.
type deadWorkerList struct {
	byName            map[model.WorkerID]*deadWorker
	namesInDeathOrder []model.WorkerID // in the order of their deaths
}

func (d *deadWorkerList) add(v placement.WorkerView) {
	if d.byName == nil {
		d.byName = map[model.WorkerID]*deadWorker{}
	}
	if len(d.namesInDeathOrder) == maxListedDeadWorkers {
		d.remove(d.namesInDeathOrder[0])
	}
	d.byName[v.Worker.ID] = &deadWorker{WorkerView: v}
	d.namesInDeathOrder = append(d.namesInDeathOrder, v.Worker.ID)
}

func (d *deadWorkerList) remove(id model.WorkerID) {
	if d.byName[id] != nil {
		delete(d.byName, id)
		d.namesInDeathOrder = removeElement(d.namesInDeathOrder, id)
	}
}

// updateDeadWorkerList lists a dead worker, unless it has left cleanly. It inspects the worker's leases, so it must be
// called before they are ended.
func (l *Ledger) updateDeadWorkerList(worker *workers.Worker) {
	switch {
	// Gossip may report a clean departure only after the worker's port has closed.
	case worker.GossipState() == pb.GossipState_GOSSIP_STATE_LEFT:
		l.deadWorkers.remove(worker.ID)
	case !worker.IsDead(l.now): // nothing to list
	case !worker.HasLeft():
		l.recordWorkerDeath(worker, worker.ReasonSuspectedOrDisconnected(l.now))
	case slices.ContainsFunc(l.getOrCreateLoad(worker).leases, func(lease *lease) bool { return lease.isStartConfirmed }):
		l.recordWorkerDeath(worker, "it was draining, and died before its batches had ended")
	}
}

// recordVanishedWorker lists a worker as dead because it has been disconnected for too long.
func (l *Ledger) recordVanishedWorker(worker *workers.Worker) {
	if worker.GossipState() != pb.GossipState_GOSSIP_STATE_LEFT {
		l.recordWorkerDeath(worker, worker.ReasonSuspectedOrDisconnected(l.now)+"; it did not return within "+l.cfg.Fleet.ReconnectTimeout.String())
	}
}

// recordWorkerDeath lists a worker as dead. A worker that is listed already keeps its time and its cause.
func (l *Ledger) recordWorkerDeath(worker *workers.Worker, cause string) {
	if l.deadWorkers.byName[worker.ID] != nil {
		return
	}

	snapshot := &workers.Worker{
		Hello:           worker.Hello,
		AttachedAt:      worker.AttachedAt,
		LastMessageAt:   worker.LastMessageAt,
		FinishedBatches: worker.FinishedBatches,
		FailedAttempts:  worker.FailedAttempts,
	}
	snapshot.Processors = nil // the list can be large
	l.deadWorkers.add(placement.WorkerView{
		Worker:      snapshot,
		State:       pb.WorkerState_WORKER_STATE_DEAD,
		StateReason: cause,
		Session:     worker.SessionState(l.now),
		DiedAt:      l.now,
	})
}

// saveDeadWorkerFailures moves a dead worker's failures to its entry, before the fleet forgets the worker.
func (l *Ledger) saveDeadWorkerFailures(worker *workers.Worker) {
	if dead := l.deadWorkers.byName[worker.ID]; dead != nil {
		dead.recentFailures = l.getOrCreateLoad(worker).recentFailures
	}
}

// recordWorkerFailure adds an attempt to its worker's latest failures. The argument reason describes an attempt that
// has ended without a report.
func (l *Ledger) recordWorkerFailure(lease *lease, cause leaseEndCause, reason string) {
	outcome := lease.outcome
	class := leaseEndPolicies[cause].failureClass
	if outcome != nil && !model.IsSuccess(outcome.Class) {
		class = outcome.Class
	}
	failure := cmp.Or(outcome.GetEarlyStop().GetFailure(), outcome.GetFailure())
	message := cmp.Or(failure.GetMessage(), reason)
	if bad := failure.GetBadRecords(); len(bad) > 0 {
		message = cmp.Or(bad[0].Reason, message)
	}

	attempt := placement.FailedAttempt{
		FailedAt: l.now,
		Job:      lease.batch.stage.job.ID,
		Class:    class,
		Message:  strings.Clone(protocol.Truncate(message, maxFailureMessageBytes)), // don't retain the full message
	}
	load := l.getOrCreateLoad(lease.worker)
	kept := load.recentFailures[:min(len(load.recentFailures), maxFailuresPerWorker-1)]
	load.recentFailures = slices.Insert(kept, 0, attempt)
}

// DeadWorkerView returns the last view of a worker, if the worker has died within the last hour. It returns false if a
// new process of that name is about to attach.
func (l *Ledger) DeadWorkerView(id model.WorkerID, at model.Time) (placement.WorkerView, bool) {
	dead := l.deadWorkers.byName[id]
	if dead == nil || max(at, l.now).Sub(dead.DiedAt) >= deadWorkerRetention {
		return placement.WorkerView{}, false
	}
	if next := l.fleet.Get(id); next != nil && next.State() == pb.WorkerState_WORKER_STATE_UNATTACHED {
		return placement.WorkerView{}, false
	}
	return dead.WorkerView, true
}

// WorkerViewsIncludingDead is like WorkerViews, but shows the dead workers as dead, including the ones that the fleet
// has forgotten.
func (l *Ledger) WorkerViewsIncludingDead(at model.Time) []placement.WorkerView {
	list := slices.DeleteFunc(l.WorkerViews(at), func(v placement.WorkerView) bool {
		_, dead := l.DeadWorkerView(v.Worker.ID, at)
		return dead
	})
	for _, id := range l.deadWorkers.namesInDeathOrder {
		if v, dead := l.DeadWorkerView(id, at); dead {
			list = append(list, v)
		}
	}
	slices.SortFunc(list, func(a, b placement.WorkerView) int { return cmp.Compare(a.Worker.ID, b.Worker.ID) })
	return list
}

// RecentWorkerFailures returns the latest failed attempts of a worker, the newest first.
func (l *Ledger) RecentWorkerFailures(id model.WorkerID) []placement.FailedAttempt {
	if load := l.loadsByWorker[l.fleet.Get(id)]; load != nil {
		return slices.Clone(load.recentFailures)
	}
	if dead := l.deadWorkers.byName[id]; dead != nil {
		return dead.recentFailures
	}
	return nil
}

// WorkerLeaseViews returns a worker's leases of the selected jobs, oldest first, up to the given limit.
func (l *Ledger) WorkerLeaseViews(id model.WorkerID, selected func(model.JobID) bool, limit int, at model.Time) []placement.LeaseView {
	load := l.loadsByWorker[l.fleet.Get(id)]
	if load == nil {
		return nil
	}
	leases := slices.DeleteFunc(slices.Clone(load.leases), func(lease *lease) bool { return !selected(lease.batch.stage.job.ID) })
	return l.buildLeaseViews(leases, limit, at)
}
