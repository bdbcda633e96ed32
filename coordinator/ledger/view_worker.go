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
	// deadListedFor is how long a dead worker is listed, unless maxDead others die after it.
	deadListedFor = time.Hour
	maxDead       = 1000
	// keptFailures is how many failures a worker keeps, and failureBytes limits the message of each.
	keptFailures = 10
	failureBytes = 500
)

// deadWorker is the last view of a dead worker.
type deadWorker struct {
	placement.WorkerView
	failures []placement.FailedAttempt // set when the fleet forgets the worker
}

// deadWorkers holds the workers that have died, and have shown no sign of life since. Its zero value is empty.
type deadWorkers struct {
	byName map[model.WorkerID]*deadWorker
	names  []model.WorkerID // in the order of their deaths
}

func (d *deadWorkers) add(v placement.WorkerView) {
	if d.byName == nil {
		d.byName = map[model.WorkerID]*deadWorker{}
	}
	if len(d.names) == maxDead {
		d.remove(d.names[0])
	}
	d.byName[v.Worker.ID] = &deadWorker{WorkerView: v}
	d.names = append(d.names, v.Worker.ID)
}

func (d *deadWorkers) remove(id model.WorkerID) {
	if d.byName[id] != nil {
		delete(d.byName, id)
		d.names = without(d.names, id)
	}
}

// noteLiveness lists a worker as dead if it shows both signs of death, unless it has left cleanly. The worker must
// still have its leases.
func (l *Ledger) noteLiveness(worker *workers.Worker) {
	switch {
	// The news can arrive after the worker's port has closed.
	case worker.GossipState() == pb.GossipState_GOSSIP_STATE_LEFT:
		l.dead.remove(worker.ID)
	case !worker.IsDead(l.now):
	case !worker.HasLeft():
		l.noteDeath(worker, worker.LivenessReason(l.now))
	case slices.ContainsFunc(l.loadOf(worker).leases, func(lease *lease) bool { return lease.started }):
		l.noteDeath(worker, "it was draining, and died before its batches had ended")
	}
}

// noteVanished lists a worker as dead because it has been disconnected for too long.
func (l *Ledger) noteVanished(worker *workers.Worker) {
	if worker.GossipState() != pb.GossipState_GOSSIP_STATE_LEFT {
		l.noteDeath(worker, worker.LivenessReason(l.now)+"; it did not return within "+l.cfg.Fleet.ReconnectTimeout.String())
	}
}

// noteDeath lists a worker as dead. A worker that is listed already keeps its time and its cause.
func (l *Ledger) noteDeath(worker *workers.Worker, cause string) {
	if l.dead.byName[worker.ID] != nil {
		return
	}
	last := &workers.Worker{
		Hello: worker.Hello, AttachedAt: worker.AttachedAt, LastMessageAt: worker.LastMessageAt, FinishedBatches: worker.FinishedBatches, FailedAttempts: worker.FailedAttempts,
	}
	last.Processors = nil // the list can be large
	l.dead.add(placement.WorkerView{
		Worker: last, State: pb.WorkerState_WORKER_STATE_DEAD, StateReason: cause, Session: worker.SessionState(l.now), DiedAt: l.now,
	})
}

// keepFailures moves a dead worker's failures to its entry, before the fleet forgets the worker.
func (l *Ledger) keepFailures(worker *workers.Worker) {
	if dead := l.dead.byName[worker.ID]; dead != nil {
		dead.failures = l.loadOf(worker).failures
	}
}

// noteFailure adds an attempt to its worker's latest failures. The argument reason describes an attempt that has
// ended without a report.
func (l *Ledger) noteFailure(lease *lease, how ending, reason string) {
	o := lease.report
	class := endings[how].class
	if o != nil && !model.IsSuccess(o.Class) {
		class = o.Class
	}
	failure := cmp.Or(o.GetStop().GetFailure(), o.GetFailure())
	message := cmp.Or(failure.GetMessage(), reason)
	if bad := failure.GetBadRecords(); len(bad) > 0 {
		message = cmp.Or(bad[0].Reason, message)
	}
	load := l.loadOf(lease.worker)
	load.failures = slices.Insert(load.failures[:min(len(load.failures), keptFailures-1)], 0, placement.FailedAttempt{
		FailedAt: l.now, Job: lease.batch.stage.job.ID, Class: class, Message: strings.Clone(protocol.Clip(message, failureBytes)),
	})
}

// Dead returns the last view of a worker, if the worker has died within the last hour. It returns false if a new
// process of that name is about to attach.
func (l *Ledger) Dead(id model.WorkerID, at model.Time) (placement.WorkerView, bool) {
	dead := l.dead.byName[id]
	if dead == nil || max(at, l.now).Sub(dead.DiedAt) >= deadListedFor {
		return placement.WorkerView{}, false
	}
	if next := l.fleet.Get(id); next != nil && next.State() == pb.WorkerState_WORKER_STATE_UNATTACHED {
		return placement.WorkerView{}, false
	}
	return dead.WorkerView, true
}

// WorkersAndDead is like Workers, but shows the dead workers as dead, including the ones that the fleet has forgotten.
func (l *Ledger) WorkersAndDead(at model.Time) []placement.WorkerView {
	list := slices.DeleteFunc(l.Workers(at), func(v placement.WorkerView) bool {
		_, dead := l.Dead(v.Worker.ID, at)
		return dead
	})
	for _, id := range l.dead.names {
		if v, dead := l.Dead(id, at); dead {
			list = append(list, v)
		}
	}
	slices.SortFunc(list, func(a, b placement.WorkerView) int { return cmp.Compare(a.Worker.ID, b.Worker.ID) })
	return list
}

// FailuresOn returns the latest failed attempts of a worker, the newest first.
func (l *Ledger) FailuresOn(id model.WorkerID) []placement.FailedAttempt {
	if load := l.loads[l.fleet.Get(id)]; load != nil {
		return slices.Clone(load.failures)
	}
	if dead := l.dead.byName[id]; dead != nil {
		return dead.failures
	}
	return nil
}

// LeasesOn returns a worker's leases of the selected jobs, oldest first, up to the given limit.
func (l *Ledger) LeasesOn(id model.WorkerID, selected func(model.JobID) bool, limit int, at model.Time) []placement.LeaseView {
	load := l.loads[l.fleet.Get(id)]
	if load == nil {
		return nil
	}
	leases := slices.DeleteFunc(slices.Clone(load.leases), func(lease *lease) bool { return !selected(lease.batch.stage.job.ID) })
	return l.viewLeases(leases, limit, at)
}
