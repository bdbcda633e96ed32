package sim

import (
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/worker/session"
)

// startWithin is how long a worker may take to start.
const startWithin = 2 * time.Second

// begin starts all processes and clients, and schedules the faults.
func (w *world) begin() {
	w.faulty = true
	for _, c := range w.coordinators {
		c.start()
	}
	for _, k := range w.workers {
		w.after(w.between(0, startWithin), k.revive)
	}
	for _, c := range w.clients {
		w.after(c.def.submitAt, c.submit)
	}
	l := &w.params
	w.repeat(l.cuts, func() {
		if k := one(w, w.workers); k.link != nil && w.chance(0.3) {
			k.link.broken = true // neither end learns that the link is broken
		} else if k.link != nil {
			k.link.cut()
		}
	})
	w.repeat(l.crashes, func() {
		if k := one(w, w.workers); k == w.inProcess {
			w.killLeader()
		} else if k.alive && w.chance(0.3) {
			k.crash()
		} else if k.alive {
			k.stop(pb.GossipState_GOSSIP_STATE_DEAD)
		}
	})
	w.repeat(l.freezes, func() { w.freezeWorker(one(w, w.workers)) })
	w.repeat(l.drains, func() { w.drainWorker(one(w, w.separateWorkers())) })
	w.repeat(l.leaderCrashes, w.killLeader)
	w.repeat(l.leaderFreezes, w.freezeLeader)
	w.repeat(l.falseGossip, w.spreadFalseGossip)
	w.repeat(l.cordons, w.cordon)
	w.repeat(l.disks, func() {
		k := one(w, w.workers)
		k.full = w.chance(0.5)
		k.broken = w.chance(0.5)
		k.wasFull = k.wasFull || k.full
		w.after(w.between(0, 10*time.Second), func() {
			k.full = false
			k.broken = false
		})
	})
	w.repeat(l.outages, func() {
		w.down = true
		w.after(w.between(0, 15*time.Second), func() { w.down = false })
	})
	if l.onlyOutages {
		w.repeat(500*time.Millisecond, func() { w.down = !w.down })
	}
	w.after(l.faultsEnd, w.endFaults)
}

// repeat injects a fault at random intervals, until the period of faults ends.
func (w *world) repeat(mean time.Duration, do func()) {
	if mean == 0 {
		return
	}
	w.after(time.Duration(w.ExpFloat64()*float64(mean)), func() {
		if w.faulty {
			do()
			w.repeat(mean, do)
		}
	})
}

// endFaults stops injecting faults, and lets the processes recover.
func (w *world) endFaults() {
	w.faulty = false
	w.down = false
	w.note("calm")
	w.trace("from now on there are no faults")
	for _, c := range w.coordinators {
		if c.frozen && w.params.steady {
			continue // freezeLeader has chosen a safe time to thaw
		}
		if c.frozen {
			c.thaw()
		} else if !c.alive {
			c.start()
		}
	}
	for _, k := range w.workers {
		k.full = false
		k.broken = false
		if k.twin != nil && k.twin.index < k.index {
			k.lost = true
			if k.alive {
				k.stop(pb.GossipState_GOSSIP_STATE_DEAD)
			}
			continue
		}
		if k.frozen && k.index > 0 && w.chance(0.5) {
			k.lost = true // it stays frozen forever
			k.correctGossip()
			continue
		}
		if k.frozen {
			k.thaw()
		}
		w.after(w.between(0, time.Second), func() { k.revive(); k.correctGossip() })
	}
	w.operate(ledger.WorkersCordoned{Workers: w.names()})
}

func (w *world) names() (list []model.WorkerID) {
	for _, k := range w.workers {
		list = append(list, k.id)
	}
	return list
}

func (w *world) freezeWorker(k *worker) {
	if !k.alive || k.frozen {
		return
	}
	k.freeze()
	life := k.life
	w.after(w.between(0, 5*time.Second), func() { k.correctGossip() })
	w.after(w.between(0, 3*w.params.ledger.Fleet.LeaseDuration), func() {
		if k.frozen && k.life == life && !k.lost {
			k.thaw()
			k.correctGossip()
		}
	})
}

func (w *world) drainWorker(k *worker) {
	within := w.between(0, 10*time.Second)
	if w.chance(0.5) {
		if within > 7*time.Second {
			within = model.Forever
		}
		if c := w.leader(); c != nil {
			c.step(ledger.WorkerDrainRequested{Workers: []model.WorkerID{k.id}, Timeout: within})
		}
	} else if k.alive && !k.frozen {
		k.step(session.DrainRequested{GracePeriod: within})
	}
}

func (w *world) killLeader() {
	c := one(w, w.coordinators)
	if !c.alive {
		return
	}
	c.kill()
	w.after(w.between(0, 10*time.Second), func() {
		if !c.alive {
			c.start()
		}
	})
}

func (w *world) freezeLeader() {
	c := one(w, w.coordinators)
	if !c.alive || c.frozen {
		return
	}
	c.freeze()
	lasts := w.between(0, 20*time.Second)
	l := &w.params.ledger
	// Lengthen the freeze. If it ended just as a lease expires, the leader could not detect that it was frozen.
	if w.params.steady && lasts > l.Fleet.LeaseDuration/2 {
		lasts += l.Fleet.LeaseDuration/2 + 2*l.LeaderFreezeThreshold
	}
	w.after(lasts, func() {
		if c.frozen {
			c.thaw()
		}
	})
}

// spreadFalseGossip gives gossip a wrong state for a worker for a while.
func (w *world) spreadFalseGossip() {
	k := one(w, w.workers)
	k.gossip(one(w, []pb.GossipState{
		pb.GossipState_GOSSIP_STATE_SUSPECT,
		pb.GossipState_GOSSIP_STATE_DEAD,
		pb.GossipState_GOSSIP_STATE_ALIVE,
	}))
	w.after(w.between(0, 10*time.Second), k.correctGossip)
}

func (w *world) cordon() {
	on := w.chance(0.5)
	k := one(w, w.separateWorkers())
	w.operate(ledger.WorkersCordoned{Workers: []model.WorkerID{k.id}, Cordoned: on})
}

// operate repeats an operator's request until it is answered.
func (w *world) operate(e ledger.Event) {
	(&client{w: w}).request(e, func(ledger.Response) {})
}

// writer returns the coordinator that began the last term, dead or alive, or nil.
func (w *world) writer() *coordinator {
	for _, c := range w.coordinators {
		if c.name == w.checker.writer {
			return c
		}
	}
	return nil
}

// announceLeader informs every process of a new leader, after a random delay.
func (w *world) announceLeader(e *consensus.Entry) {
	for _, c := range w.coordinators {
		c.later(w.between(0, 2*time.Second), func() {
			if c.leader != nil && c.leader.term < model.Term(e.Term) {
				// Make the old leader write to the log. The write fails, which deposes it.
				c.whenDurable(func() {})
			}
		})
	}
	for _, k := range w.workers {
		k.later(w.between(0, 2*time.Second), func() { k.step(session.LeaderElected{Term: uint64(e.Term)}) })
	}
}
