package consensus

import (
	"testing"
	"time"
)

// Coordinators b and c are both paused while entries are deleted. Coordinator c then writes the first entry of a
// new term under the number of a deleted entry, notices its mistake, and becomes a follower. Coordinator b reads
// this stale entry, so its replica lacks a fact. It must restore the snapshot before it leads.
func TestStaleTermEntry(t *testing.T) {
	w := emptyWorld(1, func(line string) { t.Log(line) })
	a, b, c := w.join(), w.join(), w.join()
	await := func(what string, done func() bool) {
		t.Helper()
		if !w.until(w.now+time.Minute, done) {
			t.Fatalf("never reached %q; fault: %s", what, w.checker.fault)
		}
	}
	lead := func(p *proc) {
		p.m.Lead(0)
		p.step(nil)
	}
	deferOrder := func(p *proc) {
		p.add(1)
		p.deferOrder()
		p.step(nil)
		await("a deferred order", func() bool { return len(p.waiting) == 0 })
	}

	lead(a)
	await("a leads", func() bool { return a.leads })
	deferOrder(a)
	await("all follow", func() bool { return w.agree() && !b.m.asked && !c.m.asked })
	b.paused, c.paused = true, true
	a.add(1)
	a.m.Snapshot(snapshotOf(a.facts))
	a.step(nil)
	await("a snapshot", func() bool { return len(w.names(SnapshotPrefix)) == 1 })
	a.paused = true
	last := Number(len(w.checker.entries))
	delete(w.store, last.Object())

	c.resume()
	lead(c)
	await("c writes a stale entry", func() bool { return w.checker.seen.staleEntries == 1 })
	await("c follows", func() bool { return len(c.facts) == 2 })
	b.resume()
	lead(b)
	await("b leads", func() bool { return b.leads })
	deferOrder(b)
	await("c follows b", func() bool { return len(c.facts) == 3 })
	if w.checker.fault != "" {
		t.Error(w.checker.fault)
	}
}
