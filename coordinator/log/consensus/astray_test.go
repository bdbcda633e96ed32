package consensus

import (
	"testing"
	"time"
)

// TestStrayed: one that had slept begins a term where entries were deleted, and
// follows when it finds out. Another one that had slept reads that entry, and
// leads from the snapshot, since what it held lacks a fact.
func TestStrayed(t *testing.T) {
	w := emptyWorld(1, func(line string) { t.Log(line) })
	a, b, c := w.join(), w.join(), w.join()
	await := func(what string, so func() bool) {
		t.Helper()
		if !w.until(w.now+time.Minute, so) {
			t.Fatalf("%s: it didn't come to that; %s", what, w.book.fault)
		}
	}
	lead := func(p *proc) {
		p.m.Lead(0)
		p.step(nil)
	}
	promise := func(p *proc) {
		p.add(1)
		p.promise()
		p.step(nil)
		await("a promise", func() bool { return len(p.waiting) == 0 })
	}

	lead(a)
	await("a leads", func() bool { return a.leads })
	promise(a)
	await("all follow", func() bool { return w.agree() && !b.m.asked && !c.m.asked })
	b.asleep, c.asleep = true, true
	a.add(1)
	a.m.Snapshot(frozen(a.facts))
	a.step(nil)
	await("a snapshot", func() bool { return len(w.names(SnapshotPrefix)) == 1 })
	a.asleep = true
	last := Number(len(w.book.entries))
	delete(w.store, last.Object())

	c.wake()
	lead(c)
	await("c begins a term in the past", func() bool { return w.book.seen.strayed == 1 })
	await("c follows", func() bool { return len(c.facts) == 2 })
	b.wake()
	lead(b)
	await("b leads", func() bool { return b.leads })
	promise(b)
	await("c follows b", func() bool { return len(c.facts) == 3 })
	if w.book.fault != "" {
		t.Error(w.book.fault)
	}
}
