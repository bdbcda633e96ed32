package consensus

import (
	"testing"
	"time"
)

// Coordinators b and c are both paused while entries are deleted. Coordinator c then writes the first entry of a
// new term under the number of a deleted entry, notices its mistake, and becomes a follower. Coordinator b reads
// this stale entry, so its replica lacks a fact. It must restore the snapshot before it leads.
func TestStaleTermEntry_DivergedReplicaRestoresBeforeLeading(t *testing.T) {
	w := emptyWorld(1, func(line string) { t.Log(line) })
	a, b, c := w.addProcess(), w.addProcess(), w.addProcess()
	await := func(what string, done func() bool) {
		t.Helper()
		if !w.runUntil(w.now+time.Minute, done) {
			t.Fatalf("never reached %q; fault: %s", what, w.checker.violation)
		}
	}
	lead := func(p *simProcess) {
		p.machine.RequestLeadership(0)
		p.step(nil)
	}
	deferOrder := func(p *simProcess) {
		p.appendFacts(1)
		p.deferOrder()
		p.step(nil)
		await("a deferred order", func() bool { return len(p.deferredOrders) == 0 })
	}

	lead(a)
	await("a leads", func() bool { return a.isLeader })
	deferOrder(a)
	await("all follow", func() bool {
		return w.replicasAgree() && !b.machine.hasStoreOperationInFlight && !c.machine.hasStoreOperationInFlight
	})
	b.paused, c.paused = true, true
	a.appendFacts(1)
	a.requestSnapshot()
	a.step(nil)
	await("a snapshot", func() bool { return len(w.listObjects(SnapshotPrefix)) == 1 })
	a.paused = true
	last := EntryNumber(len(w.checker.entries))
	delete(w.store, last.ObjectName())

	c.resume()
	lead(c)
	await("c writes a stale entry", func() bool { return w.checker.coverage.staleEntries == 1 })
	await("c follows", func() bool { return len(c.facts) == 2 })
	b.resume()
	lead(b)
	await("b leads", func() bool { return b.isLeader })
	deferOrder(b)
	await("c follows b", func() bool { return len(c.facts) == 3 })
	if w.checker.violation != "" {
		t.Error(w.checker.violation)
	}
}
