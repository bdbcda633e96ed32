package sim

import (
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/worker/session"
)

// This file injects faults. Each kind of fault recurs at random intervals, whose mean is in worldParams, and most
// faults schedule their own recovery. At faultsEndAt, endFaults stops the injection and restores enough processes for
// every job to finish, so that a job which still waits afterwards reveals a bug.

// maxWorkerStartDelay is how long a worker may take to start.
const maxWorkerStartDelay = 2 * time.Second

// startAll starts all processes and clients, and schedules the faults.
func (w *world) startAll() {
	w.faultsEnabled = true
	for _, c := range w.coordinators {
		c.start()
	}

	for _, k := range w.workers {
		w.scheduleAfter(w.randDuration(0, maxWorkerStartDelay), k.startIfDown)
	}
	for _, c := range w.clients {
		w.scheduleAfter(c.def.submitAt, c.submitJob)
	}

	p := &w.params
	w.scheduleRecurringFault(p.disconnectInterval, func() {
		if k := randElement(w, w.workers); k.conn != nil && w.chance(0.3) {
			k.conn.isBroken = true // neither end learns that the connection is broken
		} else if k.conn != nil {
			k.conn.disconnect()
		}
	})

	w.scheduleRecurringFault(p.workerCrashInterval, func() {
		if k := randElement(w, w.workers); k == w.inProcessWorker {
			w.killRandomCoordinator()
		} else if k.isAlive && w.chance(0.3) {
			k.crash()
		} else if k.isAlive {
			k.stopWithSupervisor(pb.GossipState_GOSSIP_STATE_DEAD)
		}
	})

	w.scheduleRecurringFault(p.workerFreezeInterval, func() { w.freezeWorker(randElement(w, w.workers)) })
	w.scheduleRecurringFault(p.drainInterval, func() { w.drainWorker(randElement(w, w.outOfProcessWorkers())) })
	w.scheduleRecurringFault(p.leaderCrashInterval, w.killRandomCoordinator)
	w.scheduleRecurringFault(p.leaderFreezeInterval, w.freezeRandomCoordinator)
	w.scheduleRecurringFault(p.falseGossipInterval, w.spreadFalseGossip)
	w.scheduleRecurringFault(p.cordonInterval, w.toggleRandomCordon)
	w.scheduleRecurringFault(p.hostFaultInterval, func() {
		k := randElement(w, w.workers)
		k.isDiskFull = w.chance(0.5)
		k.failsAllAttempts = w.chance(0.5)
		k.hadFullDisk = k.hadFullDisk || k.isDiskFull
		w.scheduleAfter(w.randDuration(0, 10*time.Second), func() {
			k.isDiskFull = false
			k.failsAllAttempts = false
		})
	})

	w.scheduleRecurringFault(p.serviceOutageInterval, func() {
		w.isRemoteServiceDown = true
		w.scheduleAfter(w.randDuration(0, 15*time.Second), func() { w.isRemoteServiceDown = false })
	})
	if p.hasOnlyServiceOutages {
		w.scheduleRecurringFault(500*time.Millisecond, func() { w.isRemoteServiceDown = !w.isRemoteServiceDown })
	}
	w.scheduleAfter(p.faultsEndAt, w.endFaults)
}

// scheduleRecurringFault injects a fault at random intervals, until the period of faults ends.
func (w *world) scheduleRecurringFault(mean time.Duration, do func()) {
	if mean == 0 {
		return
	}
	w.scheduleAfter(time.Duration(w.ExpFloat64()*float64(mean)), func() {
		if w.faultsEnabled {
			do()
			w.scheduleRecurringFault(mean, do)
		}
	})
}

// endFaults stops injecting faults, and lets the processes recover.
func (w *world) endFaults() {
	w.faultsEnabled = false
	w.isRemoteServiceDown = false
	w.recordEvent("calm")
	w.trace("from now on there are no faults")
	for _, c := range w.coordinators {
		if c.isFrozen && w.params.hasSingleFaultKind {
			continue // freezeRandomCoordinator has chosen a safe time to thaw
		}
		if c.isFrozen {
			c.thaw()
		} else if !c.isAlive {
			c.start()
		}
	}

	for _, k := range w.workers {
		k.isDiskFull = false
		k.failsAllAttempts = false

		// Of two workers with the same name, only the first stays.
		if k.sameNameWorker != nil && k.sameNameWorker.index < k.index {
			k.isPermanentlyLost = true
			if k.isAlive {
				k.stopWithSupervisor(pb.GossipState_GOSSIP_STATE_DEAD)
			}
			continue
		}

		// Worker 0 always recovers, because it is the one that can run every job.
		if k.isFrozen && k.index > 0 && w.chance(0.5) {
			k.isPermanentlyLost = true // it stays frozen forever
			k.gossipTrueState()
			continue
		}

		if k.isFrozen {
			k.thaw()
		}
		w.scheduleAfter(w.randDuration(0, time.Second), func() { k.startIfDown(); k.gossipTrueState() })
	}

	// Uncordon all workers.
	w.sendOperatorRequest(ledger.WorkersCordoned{Workers: w.workerIDs()})
}

