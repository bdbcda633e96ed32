package sim

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/election"
	"github.com/millrace/millrace/coordinator/ledger"
)

// In the setup Elections, standbys follow the real election rule, and one coordinator at a time has a fault. The check
// is a count of the failovers that each fault causes. The other setups elect leaders at random instead, because
// their guarantees must hold whatever the rule decides.

const (
	electionFaults = 3
	// faultDuration is how long a fault lasts, and how long the cluster recovers before the next one.
	faultDuration = 20 * time.Second
)

// makeElections replaces a world's faults with those of coordinators. Some of these worlds have no jobs.
func (w *world) makeElections() {
	p := w.params
	w.params = params{
		ledger: p.ledger, recordWidth: p.recordWidth, records: p.records, latency: p.latency, storeLatency: p.storeLatency,
		snapshotBytes: p.snapshotBytes, faultsEnd: (2*electionFaults + 1) * faultDuration, electsLeaders: true,
	}
	w.coordinators = nil
	w.workers = nil
	w.clients = nil
	w.populate(w.pick(1, 3), w.pick(1, 3), w.pick(0, 2))
	for _, c := range w.clients {
		c.def.submitAt += faultDuration / 2
	}

	if len(w.coordinators) == 1 {
		w.after(faultDuration, w.checkIdleLogStaysEmpty)
		return
	}
	for i := range time.Duration(electionFaults) {
		w.after((2*i+1)*faultDuration, w.injectCoordinatorFault)
	}
}

func (w *world) checkIdleLogStaysEmpty() {
	before := w.checker.last
	w.after(faultDuration, func() {
		if len(w.clients) == 0 && w.checker.last != before {
			w.checker.fail("a lone idle coordinator wrote %d entries", w.checker.last-before)
		}
	})
}

// injectCoordinatorFault kills, freezes or isolates a coordinator, and checks how often the leader changes.
func (w *world) injectCoordinatorFault() {
	c := one(w, w.coordinators)
	wantTerms := len(w.checker.terms)
	if c == w.writer() {
		wantTerms++
	}

	replacedWithin := 2500 * time.Millisecond
	switch w.pick(0, 2) {
	case 0:
		c.kill()
		w.after(faultDuration, c.start)
	case 1:
		c.freeze()
		w.after(faultDuration, c.thaw)
	case 2:
		replacedWithin = faultDuration
		c.isolate()
		w.after(faultDuration, func() { c.isIsolated = false })
	}

	for _, elapsed := range []time.Duration{replacedWithin, 2*faultDuration - 1} {
		w.after(elapsed, func() {
			if got := len(w.checker.terms); got != wantTerms {
				w.checker.fail("%v after a fault of %s, the log has %d terms, want %d", elapsed, c.name, got, wantTerms)
			}
		})
	}
}

// isolate cuts a coordinator off from the workers and the other coordinators, but not from the store.
func (c *coordinator) isolate() {
	c.w.trace("%s is isolated", c.name)
	c.isIsolated = true
	for _, k := range c.w.workers {
		if c.leader != nil && k.link != nil {
			k.link.broken = true
		}
	}
}

// reaches reports whether another coordinator answers this one.
func (c *coordinator) reaches(peer *coordinator) bool {
	isRunning := peer.alive && !peer.frozen
	return peer != c && isRunning && !c.isIsolated && !peer.isIsolated
}

// runElection is the shell around package election.
func (c *coordinator) runElection() {
	c.later(c.w.between(50*time.Millisecond, 150*time.Millisecond), c.runElection)
	switch {
	case c.leader != nil:
		c.recordLiveness()
	case c.led == 0:
		c.log.RequestLeadership(1)
	default:
		now := c.w.now - c.ledSince
		leader := c.w.writer()
		c.detector.RecordHealthCheck(now, c.reaches(leader) && leader.leader != nil)
		if c.detector.JudgeLeader(now, c.log.LeaderSilence(), c.replica.State.LeaderLiveness) == election.LeaderHealthy {
			return
		}
		c.log.TakeOverIfLogUnchanged()
	}
	c.stepLog(nil)
}

func (c *coordinator) recordLiveness() {
	news := election.NoPeerChange
	if slices.ContainsFunc(c.w.coordinators, c.reaches) {
		news = election.PeerDiscovered
	}
	logged := c.leader.ledger.State().LeaderLiveness
	next := election.ComputeLeaderLiveness(logged, news, c.leader.ledger.HasHeartbeatingWorker(c.clock()))
	c.log.SetHeartbeats(next.HasStandby)
	if next != logged {
		c.step(ledger.LivenessChanged{LeaderLiveness: next})
	}
}
