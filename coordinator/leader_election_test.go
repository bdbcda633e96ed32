package coordinator

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// inPartition runs a leader and a standby that share a store, but cannot reach each other. The leader has noticed
// the standby.
func inPartition(t *testing.T, s store.Store, test func(leader, standby *world)) {
	inWorld(t, lasting(s, one), func(leader *world) {
		leader.c.Observe(peerAt(two, 0, gossip.Alive))
		advance(time.Second)
		standby := newWorld(leader.TB, &network{}, lasting(s, two))
		defer standby.close()
		advance(time.Second)
		test(leader, standby)
	})
}

func (w *world) wantLeaderOfTerm(term uint64) {
	w.Helper()
	if got := must.Get(w.client.DescribeCoordinator(w.ctx)); !got.GetIsLeader() || got.GetTerm() != term {
		w.Errorf("got %v, want the leader of term %d", got, term)
	}
}

func (w *world) wantEntriesPerSecond(want uint64) {
	w.Helper()
	advance(5*time.Second + time.Millisecond)
	before := must.Get(w.client.DescribeCoordinator(w.ctx)).GetEntry()
	advance(10 * time.Second)
	if got := must.Get(w.client.DescribeCoordinator(w.ctx)).GetEntry() - before; got != 10*want {
		w.Errorf("got %d entries in 10s, want %d", got, 10*want)
	}
}

func TestElection_IsolatedStandbyWaitsUntilLeaderDies(t *testing.T) {
	inPartition(t, store.NewMemory(), func(leader, standby *world) {
		leader.c.Observe(peerAt(two, 0, gossip.Dead))
		leader.c.Observe(peerAt(two, 0, gossip.Unknown))
		standby.c.Observe(peerAt(one, 1, gossip.Dead))
		advance(time.Minute)
		leader.wantLeaderOfTerm(1)

		leader.kill()
		advance(2 * time.Second)
		standby.wantLeaderOfTerm(2)
	})
}

func TestElection_StoreOutageIsNoSilence(t *testing.T) {
	s := &unreachable{gated{Store: store.NewMemory()}}
	inPartition(t, s, func(leader, _ *world) {
		s.closed.Store(true)
		advance(30 * time.Second) // the outage ends just as the leader's blocked write times out
		s.closed.Store(false)
		advance(time.Minute)
		leader.wantLeaderOfTerm(1)
	})
}

func TestElection_IsolatedLeaderIsReplacedOnce(t *testing.T) {
	for _, isStoreSlow := range []bool{false, true} {
		s := &gated{Store: store.NewMemory()}
		inPartition(t, s, func(leader, standby *world) {
			leader.attach("w1", 1) // the session stays open, but falls silent
			s.slow.Store(isStoreSlow)
			for range 15 {
				if standby.c.routing.Load().reject != nil {
					standby.dial()
				}
				advance(time.Second)
			}
			s.slow.Store(false)
			standby.wantLeaderOfTerm(2)
			advance(time.Minute)
			standby.wantLeaderOfTerm(2)
		})
	}
}

func TestElection_UnknownStandbyCausesOneChangeAndOneBack(t *testing.T) {
	s := store.NewMemory()
	inWorld(t, lasting(s, one), func(leader *world) {
		leader.submit("")
		standby := newWorld(leader.TB, &network{}, lasting(s, two))
		defer standby.close()
		for range 10 {
			advance(5 * time.Second)
			for _, w := range []*world{leader, standby} {
				_, _ = w.client.List(w.ctx, 0) // a deposed leader finds out when it writes
			}
		}
		leader.wantLeaderOfTerm(3)
	})
}

func TestHeartbeats_LastUntilStandbyLeaves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		w := newWorld(t, &network{}, lasting(s, two))
		w.wantEntriesPerSecond(0)
		w.close()

		// The coordinator moves, and gossip still remembers its old process.
		w = newWorld(t, &network{}, lasting(s, one))
		w.c.Observe(peerAt(two, 1, gossip.Alive))
		w.wantEntriesPerSecond(0)
		w.c.Observe(peerAt(two, 0, gossip.Alive))
		w.wantEntriesPerSecond(2)
		w.close()

		w = newWorld(t, &network{}, lasting(s, one))
		defer w.close()
		w.wantEntriesPerSecond(2)
		const three = "10.0.0.3:7400"
		w.c.Observe(peerAt(three, 0, gossip.Alive))
		w.c.Observe(peerAt(two, 0, gossip.Left))
		w.wantEntriesPerSecond(2)
		w.c.Observe(peerAt(three, 0, gossip.Left))
		w.wantEntriesPerSecond(0)
	})
}

func TestHeartbeats_EndAfterHandover(t *testing.T) {
	inPartition(t, store.NewMemory(), func(leader, standby *world) {
		leader.stop()
		standby.c.Observe(peerAt(one, 1, gossip.Left))
		synctest.Wait()
		standby.wantLeaderOfTerm(2)
		standby.wantEntriesPerSecond(0)
	})
}