func (w *world) workerIDs() (list []model.WorkerID) {
	for _, k := range w.workers {
		list = append(list, k.id)
	}
	return list
}

// freezeWorker freezes a worker for up to three lease durations, so that its leases may or may not expire.
func (w *world) freezeWorker(k *worker) {
	if !k.isAlive || k.isFrozen {
		return
	}
	k.freeze()
	generation := k.generation
	w.scheduleAfter(w.randDuration(0, 5*time.Second), func() { k.gossipTrueState() })
	w.scheduleAfter(w.randDuration(0, 3*w.params.ledger.Fleet.LeaseDuration), func() {
		if k.isFrozen && k.generation == generation && !k.isPermanentlyLost {
			k.thaw()
			k.gossipTrueState()
		}
	})
}

// drainWorker drains a worker, either at an operator's request to the leader or as if the worker had received a signal.
func (w *world) drainWorker(k *worker) {
	within := w.randDuration(0, 10*time.Second)
	if w.chance(0.5) {
		if within > 7*time.Second {
			within = model.Forever
		}
		if c := w.activeLeader(); c != nil {
			c.stepIfLeader(ledger.WorkerDrainRequested{Workers: []model.WorkerID{k.id}, Timeout: within})
		}
	} else if k.isAlive && !k.isFrozen {
		k.stepSession(session.DrainRequested{GracePeriod: within})
	}
}

func (w *world) killRandomCoordinator() {
	c := randElement(w, w.coordinators)
	if !c.isAlive {
		return
	}
	c.kill()
	w.scheduleAfter(w.randDuration(0, 10*time.Second), func() {
		if !c.isAlive {
			c.start()
		}
	})
}

func (w *world) freezeRandomCoordinator() {
	c := randElement(w, w.coordinators)
	if !c.isAlive || c.isFrozen {
		return
	}

	c.freeze()
	lasts := w.randDuration(0, 20*time.Second)
	config := &w.params.ledger
	// Lengthen the freeze. If it ended just as a lease expires, the leader could not detect that it was frozen.
	if w.params.hasSingleFaultKind && lasts > config.Fleet.LeaseDuration/2 {
		lasts += config.Fleet.LeaseDuration/2 + 2*config.LeaderFreezeThreshold
	}

	w.scheduleAfter(lasts, func() {
		if c.isFrozen {
			c.thaw()
		}
	})
}

// spreadFalseGossip gives gossip a wrong state for a worker for a while.
func (w *world) spreadFalseGossip() {
	k := randElement(w, w.workers)
	k.broadcastGossipState(randElement(w, []pb.GossipState{
		pb.GossipState_GOSSIP_STATE_SUSPECT,
		pb.GossipState_GOSSIP_STATE_DEAD,
		pb.GossipState_GOSSIP_STATE_ALIVE,
	}))
	w.scheduleAfter(w.randDuration(0, 10*time.Second), k.gossipTrueState)
}

func (w *world) toggleRandomCordon() {
	on := w.chance(0.5)
	k := randElement(w, w.outOfProcessWorkers())
	w.sendOperatorRequest(ledger.WorkersCordoned{Workers: []model.WorkerID{k.id}, Cordoned: on})
}

// sendOperatorRequest repeats an operator's request until the leader responds.
func (w *world) sendOperatorRequest(e ledger.Event) {
	(&client{w: w}).requestWithRetries(e, func(ledger.Response) {})
}

// lastElectedLeader returns the coordinator that began the last term, dead or alive, or nil.
func (w *world) lastElectedLeader() *coordinator {
	for _, c := range w.coordinators {
		if c.name == w.checker.lastLeaderName {
			return c
		}
	}
	return nil
}

// announceLeader informs every process of a new leader, after a random delay.
func (w *world) announceLeader(e *consensus.Entry) {
	for _, c := range w.coordinators {
		c.scheduleInProcess(w.randDuration(0, 2*time.Second), func() {
			if c.leader != nil && c.leader.term < model.Term(e.Term) {
				// Make the old leader write to the log. The write fails, which deposes it.
				c.whenDurable(func() {})
			}
		})
	}
	for _, k := range w.workers {
		k.scheduleInProcess(w.randDuration(0, 2*time.Second), func() { k.stepSession(session.LeaderElected{Term: uint64(e.Term)}) })
	}
}
