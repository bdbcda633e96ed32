package consensus

import (
	"cmp"
	"slices"
	"time"
)

// paceModel is what the checker has observed of a leader's writes, from which it predicts when the next one starts.
type paceModel struct {
	drafts           []draftModel // oldest first
	isWriting        bool
	lastWrittenEntry EntryNumber
	lastWriteAt      Time
	factsInLastWrite int
}

// draftModel is an entry whose write has yet to start.
type draftModel struct {
	seenAt          Time // the time of the first step after the draft was begun, or 0
	isAwaited       bool
	isSnapshotPoint bool
}

// openDraft returns the draft that receives new facts and deferred orders.
func (m *paceModel) openDraft() *draftModel {
	if n := len(m.drafts); n == 0 || m.drafts[n-1].isSnapshotPoint {
		m.drafts = append(m.drafts, draftModel{})
	}
	return &m.drafts[len(m.drafts)-1]
}

// checkPace is called after each step. It checks that a leader starts each write neither earlier nor later than its
// timers allow.
func (c *checker) checkPace(p *simProcess, orders []Order) {
	m, now := &p.pace, c.w.now
	for i := range m.drafts {
		m.drafts[i].seenAt = cmp.Or(m.drafts[i].seenAt, now)
	}
	if !p.isLeader || m.isWriting || len(m.drafts) == 0 {
		return
	}

	pauseEndsAt := m.lastWriteAt + min(time.Duration(m.factsInLastWrite)*PausePerFact, MaxPause)
	if pauseEndsAt < m.lastWriteAt+MinPause {
		pauseEndsAt = 0
	}
	dueAt := pauseEndsAt
	if d := m.drafts[0]; d.isSnapshotPoint {
		dueAt = 0
	} else if !d.isAwaited {
		dueAt = max(dueAt, d.seenAt+MaxLinger)
	}

	i := slices.IndexFunc(orders, func(o Order) bool { _, ok := o.(CreateEntry); return ok })
	if i < 0 {
		if timerAt, ok := p.machine.NextStepAt(); !ok || p.startedAt+timerAt > dueAt {
			c.fail("p%d neither writes nor sets a timer for an entry that is due in %v", p.id, dueAt-now)
		}
		return
	}

	e, _ := DecodeEntry(orders[i].(CreateEntry).Data)
	switch {
	case now < dueAt:
		c.fail("p%d starts entry %d %v too early", p.id, e.Number, dueAt-now)
	case now == pauseEndsAt:
		c.coverage.paced++
	case now == dueAt:
		c.coverage.lingered++
	}
	*m = paceModel{drafts: m.drafts[1:], isWriting: true, lastWrittenEntry: e.Number, lastWriteAt: now, factsInLastWrite: len(e.Facts)}
}
