package consensus

import (
	"testing"
	"time"
)

// nextWriteStart steps a machine from the given time, at the times that it asks for, until it starts a write.
func nextWriteStart(t *testing.T, m *Machine, now Time, result StoreResult) Time {
	t.Helper()
	for orders, _ := m.Step(now, result); len(orders) == 0; orders, _ = m.Step(now, nil) {
		due, ok := m.NextStepAt()
		if !ok || due <= now {
			t.Fatalf("at %v, the machine neither writes nor sets a timer for later", now)
		}
		now = due
	}
	return now
}

func appendEmptyFacts(m *Machine, n int) { m.Append(make([][]byte, n)...) }

func TestLinger_DelaysOnlyEntriesThatNobodyAwaits(t *testing.T) {
	const appendedAt, later = HeartbeatInterval - 2*time.Millisecond, time.Millisecond
	for _, c := range []struct {
		name      string
		then      func(*Machine)
		wantDelay time.Duration
	}{
		{"nothing", func(*Machine) {}, MaxLinger},
		{"another fact", func(m *Machine) { appendEmptyFacts(m, 1) }, MaxLinger},
		{"a barrier", func(m *Machine) { m.Barrier() }, MaxLinger},
		{"Hurry", (*Machine).Hurry, later},
		{"a check for another leader", (*Machine).CheckForNewEntries, later},
		{"a snapshot", func(m *Machine) { m.RequestSnapshot(stateEncoder(nil)) }, later},
		{"a fact that doesn't fit", func(m *Machine) { m.Append(make([]byte, MaxFactBytes), make([]byte, 2<<10)) }, later},
		{"a heartbeat", func(m *Machine) { m.SetHeartbeats(true) }, HeartbeatInterval - appendedAt},
	} {
		m := New(Config{WriterAddress: "c1"})
		m.becomeLeader()
		m.Hurry() // doesn't apply to later entries
		appendEmptyFacts(m, 1)
		if orders, _ := m.Step(appendedAt, nil); len(orders) > 0 {
			t.Fatal("an entry that nobody awaits is written at once")
		}
		c.then(m)
		if got := nextWriteStart(t, m, appendedAt+later, nil) - appendedAt; got != c.wantDelay {
			t.Errorf("after %s, the write starts after %v, want %v", c.name, got, c.wantDelay)
		}
	}
}

func TestPacing_PauseGrowsWithPreviousEntry(t *testing.T) {
	const fast, slow = 50 * time.Microsecond, 20 * time.Millisecond
	for _, c := range []struct {
		facts               int
		storeLatency, start time.Duration
	}{
		{0, fast, fast},
		{9, fast, fast},
		{10, fast, MinPause},
		{20, fast, 20 * PausePerFact},
		{10_000, fast, MaxPause},
		{10_000, slow, slow},
	} {
		m := New(Config{WriterAddress: "c1"})
		m.becomeLeader()
		appendEmptyFacts(m, c.facts)
		m.requestPromptEntry()
		nextWriteStart(t, m, 0, nil)

		m.requestPromptEntry()
		if got := nextWriteStart(t, m, c.storeLatency, EntryCreated{}); got != c.start {
			t.Errorf("after %d facts that took %v to write, the next write starts at %v, want %v", c.facts, c.storeLatency, got, c.start)
		}
	}
}
