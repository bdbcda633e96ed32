package sim

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// Some guarantees are at stake only for a moment, which faults at random times hit in one world of several hundred. In
// SetupAimedFaults, processes die at those moments:
//
//   - The leader and the worker die just after a batch without retries has started.
//   - Both workers that hold an output of a shuffle die, again and again (see maybeKillBothCopies).

// setUpAimedFaults gives a cluster the jobs for one of these situations.
func (w *world) setUpAimedFaults() {
	w.params.hasOnlyDataFaults = false
	w.params.hasSingleFaultKind = false
	if w.chance(0.5) {
		w.setUpShuffleServers()
		return
	}
	for n, c := range w.clients {
		for !c.def.forbidsRetries() {
			c.def = w.drawJob(n)
		}
	}
}

// maybeKillLeaderAtStart is called when an attempt starts on the worker.
func (k *worker) maybeKillLeaderAtStart(a *attempt) {
	w := k.w
	if w.setup != SetupAimedFaults || a.Kind != model.KindProcess || !a.def.forbidsRetries() || !w.faultOccurs(0.2) {
		return
	}
	w.scheduleAfter(0, func() {
		if w.faultsEnabled && k.isAlive {
			w.killRandomCoordinator()
			k.stopWithSupervisor(pb.GossipState_GOSSIP_STATE_DEAD)
		}
	})
}
