package coordinator

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// hangEventLoop blocks the event loop until the returned function is called.
func (w *testCoordinator) hangEventLoop() (wake func()) {
	hanging, wake := context.WithCancel(w.ctx)
	w.c.enqueueInAnyRole(func() { <-hanging.Done() })
	synctest.Wait()
	return wake
}

// isServing reports whether a health check of a service succeeds.
func (w *testCoordinator) isServing(service string) bool {
	w.Helper()
	h, err := healthpb.NewHealthClient(w.conn).Check(w.ctx, &healthpb.HealthCheckRequest{Service: service})
	must.OK(w, err)
	return h.GetStatus() == healthpb.HealthCheckResponse_SERVING
}

// withLeaderAnnouncement makes a coordinator publish its leadership as gossip would.
func withLeaderAnnouncement(config Config, to *atomic.Pointer[gossip.Member]) Config {
	config.OnLeadershipChange = func(term uint64, log gossip.LogName) {
		m := coordinatorMember(config.Address, term, gossip.Alive)
		m.LeaderLogName = log
		to.Store(&m)
	}
	return config
}

// Clients move to the standby, even if they know only the hung leader's address and that leader's inbox is full.
// When the hung leader resumes, it grants no leases and becomes a standby.
func TestWatchdog_HungLeaderIsReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		var next atomic.Pointer[gossip.Member]
		config := durableConfig(s, firstAddress)
		// Use long leases, so that the worker's silence can't explain a missing grant.
		config.LeaseDuration = time.Minute
		config.GossipMembers = func() []gossip.Member {
			if m := next.Load(); m != nil {
				return []gossip.Member{*m}
			}
			return nil
		}
		first := newTestCoordinator(t, net, config)
		defer first.close()
		f := first.attach("w1", 1)
		id := first.submitReadOnce("").GetId()
		f.sendCredit(2)
		f.reportPlan(newPlan(3))
		f.nextGrant()
		second := newTestCoordinator(t, net, withLeaderAnnouncement(durableConfig(s, secondAddress), &next))
		defer second.close()
		client, err := api.Dial(firstAddress, api.WithGRPC(net.options()...))
		must.OK(first, err)
		defer client.Close()
		_, err = client.Get(first.ctx, id)
		must.OK(first, err)
		logs := make(chan error, 1)
		go func() {
			var err error
			for _, err = range client.Logs(first.ctx, id, true) {
			}
			logs <- err
		}()
		time.Sleep(time.Second)

		wake := first.hangEventLoop()
		defer wake()
		f.sendCredit(1)
		synctest.Wait()
		for len(first.c.inbox) < inboxCapacity-1 {
			first.c.enqueueInAnyRole(func() {})
		}
		_, err = client.Pause(first.ctx, id)
		must.OK(first, err)
		if job, err := second.client.Get(second.ctx, id); err != nil || !job.GetPaused() {
			t.Errorf("the standby has the job %v, %v, want it paused", job, err)
		}
		if got, err := first.client.DescribeCoordinator(first.ctx); err != nil || got.GetReason() != errEventLoopHung.Message {
			t.Errorf("the hung leader describes itself as %v, %v", got, err)
		}
		fresh, err := api.Dial(firstAddress, api.WithGRPC(net.options()...))
		must.OK(first, err)
		defer fresh.Close()
		_, err = fresh.Cancel(first.ctx, id, "")
		must.OK(first, err)
		must.OK(first, <-logs)

		wake()
		first.wantError("the old session", f.awaitSessionEnd(), api.Unavailable)
		if len(f.received.Grants) > 0 {
			t.Errorf("the deposed leader granted %v", f.received.Grants)
		}
		time.Sleep(time.Minute)
		_, err = first.client.AllowStale().Get(first.ctx, id)
		if e := first.wantError("a call to the old leader", err, api.NotLeader); e.Leader != secondAddress || !first.isServing("") {
			t.Errorf("got the leader %q, want %q from a healthy standby", e.Leader, secondAddress)
		}
	})
}

