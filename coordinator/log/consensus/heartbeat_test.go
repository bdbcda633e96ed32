package consensus

import "testing"

func TestHeartbeats_PauseInFullStoreWithoutSnapshots(t *testing.T) {
	for lowSpace, want := range map[bool]Number{false: 100, true: 2 * reclaimEntries} {
		m := New(Config{Writer: "c1"})
		m.lead()
		m.SetHeartbeats(true)
		for now := HeartbeatInterval; now <= 100*HeartbeatInterval; now += HeartbeatInterval {
			if orders, _ := m.Step(now, nil); len(orders) > 0 {
				m.Step(now, Created{LowSpace: lowSpace})
			}
		}
		if _, got := m.Position(); got != want {
			t.Errorf("low space %v: got %d entries, want %d", lowSpace, got, want)
		}
	}
}

func TestChallenge_EndsIfLeaderHasWritten(t *testing.T) {
	for hasWritten, want := range map[bool]phase{false: campaigning, true: following} {
		m := New(Config{Writer: "c2"})
		m.restore(&Snapshot{Place: Place{Number: 1, Term: 1, Leader: "c1"}})
		m.Challenge()
		if hasWritten {
			m.Step(0, Fetched{Entries: [][]byte{encode(&Entry{Number: 2, Term: 1, Writer: "c1"})}})
		}
		m.Step(0, Fetched{})
		m.Step(0, Looked{})
		if m.phase != want {
			t.Errorf("the leader has written: %v; got phase %d, want %d", hasWritten, m.phase, want)
		}
	}
}
