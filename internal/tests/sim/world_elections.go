package sim

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/election"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/log/consensus"
)

// In SetupElections, standbys follow the real election rule, and one coordinator at a time has a fault. The check
// is a count of the failovers that each fault causes. The other setups elect leaders at random instead, because
// their guarantees must hold whatever the rule decides.

const (
	electionFaultCount = 3
	// faultDuration is how long a fault lasts, and how long the cluster recovers before the next one.
	faultDuration = 20 * time.Second
)

// setUpElectionFaults replaces a world's faults with those of coordinators. Some of these worlds have no jobs.
func (w *world) setUpElectionFaults() {
	p := w.params
	w.params = worldParams{
		ledger: p.ledger, positionsPerRecord: p.positionsPerRecord, maxRecordsPerJob: p.maxRecordsPerJob,
		maxNetworkLatency: p.maxNetworkLatency, maxStoreLatency: p.maxStoreLatency,
		bytesBetweenSnapshots: p.bytesBetweenSnapshots, faultsEndAt: (2*electionFaultCount + 1) * faultDuration, usesRealElection: true,
	}
	w.coordinators = nil
	w.workers = nil
	w.clients = nil
	w.populate(w.randInt(1, 3), w.randInt(1, 6), w.randInt(0, 2))
	for _, c := range w.clients {
		c.def.submitAt += faultDuration / 2
	}

	if len(w.coordinators) == 1 {
		w.scheduleAfter(faultDuration, w.checkIdleLogStaysEmpty)
		return
	}
	w.scheduleAfter(faultDuration/4, w.checkIdleLogHardlyGrows)
	for i := range time.Duration(electionFaultCount) {
		w.scheduleAfter((2*i+1)*faultDuration, w.injectCoordinatorFault)
	}
}

// checkIdleLogStaysEmpty checks that a coordinator without a standby or jobs writes nothing to the log.
func (w *world) checkIdleLogStaysEmpty() {
	before := w.checker.lastEntryNumber
	w.scheduleAfter(faultDuration, func() {
		if len(w.clients) == 0 && w.checker.lastEntryNumber != before {
			w.checker.reportViolation("a lone idle coordinator wrote %d entries", w.checker.lastEntryNumber-before)
		}
	})
}

// checkIdleLogHardlyGrows checks that a leader without jobs writes only rare heartbeats while its standbys hear it.
func (w *world) checkIdleLogHardlyGrows() {
	before := w.checker.lastEntryNumber
	w.scheduleAfter(2*consensus.MaxHeartbeatInterval, func() {
		// Apart from two heartbeats, the log may still record the number of workers.
		if written := w.checker.lastEntryNumber - before; len(w.clients) == 0 && written > 4 {
			w.checker.reportViolation("an idle leader wrote %d entries although its standbys heard it", written)
		}
	})
}

// injectCoordinatorFault kills, freezes or isolates a coordinator, and checks how often the leader changes.
func (w *world) injectCoordinatorFault() {
	c := randElement(w, w.coordinators)
	isLeader := c == w.lastElectedLeader()
	mustFailOver, mayFailOver := isLeader, isLeader

	// A dead or frozen leader must be replaced quickly, whereas an isolated one may take the fault's whole duration.
	replacedWithin := 3500 * time.Millisecond
	switch w.randInt(0, 2) {
	case 0:
		c.kill()
		w.scheduleAfter(faultDuration, c.start)
	case 1:
		c.freeze()
		w.scheduleAfter(faultDuration, c.thaw)
	case 2:
		replacedWithin = faultDuration
		isolatedWorkers := w.randInt(0, len(w.workers)) * w.randInt(0, 1)
		c.isolate(w.workers[:isolatedWorkers])

		leadersWorkers := isolatedWorkers
		if !isLeader {
			leadersWorkers = len(w.workers) - isolatedWorkers
		}
		mustFailOver = 4*leadersWorkers <= len(w.workers)
		mayFailOver = 2*leadersWorkers < len(w.workers)
	}

	// Count the terms twice: by the deadline for a failover, and again just before the next fault.
	termsBefore := len(w.checker.termStarts)
	for _, elapsed := range []time.Duration{replacedWithin, 2*faultDuration - 1} {
		w.scheduleAfter(elapsed, func() {
			failovers := len(w.checker.termStarts) - termsBefore
			if isAllowed := failovers == 0 && !mustFailOver || failovers == 1 && mayFailOver; !isAllowed {
				w.checker.reportViolation("%v after a fault of %s, the leader has changed %d times", elapsed, c.name, failovers)
			}
		})
	}
}

// isolate cuts a coordinator and some workers off from all other processes for faultDuration, but not from the store.
func (c *coordinator) isolate(workers []*worker) {
	w := c.w
	w.trace("%s is isolated with %d workers", c.name, len(workers))
	c.isIsolated = true
	for _, k := range workers {
		k.isIsolated = true
	}
	for _, k := range w.workers {
		if k.conn != nil && k.conn.leader != nil && k.conn.leader.isIsolated != k.isIsolated {
			k.conn.isBroken = true
		}
	}

	w.scheduleAfter(faultDuration, func() {
		c.isIsolated = false
		for _, k := range workers {
			k.isIsolated = false
		}
	})
}

// canReachPeer reports whether another coordinator responds to this one.
func (c *coordinator) canReachPeer(peer *coordinator) bool {
	isRunning := peer.isAlive && !peer.isFrozen
	return peer != c && isRunning && !c.isIsolated && !peer.isIsolated
}

// runElection runs one round of package election, and schedules the next. A leader records its liveness in the log, and
// a standby judges the leader and takes over if it seems to have failed.
func (c *coordinator) runElection() {
	c.scheduleInProcess(c.w.randDuration(50*time.Millisecond, 150*time.Millisecond), c.runElection)
	switch {
	case c.leader != nil:
		c.recordLiveness()
	case c.latestKnownTerm == 0:
		c.log.RequestLeadership(1)
	default:
		now := c.w.now - c.termLearnedAt
		leader := c.w.lastElectedLeader()
		passed := c.canReachPeer(leader) && leader.leader != nil
		c.leaderFailureDetector.RecordHealthCheck(now, passed, c.replica.State.LeaderLiveness)
		if passed {
			c.checkedInAt = c.w.now
			_, lastEntry := leader.log.Position()
			c.log.HearLeader(c.w.now-c.startedAt, lastEntry)
		}
		if c.leaderFailureDetector.JudgeLeader(now, c.log.LeaderSilence()) != election.LeaderHealthy {
			c.log.TakeOverIfLogUnchanged()
		}
	}
	c.stepLog(nil)
}

// recordLiveness logs whether the leader has a standby, and how many workers it hears, if that has changed.
func (c *coordinator) recordLiveness() {
	peerChange := election.NoPeerChange
	if slices.ContainsFunc(c.w.coordinators, c.canReachPeer) {
		peerChange = election.PeerDiscovered
	}
	logged := c.leader.ledger.State().LeaderLiveness
	next := election.ComputeLeaderLiveness(logged, peerChange, c.leader.ledger.CountHeartbeatingWorkers(c.clock()))
	c.log.SetHeartbeats(next.HasStandby)
	allCheckedInAt := c.w.now
	for _, peer := range c.w.coordinators {
		if peer != c {
			allCheckedInAt = min(allCheckedInAt, peer.checkedInAt)
		}
	}
	c.log.PostponeHeartbeat(allCheckedInAt - c.startedAt)
	if next != logged {
		c.stepIfLeader(ledger.LivenessChanged{LeaderLiveness: next})
	}
}