func TestWatchdog_HungLeaderWithoutStandbyRecovers(t *testing.T) {
	withCoordinator(t, durableConfig(store.NewMemory(), firstAddress), func(w *testCoordinator) {
		id := w.submitReadOnce("").GetId()
		wake := w.hangEventLoop()
		defer wake()
		_, err := w.client.Cancel(w.ctx, id, "")
		w.wantError("a call", err, api.Unavailable)
		if w.isServing(leaderHealthService) || w.isServing("") || w.c.IsServingAsLeader() {
			t.Error("the hung leader reports that it serves")
		}
		synctest.Wait() // the watchdog ends the calls before it sets IsHung
		if !w.c.IsHung() {
			t.Error("the leader doesn't count as hung")
		}
		wake()
		synctest.Wait()
		if !w.c.IsServingAsLeader() || w.c.IsHung() {
			t.Error("the leader still counts as hung")
		}
		job, err := w.client.Get(w.ctx, id)
		if must.OK(w, err); job.GetState() == pb.JobState_JOB_STATE_CANCELLED || !w.isServing(leaderHealthService) || !w.isServing("") {
			t.Errorf("got the job %v, want a healthy leader that has dropped the refused call", job)
		}
	})
}

// A leader that resumes after a hang may have been deposed. It must not give even a stale answer until it has
// written a log entry.
func TestWatchdog_ResumedLeaderServesOnlyAfterLogWrite(t *testing.T) {
	s := &gatedStore{Store: store.NewMemory()}
	withCoordinator(t, durableConfig(s, firstAddress), func(w *testCoordinator) {
		id := w.submitReadOnce("").GetId()
		wake := w.hangEventLoop()
		defer wake()
		time.Sleep(time.Minute)
		s.isBlocked.Store(true)
		wake()
		synctest.Wait()
		_, err := w.client.AllowStale().Get(w.ctx, id)
		w.wantError("a call before the entry", err, api.Unavailable)
		s.isBlocked.Store(false)
		time.Sleep(time.Minute)
		_, err = w.client.Get(w.ctx, id)
		must.OK(w, err)
	})
}

// A leader is not replaced when it is idle, or when it has a long queue of slow calls. A standby stays healthy
// while it is busy, for example during a long restore.
func TestWatchdog_SlowCoordinatorsStayHealthy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		first := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer first.close()
		first.submitReadOnce("")
		second := newTestCoordinator(t, net, durableConfig(s, secondAddress))
		defer second.close()
		time.Sleep(time.Minute)
		wake := second.hangEventLoop()
		time.Sleep(time.Minute)
		healthy := second.isServing("")
		wake()
		for range 10 {
			first.c.enqueueInAnyRole(func() { time.Sleep(8 * time.Second) })
		}
		first.submitReadOnce("")
		if got, err := first.client.DescribeCoordinator(first.ctx); err != nil || !got.GetIsLeader() || got.GetTerm() != 1 || !healthy {
			t.Errorf("got %v, %v, want the leader of term 1; the busy standby was healthy: %v", got, err, healthy)
		}
	})
}

func TestEventLoop_WorkersCannotStarveClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestCoordinator(t, &fakeNetwork{}, durableConfig(store.NewMemory(), firstAddress))
		defer w.close()
		l := must.Get(w.c.requireLeader(w.ctx))
		wake := w.hangEventLoop()
		flood, stop := context.WithCancel(w.ctx)
		defer stop()
		for range 1000 {
			go func() {
				for flood.Err() == nil {
					_ = l.enqueue(flood, func() {})
				}
			}()
		}
		synctest.Wait()
		answers := make(chan error, maxQueuedCalls)
		for range maxQueuedCalls {
			go func() {
				_, err := runOnEventLoop(withStaleReadsAllowed(w.ctx, true), l, func() (bool, error) { return true, nil })
				answers <- err
			}()
		}
		synctest.Wait()
		wake()
		for range maxQueuedCalls {
			must.OK(t, <-answers)
		}
	})
}
