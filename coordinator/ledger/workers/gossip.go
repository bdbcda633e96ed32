package workers

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// Gossip reports on processes, which it identifies by a worker's name and an incarnation. A report about the process
// that last attached under that name becomes the worker's gossip state. A report about any other process is kept
// aside, and takes effect if that process attaches.

// RecordGossip records what gossip reports about a worker's process.
func (f *Fleet) RecordGossip(id model.WorkerID, incarnation uint64, state pb.GossipState) {
	worker := f.workersByID[id]
	if worker == nil {
		if isDeadOrLeft(state) || len(f.workersByID) >= 2*f.cfg.MaxWorkers {
			return
		}
		worker = f.getOrAddWorker(id)
	}

	if worker.Session != 0 && incarnation == worker.Incarnation {
		worker.gossipState = state
		return
	}

	// The report is about a process that has not attached. Gossip soon forgets a member that has left, but the fleet
	// must remember the departure. Otherwise a worker that drained during a failover would be listed as dead when the
	// new leader stops waiting for it.
	known := worker.unattachedProcess
	hasLeft := known.incarnation == incarnation && known.gossipState == pb.GossipState_GOSSIP_STATE_LEFT
	forgetsDeparture := hasLeft && state == pb.GossipState_GOSSIP_STATE_UNSPECIFIED
	if incarnation >= known.incarnation && !forgetsDeparture {
		worker.unattachedProcess = unattachedProcess{incarnation: incarnation, gossipState: state}
	}

	if worker.Session == 0 && !worker.IsAttachedOrMayReturn && !worker.unattachedProcess.isAlive() {
		delete(f.workersByID, id)
	}
}

// GossipState returns the gossip state of a worker.
func (worker *Worker) GossipState() pb.GossipState {
	if worker.Session == 0 {
		return worker.unattachedProcess.gossipState
	}
	return worker.gossipState
}

// isSuspectedByGossip reports whether gossip says that the worker is suspect, is dead, or has left.
func (worker *Worker) isSuspectedByGossip() bool {
	return worker.gossipState != pb.GossipState_GOSSIP_STATE_UNSPECIFIED && worker.gossipState != pb.GossipState_GOSSIP_STATE_ALIVE
}

func isDeadOrLeft(state pb.GossipState) bool {
	return state == pb.GossipState_GOSSIP_STATE_DEAD || state == pb.GossipState_GOSSIP_STATE_LEFT
}

// unattachedProcess is the gossip state of a process that has not attached.
type unattachedProcess struct {
	incarnation uint64
	gossipState pb.GossipState
}

func (p unattachedProcess) isAlive() bool {
	return p.gossipState == pb.GossipState_GOSSIP_STATE_ALIVE || p.gossipState == pb.GossipState_GOSSIP_STATE_SUSPECT
}

func (p unattachedProcess) gossipStateFor(incarnation uint64) pb.GossipState {
	if p.incarnation == incarnation {
		return p.gossipState
	}
	return pb.GossipState_GOSSIP_STATE_UNSPECIFIED
}

// refuteGossip discards gossip's suspicion of a worker that has just been heard from. Such a suspicion may be stale, as
// after a partition, or gossip's probes may be blocked by a firewall. If it were kept, a short break in the session would
// later complete the two signs of death.
func (worker *Worker) refuteGossip() {
	if worker.gossipState == pb.GossipState_GOSSIP_STATE_SUSPECT || worker.gossipState == pb.GossipState_GOSSIP_STATE_DEAD {
		worker.gossipState = pb.GossipState_GOSSIP_STATE_UNSPECIFIED
	}
}
