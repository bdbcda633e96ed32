package sim

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/election"
	"github.com/millrace/millrace/coordinator/ledger"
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
	w.populate(w.randInt(1, 3), w.randInt(1, 3), w.randInt(0, 2))
	for _, c := range w.clients {
		c.def.submitAt += faultDuration / 2
	}

	if len(w.coordinators) == 1 {
		w.scheduleAfter(faultDuration, w.checkIdleLogStaysEmpty)
		return
	}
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

// injectCoordinatorFault kills, freezes or isolates a coordinator, and checks how often the leader changes.
func (w *world) injectCoordinatorFault() {
	c := randElement(w, w.coordinators)
	wantTerms := len(w.checker.termStarts)
	if c == w.lastElectedLeader() {
		wantTerms++
	}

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
		c.isolate()
		w.scheduleAfter(faultDuration, func() { c.isIsolated = false })
	}

	// Count the terms twice: by the deadline for a failover, and again just before the next fault.
	for _, elapsed := range []time.Duration{replacedWithin, 2*faultDuration - 1} {
		w.scheduleAfter(elapsed, func() {
			if got := len(w.checker.termStarts); got != wantTerms {
				w.checker.reportViolation("%v after a fault of %s, the log has %d terms, want %d", elapsed, c.name, got, wantTerms)
			}
		})
	}
}

// isolate cuts a coordinator off from the workers and the other coordinators, but not from the store.
func (c *coordinator) isolate() {
	c.w.trace("%s is isolated", c.name)
	c.isIsolated = true
	for _, k := range c.w.workers {
		if c.leader != nil && k.conn != nil {
			k.conn.isBroken = true
		}
	}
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
		c.leaderFailureDetector.RecordHealthCheck(now, c.canReachPeer(leader) && leader.leader != nil)
		if c.leaderFailureDetector.JudgeLeader(now, c.log.LeaderSilence(), c.replica.State.LeaderLiveness) == election.LeaderHealthy {
			return
		}
		c.log.TakeOverIfLogUnchanged()
	}
	c.stepLog(nil)
}

// recordLiveness logs whether the leader has a standby and heartbeating workers, if that has changed.
func (c *coordinator) recordLiveness() {
	peerChange := election.NoPeerChange
	if slices.ContainsFunc(c.w.coordinators, c.canReachPeer) {
		peerChange = election.PeerDiscovered
	}
	logged := c.leader.ledger.State().LeaderLiveness
	next := election.ComputeLeaderLiveness(logged, peerChange, c.leader.ledger.HasHeartbeatingWorker(c.clock()))
	c.log.SetHeartbeats(next.HasStandby)
	if next != logged {
		c.stepIfLeader(ledger.LivenessChanged{LeaderLiveness: next})
	}
}
