package coordinator

import (
	"context"
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// inPartition runs a leader and a standby that share a store, but cannot reach each other. The leader has noticed
// the standby.
func inPartition(t *testing.T, s store.Store, test func(leader, standby *testCoordinator)) {
	withCoordinator(t, durableConfig(s, firstAddress), func(leader *testCoordinator) {
		leader.c.ObserveMember(coordinatorMember(secondAddress, 0, gossip.Alive))
		time.Sleep(time.Second)
		standby := newTestCoordinator(leader.TB, &fakeNetwork{}, durableConfig(s, secondAddress))
		defer standby.close()
		time.Sleep(time.Second)
		test(leader, standby)
	})
}

func (w *testCoordinator) wantLeaderOfTerm(term uint64) {
	w.Helper()
	if got := must.Get(w.client.DescribeCoordinator(w.ctx)); !got.GetIsLeader() || got.GetTerm() != term {
		w.Errorf("got %v, want the leader of term %d", got, term)
	}
}

func (w *testCoordinator) wantEntriesPerSecond(want uint64) {
	w.Helper()
	time.Sleep(5*time.Second + time.Millisecond)
	before := must.Get(w.client.DescribeCoordinator(w.ctx)).GetEntry()
	time.Sleep(10 * time.Second)
	if got := must.Get(w.client.DescribeCoordinator(w.ctx)).GetEntry() - before; got != 10*want {
		w.Errorf("got %d entries in 10s, want %d", got, 10*want)
	}
}

func TestElection_IsolatedStandbyWaitsUntilLeaderDies(t *testing.T) {
	inPartition(t, store.NewMemory(), func(leader, standby *testCoordinator) {
		leader.c.ObserveMember(coordinatorMember(secondAddress, 0, gossip.Dead))
		leader.c.ObserveMember(coordinatorMember(secondAddress, 0, gossip.Unknown))
		standby.c.ObserveMember(coordinatorMember(firstAddress, 1, gossip.Dead))
		time.Sleep(time.Minute)
		leader.wantLeaderOfTerm(1)

		leader.kill()
		time.Sleep(2 * time.Second)
		standby.wantLeaderOfTerm(2)
	})
}

func TestElection_StoreOutageDoesNotDeposeLeader(t *testing.T) {
	s := &unreachableStore{gatedStore{Store: store.NewMemory()}}
	inPartition(t, s, func(leader, _ *testCoordinator) {
		s.isBlocked.Store(true)
		time.Sleep(30 * time.Second) // the outage ends just as the leader's blocked write times out
		s.isBlocked.Store(false)
		time.Sleep(time.Minute)
		leader.wantLeaderOfTerm(1)
	})
}

func TestElection_IsolatedLeaderIsReplacedOnce(t *testing.T) {
	for _, isStoreSlow := range []bool{false, true} {
		s := &gatedStore{Store: store.NewMemory()}
		inPartition(t, s, func(leader, standby *testCoordinator) {
			leader.attach("w1", 1) // the session stays open, but falls silent
			s.isSlow.Store(isStoreSlow)
			for range 15 {
				if standby.c.callRouting.Load().rejectErr != nil {
					standby.openSession()
				}
				time.Sleep(time.Second)
			}
			s.isSlow.Store(false)
			standby.wantLeaderOfTerm(2)
			time.Sleep(time.Minute)
			standby.wantLeaderOfTerm(2)
		})
	}
}

func TestElection_LeaderWithFewWorkersIsReplaced(t *testing.T) {
	for callers, wantsTakeover := range map[int]bool{2: false, 4: false, 5: true, 48: true} {
		inPartition(t, store.NewMemory(), func(leader, standby *testCoordinator) {
			attached := []*fakeWorker{leader.attach("a1", 1), leader.attach("a2", 1)}
			for range 30 {
				isLeading := leader.c.callRouting.Load().rejectErr == nil
				for _, f := range attached {
					if isLeading {
						f.send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{}})
					}
				}
				for i := range callers {
					if standby.c.callRouting.Load().rejectErr != nil {
						standby.openSession(protocol.WorkerNameHeader, fmt.Sprint("w", i))
					}
				}
				time.Sleep(time.Second)
			}

			if wantsTakeover {
				standby.wantLeaderOfTerm(2)
			} else {
				leader.wantLeaderOfTerm(1)
			}
		})
	}
}

// bucketLikeStore takes time for each read and write.
type bucketLikeStore struct{ store.Store }

func (s bucketLikeStore) Create(ctx context.Context, name string, content io.Reader) error {
	time.Sleep(50 * time.Millisecond)
	return s.Store.Create(ctx, name, content)
}

func (s bucketLikeStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	time.Sleep(20 * time.Millisecond)
	return s.Store.Read(ctx, name, offset, length)
}

