package sim

import (
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/log/consensus"
)

// This file checks how long the log's timers delay a write. A leader may pause after an entry, and may let an entry
// linger, but only the pause may delay a client or a worker.

// paceModel is what the checker has observed of a leader's writes, and of those who wait for them.
type paceModel struct {
	awaitedCount       int // the replies, acknowledgements and ends of jobs that wait for the log
	hasUnwrittenFacts  bool
	firstUnwrittenAt   simTime // when the oldest of these facts was logged
	isWriting          bool
	lastWriteStartedAt simTime
}

func isAwaitedOrder(o ledger.Order) bool {
	switch o.(type) {
	case ledger.AcknowledgeOutcome, ledger.AnnounceJobEnded:
		return true
	}
	return false
}

func (m *paceModel) recordDecision(d *ledger.Decision, now simTime) {
	if len(d.Facts) > 0 && !m.hasUnwrittenFacts {
		m.hasUnwrittenFacts = true
		m.firstUnwrittenAt = now
	}
	for _, o := range d.DeferredOrders {
		if isAwaitedOrder(o) {
			m.awaitedCount++
		}
	}
}

func (m *paceModel) recordExecutedOrder(o ledger.Order) {
	if isAwaitedOrder(o) {
		m.awaitedCount--
	}
}

// trackReply counts a reply as awaited until the returned function, which sends it, is called.
func (m *paceModel) trackReply(reply func()) func() {
	m.awaitedCount++
	return func() {
		m.awaitedCount--
		reply()
	}
}

func (m *paceModel) recordWriteStart(now simTime) {
	if m.isWriting { // the leader repeats a failed write
		return
	}
	m.isWriting = true
	m.hasUnwrittenFacts = false
	m.lastWriteStartedAt = now
}

// checkLogPace checks that a leader that is not writing has set a timer for the entry that it owes.
func (ck *checker) checkLogPace(l *leader) {
	m := &l.pace
	if m.isWriting || m.awaitedCount == 0 && !m.hasUnwrittenFacts {
		return
	}

	deadline := m.lastWriteStartedAt + consensus.MaxPause
	if m.awaitedCount > 0 {
		l.w.eventCounts["log pauses"]++
	} else {
		l.w.eventCounts["entry lingers"]++
		deadline = max(deadline, m.firstUnwrittenAt+consensus.MaxLinger)
	}
	if due, ok := l.log.NextStepAt(); !ok || l.startedAt+due > deadline {
		ck.reportViolation("%s delays a log entry for too long, while %d orders and replies await it", l.name, m.awaitedCount)
	}
}
