package consensus

import "testing"

func TestHeartbeats_PauseIfStoreIsNearlyFullAndNotCompacted(t *testing.T) {
	for lowSpace, want := range map[bool]EntryNumber{false: 100, true: 2 * minEntriesToReclaim} {
		m := New(Config{WriterAddress: "c1"})
		m.becomeLeader()
		m.SetHeartbeats(true)
		for now := HeartbeatInterval; now <= 100*HeartbeatInterval; now += HeartbeatInterval {
			if orders, _ := m.Step(now, nil); len(orders) > 0 {
				m.Step(now, EntryCreated{IsStoreNearlyFull: lowSpace})
			}
		}
		if _, got := m.Position(); got != want {
			t.Errorf("low space %v: got %d entries, want %d", lowSpace, got, want)
		}
	}
}

func TestTakeover_IsAbandonedIfLeaderHasWritten(t *testing.T) {
	for hasWritten, want := range map[bool]phase{false: phaseCampaigning, true: phaseFollowing} {
		m := New(Config{WriterAddress: "c2"})
		m.restoreSnapshot(&Snapshot{Cursor: Cursor{Number: 1, Term: 1, Leader: "c1"}})
		m.TakeOverIfLogUnchanged()
		if hasWritten {
			m.Step(0, EntriesFetched{Entries: [][]byte{encodeEntry(&Entry{Number: 2, Term: 1, WriterAddress: "c1"})}})
		}
		m.Step(0, EntriesFetched{})
		m.Step(0, LogListed{})
		if m.phase != want {
			t.Errorf("the leader has written: %v; got phase %d, want %d", hasWritten, m.phase, want)
		}
	}
}