// The leader's last worker finishes batches so quickly that the leader always has something to write.
func TestElection_BusyLeaderWithFewWorkersIsReplaced(t *testing.T) {
	inPartition(t, bucketLikeStore{store.NewMemory()}, func(leader, standby *testCoordinator) {
		const lostWorkers = 8
		hasTakenOver := func() bool { return standby.c.callRouting.Load().leader != nil }
		f := leader.attach("a1", 1)
		for i := range lostWorkers {
			leader.attach(fmt.Sprint("w", i), 1) // it sends no heartbeats
		}
		must.Get(leader.client.Submit(leader.ctx, newSpec(), ""))
		f.sendCredit(4000)
		f.reportPlan(newPlan(3000))

		for start := time.Now(); time.Since(start) < 30*time.Second && !hasTakenOver(); time.Sleep(15 * time.Millisecond) {
			if len(f.received.Grants) == 0 {
				response, err := f.stream.Recv()
				if err != nil {
					break
				}
				f.record(response)
				continue
			}
			outcomes := []*workpb.Outcome{newOutcome(f.nextGrant(), "a")}
			_ = f.stream.Send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{}, Outcomes: outcomes}) // it fails after the takeover
			for i := range lostWorkers {
				if standby.c.callRouting.Load().rejectErr != nil {
					standby.openSession(protocol.WorkerNameHeader, fmt.Sprint("w", i))
				}
			}
		}
		if !hasTakenOver() && leader.c.callRouting.Load().leader != nil {
			t.Error("the leader is still in office")
		}
		time.Sleep(time.Second)
		standby.wantLeaderOfTerm(2)
	})
}

func TestElection_UnknownStandbyCausesOnlyTwoTakeovers(t *testing.T) {
	s := store.NewMemory()
	withCoordinator(t, durableConfig(s, firstAddress), func(leader *testCoordinator) {
		leader.submitReadOnce("")
		standby := newTestCoordinator(leader.TB, &fakeNetwork{}, durableConfig(s, secondAddress))
		defer standby.close()
		for range 10 {
			time.Sleep(5 * time.Second)
			for _, w := range []*testCoordinator{leader, standby} {
				_, _ = w.client.List(w.ctx, 0) // a deposed leader finds out when it writes
			}
		}
		leader.wantLeaderOfTerm(3)
	})
}

func TestLeaderHeartbeats_ContinueUntilStandbyLeaves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		w := newTestCoordinator(t, &fakeNetwork{}, durableConfig(s, secondAddress))
		w.wantEntriesPerSecond(0)
		w.close()

		// The coordinator moves, and gossip still remembers its old process.
		w = newTestCoordinator(t, &fakeNetwork{}, durableConfig(s, firstAddress))
		w.c.ObserveMember(coordinatorMember(secondAddress, 1, gossip.Alive))
		w.wantEntriesPerSecond(0)
		w.c.ObserveMember(coordinatorMember(secondAddress, 0, gossip.Alive))
		w.wantEntriesPerSecond(2)
		w.close()

		w = newTestCoordinator(t, &fakeNetwork{}, durableConfig(s, firstAddress))
		defer w.close()
		w.wantEntriesPerSecond(2)
		const three = "10.0.0.3:7400"
		w.c.ObserveMember(coordinatorMember(three, 0, gossip.Alive))
		w.c.ObserveMember(coordinatorMember(secondAddress, 0, gossip.Left))
		w.wantEntriesPerSecond(2)
		w.c.ObserveMember(coordinatorMember(three, 0, gossip.Left))
		w.wantEntriesPerSecond(0)
	})
}

func TestLeaderHeartbeats_StopAfterHandover(t *testing.T) {
	inPartition(t, store.NewMemory(), func(leader, standby *testCoordinator) {
		leader.stop()
		standby.c.ObserveMember(coordinatorMember(firstAddress, 1, gossip.Left))
		synctest.Wait()
		standby.wantLeaderOfTerm(2)
		standby.wantEntriesPerSecond(0)
	})
}

func TestStandby_DoesNotRedirectClientsToIsolatedLeader(t *testing.T) {
	inPartition(t, store.NewMemory(), func(leader, standby *testCoordinator) {
		wantRedirect := func(when, want string) {
			t.Helper()
			_, err := standby.client.List(standby.ctx, 0)
			if e := standby.wantError(when, err, api.NotLeader); e.Leader != want || !strings.Contains(e.Message, firstAddress) {
				t.Errorf("%s: got %q with the leader %q, want the leader %q", when, e.Message, e.Leader, want)
			}
		}

		time.Sleep(5 * time.Second)
		wantRedirect("while nobody reaches the leader", "")
		if e := standby.wantError("a session", standby.openSession().awaitSessionEnd(), api.NotLeader); e.Leader != firstAddress {
			t.Errorf("a worker was redirected to %q, want %q", e.Leader, firstAddress)
		}

		leader.attach("w1", 1)
		time.Sleep(1500 * time.Millisecond)
		wantRedirect("while only the standby is cut off", firstAddress)
	})
}
