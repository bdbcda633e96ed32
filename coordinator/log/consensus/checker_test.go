package consensus

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"
)

// checker is an independent model of the log. It sees every created object, and knows nothing of
// how machines decide.
type checker struct {
	w                     *world
	entries               [][]byte     // the true history: for each number, the first entry that was created
	facts                 []uint64     // the facts of all entries
	factCountByEntry      []int        // how many facts there are up to each entry
	lastFact              uint64       // the last fact that was generated
	highestConfirmedEntry EntryNumber  // the highest mark of any delivered order
	highestTerm           Term         // the highest term that had a leader
	leaderByTerm          map[Term]int // the ID of each term's leader
	coverage              coverageCounts
	violation             string
}

// coverageCounts tallies interesting events. Each kind of event must occur with at least one seed, or else the
// simulation proves little.
type coverageCounts struct{ leaders, deposed, staleEntries, deleted, restored, damaged, lingered, paced int }

func (c *checker) fail(format string, args ...any) {
	if c.violation == "" {
		c.violation = fmt.Sprintf(format, args...)
		c.w.logf("FAULT: %s", c.violation)
	}
}

// checkCreatedEntry checks an entry that the store has created.
func (c *checker) checkCreatedEntry(n EntryNumber, data []byte) {
	e, err := DecodeEntry(data)
	switch last := EntryNumber(len(c.entries)); {
	case err != nil:
		c.fail("entry %d was written and can't be read: %v", n, err)
	case n == last+1:
		c.entries = append(c.entries, data)
		for _, f := range e.Facts {
			if e.Kind != KindTermStart {
				c.facts = append(c.facts, binary.BigEndian.Uint64(f))
			}
		}
		c.factCountByEntry = append(c.factCountByEntry, len(c.facts))
	case n > last:
		c.fail("entry %d was written, but the last one is %d", n, last)
	case bytes.Equal(data, c.entries[n-1]): // a delayed duplicate
	case e.Kind != KindTermStart:
		c.fail("facts were written in the place of deleted entry %d of %d", n, last)
	default:
		c.coverage.staleEntries++
	}
}

// checkNewLeader is called when a process becomes the leader. It checks that no other process has led the same term,
// because fences rely on that.
func (c *checker) checkNewLeader(p *simProcess, t Term) {
	if other, ok := c.leaderByTerm[t]; ok {
		c.fail("p%d leads in term %d, which p%d already led", p.id, t, other)
	}
	c.leaderByTerm[t] = p.id
	c.highestTerm = max(c.highestTerm, t)
	c.coverage.leaders++
}

// checkReplica checks that a replica's facts are a prefix of the history.
func (c *checker) checkReplica(p *simProcess) {
	if len(p.facts) > len(c.facts) || !slices.Equal(p.facts, c.facts[:len(p.facts)]) {
		c.fail("p%d holds facts that differ from the history", p.id)
	}
}

// checkDurable checks that only a leader delivers deferred orders, and that their facts are in the log's history.
func (c *checker) checkDurable(p *simProcess, mark EntryNumber) {
	if !p.isLeader {
		c.fail("p%d confirms up to entry %d, but doesn't lead", p.id, mark)
	}
	for len(p.deferredOrders) > 0 && p.deferredOrders[0].mark <= mark {
		c.checkDeferredOrder(p, p.deferredOrders[0])
		p.deferredOrders = p.deferredOrders[1:]
		c.highestConfirmedEntry = max(c.highestConfirmedEntry, mark)
	}
}

func (c *checker) checkDeferredOrder(p *simProcess, w deferredOrder) {
	switch {
	case w.mark >= EntryNumber(len(c.factCountByEntry)) || c.factCountByEntry[w.mark] < w.facts:
		c.fail("p%d confirms %d facts up to entry %d, but the log lacks them", p.id, w.facts, w.mark)
	case !slices.Equal(p.facts[:w.facts], c.facts[:w.facts]):
		c.fail("p%d confirms facts up to entry %d that differ from the history", p.id, w.mark)
	case w.mark < w.confirmed:
		c.fail("p%d confirms a stale state: entry %d was already confirmed", p.id, w.confirmed)
	}
}

// checkSnapshot checks that a snapshot matches the history.
func (c *checker) checkSnapshot(s *Snapshot) {
	facts := decodeFacts(s.State)
	if s.Number >= EntryNumber(len(c.factCountByEntry)) || !slices.Equal(facts, c.facts[:c.factCountByEntry[s.Number]]) {
		c.fail("the snapshot of entry %d differs from the history", s.Number)
	}
}
