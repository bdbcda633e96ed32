package dispatch

import (
	"testing"

	"github.com/millrace/millrace/coordinator/ledger"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

func TestHurry_OnlyIfSomebodyAwaitsTheEntry(t *testing.T) {
	type newKindOfOrder struct{}
	const followedJob, otherJob = 7, 8
	deferOrder := func(o ledger.Order) func(*slowLeader) { return func(s *slowLeader) { s.deferOrder(o, false) } }
	for name, c := range map[string]struct {
		then      func(*slowLeader)
		isAwaited bool
	}{
		"nothing":                   {func(*slowLeader) {}, false},
		"an unhurried callback":     {func(s *slowLeader) { s.WhenFactsDurableUnhurried(func() {}) }, false},
		"a deletion":                {deferOrder(ledger.DropObjects{}), false},
		"an unseen change":          {deferOrder(ledger.NotifyJobChanged{Job: otherJob}), false},
		"an unseen expiry":          {deferOrder(ledger.AnnounceJobForgotten{Job: otherJob}), false},
		"a followed job's change":   {deferOrder(ledger.NotifyJobChanged{Job: followedJob}), true},
		"a followed job's expiry":   {deferOrder(ledger.AnnounceJobForgotten{Job: followedJob}), true},
		"a job's end":               {deferOrder(ledger.AnnounceJobEnded{Job: otherJob}), true},
		"an acknowledgement":        {deferOrder(ledger.AcknowledgeOutcome{}), true},
		"a new kind of order":       {deferOrder(newKindOfOrder{}), true},
		"a reply":                   {func(s *slowLeader) { s.WhenDurable(func() {}) }, true},
		"a reply that has no proof": {func(s *slowLeader) { s.WhenFactsDurable(func() {}) }, true},
	} {
		s := newSlowLeader()
		s.fakeLog.followedJob = followedJob
		s.writeLog()
		s.HandleEvent(ledger.JobSubmitted{Settings: &facts.JobSettings{}})
		s.FlushDeferredOrders() // the entry is now pending, and lingers

		c.then(s)
		s.FlushDeferredOrders()
		if got := s.fakeLog.hurriedEntry == s.fakeLog.lastEntry; got != c.isAwaited {
			t.Errorf("%s: the entry is hurried: %v, want %v", name, got, c.isAwaited)
		}
	}
}

func TestHurry_HeldGrantDoesNotLinger(t *testing.T) {
	s := newSlowLeader()
	s.writeLog()
	s.HandleEvent(ledger.JobSubmitted{Settings: &facts.JobSettings{}})
	s.FlushDeferredOrders()

	s.holdGrantUntilDurable(s.sentGrants[0])
	s.FlushDeferredOrders()
	if s.fakeLog.hurriedEntry != s.fakeLog.lastEntry {
		t.Error("the entry that a grant waits for is not hurried")
	}
}
