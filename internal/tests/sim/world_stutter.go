package sim

import "time"

// In SetupStutter, the leader freezes briefly several times in each lease duration, as it does in a throttled
// container. Meanwhile workers fall silent without gossip noticing, so that only the expiry of their leases frees their
// batches. In a world with a single kind of fault, the workers stay healthy instead, and must lose no lease.

// setUpStutteringLeader adds the stuttering to a cluster, and removes the standbys, which would take over.
func (w *world) setUpStutteringLeader() {
	p := &w.params
	w.coordinators = w.coordinators[:1]
	p.ledger.LeaderFreezeThreshold = 100 * time.Millisecond
	p.hasOnlyDataFaults = false
	p.leaderCrashInterval = 0
	p.leaderFreezeInterval = 0
	p.falseGossipInterval = 0 // together with a freeze, it makes a healthy worker seem dead

	// The faults are enabled only once the world has started.
	w.scheduleAfter(0, func() {
		w.scheduleStutter(w.coordinators[0])
		if !p.hasSingleFaultKind {
			w.scheduleRecurringFault(p.ledger.Fleet.LeaseDuration, w.silenceBusyWorker)
		}
	})
}

// scheduleStutter lets a coordinator run and freeze in turns, until the period of faults ends.
func (w *world) scheduleStutter(c *coordinator) {
	lease := w.params.ledger.Fleet.LeaseDuration
	w.scheduleAfter(w.randDuration(lease/5, lease/2), func() {
		if !w.faultsEnabled {
			return
		}
		c.freeze()
		w.scheduleAfter(w.randDuration(lease/10, lease/3), func() {
			if c.isFrozen {
				c.thaw()
			}
			w.scheduleStutter(c)
		})
	})
}

// silenceBusyWorker freezes a worker that runs a lease, until the period of faults ends.
func (w *world) silenceBusyWorker() {
	if k := randElement(w, w.workers); k.isAlive && !k.isFrozen && k.sessionMachine.RunningLeaseCount() > 0 {
		k.freeze()
	}
}
