// Package log keeps the ledger's facts in a store, in one order that all coordinators
// agree on, and reports whether this coordinator leads. Package consensus makes the
// decisions, and this package carries out its orders. It doesn't know what facts mean.
//
// A log belongs to one goroutine, which also owns the ledger:
//
//	l, err := log.Open(s, log.Options{WriterAddress: "c1"})
//	...
//	defer l.Close()
//	l.RequestLeadership(0)
//	for {
//		select {
//		case call := <-inbox:
//			call(ledger) // changes it at once, and appends what changed: l.Append(facts...)
//			waiting.push(l.Barrier(), response)
//			l.Hurry()
//		case <-l.Ready():
//		}
//		for _, n := range l.Advance() {
//			switch n := n.(type) {
//			case consensus.StateRestored:
//				ledger = decode(n.State)
//			case consensus.Facts:
//				ledger.apply(n)
//			case consensus.BecameLeader:
//				ledger.lead(n.LogName, n.Term)
//			case consensus.EntryDurable:
//				waiting.deliverThrough(n.Number)
//			case consensus.Deposed:
//				waiting.fail()
//			}
//		}
//		if l.WantsSnapshot() {
//			l.RequestSnapshot(ledger.freeze())
//		}
//	}
//
// Facts are applied when they are appended, and confirmed when they are durable.
// While one entry is being written, the next one collects facts. It keeps collecting
// for a few milliseconds if nobody awaits it, or if the leader is busy (see pacing.go
// in package consensus).
//
// This package is not part of the public API, and makes no compatibility promise.
//
// # The log and failover
//
// Jobs must outlive their coordinator, so a standby takes over when the leader seems lost. But that leader may only be
// frozen or cut off, and still believe that it leads. The coordinators don't vote. The store decides between them,
// because each numbered entry can be created only once. Package [consensus] explains how that rule deposes a leader,
// even after a lost reply or a long pause.
//
//  1. Every coordinator restores the newest intact snapshot, and applies the later entries to its replica of the state.
//  2. A standby keeps reading. It takes over when package election judges that the leader is lost, or gossip says that
//     the leader has left. A wrong suspicion costs a failover, but breaks no guarantee.
//  3. The candidate reads to the log's end, and creates the entry that begins its term. It leads once it has checked
//     that this entry is not stale. Its replica becomes the state of a new ledger.
//  4. The leader applies each fact at once, and writes the facts in entries, one entry at a time. Ordinary grants are
//     sent without waiting. Each deferred order waits for an entry whose write starts after the order was deferred,
//     even if that entry is empty (package dispatch).
//  5. From time to time, the leader saves a snapshot at a durable entry. It then deletes the older objects that the
//     previous snapshot covers, except for the first entry of each term.
//  6. A leader that finds its next number taken is deposed. It drops its waiting deferred orders and its state, and
//     returns to step 1.
//
// Invariants (TestSeeds is the simulation in package consensus, and a quoted name is a planted bug in that package's
// planted_test.go):
//
//   - A term has at most one leader, so the fences of two leaders differ. TestSeeds,
//     TestFailover_CandidateBecomesFollowerIfTermIsTaken.
//   - All replicas apply the same facts in the same order. A deposed leader forgets the facts that it failed to write.
//     TestSeeds, TestFailover_DeposedLeaderDropsUnwrittenFacts; "a deposed leader keeps the facts that it applied".
//   - A deferred order is delivered only when all earlier facts are durable. TestFailover_ReplacesLeaderWithFailedStore
//     in package coordinator; "a missing entry counts as created".
//   - A deferred order proves that its coordinator still led after deferring it, so a response that waits for the log
//     is never stale. TestSeeds; "a deferred order uses the entry that is already being written".
//   - An entry that somebody awaits never lingers, and no timer delays an entry for more than a few milliseconds.
//     TestSeeds, TestLinger_DelaysOnlyEntriesThatNobodyAwaits; "an awaited entry lingers", "no timer ends a delay".
//   - Deleting entries never lets a paused coordinator lead from an old state.
//     TestStaleTermEntry_DivergedReplicaRestoresBeforeLeading; "the entries that begin terms are deleted, too", "a
//     diverged replica leads".
//   - A snapshot holds exactly the facts up to its entry. TestSeeds; "a snapshot is written before its entry".
//   - A damaged entry is never skipped. A coordinator that needs the entry can't lead until it is repaired, or a
//     snapshot covers it. TestDamage_RepairedEntryResumesLog. But if the store loses the newest entry, a later reader
//     can't detect that.
//
// After a crash:
//
//   - Of a standby: nothing changes, because a standby doesn't write the log.
//   - Of a candidate, after it has created its entry: the log has a term without facts, and a standby takes over as
//     from any leader. A coordinator that restarts at the last leader's address takes over at once.
//   - Of the leader, before an entry is created: the entry's facts are lost, and no deferred order has relied on them.
//     Grants may have; "Leases and fences" in package ledger says what happens to these.
//   - Of the leader, after that but before the deferred orders are delivered: the facts count, though the callers have
//     no response. A worker repeats its outcome, and a submission that is repeated with its key finds the same job.
//   - Of the leader, during step 5: the previous snapshot and all later entries remain. The deletion after a later
//     snapshot removes the leftovers.
package log
