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

// hang blocks the owner goroutine until the returned function is called.
func (w *world) hang() (wake func()) {
	hanging, wake := context.WithCancel(w.ctx)
	w.c.post(func() { <-hanging.Done() })
	synctest.Wait()
	return wake
}

// serves reports whether a health check of a service succeeds.
func (w *world) serves(service string) bool {
	w.Helper()
	h, err := healthpb.NewHealthClient(w.conn).Check(w.ctx, &healthpb.HealthCheckRequest{Service: service})
	must.OK(w, err)
	return h.GetStatus() == healthpb.HealthCheckResponse_SERVING
}

// announce makes a coordinator publish its leadership as gossip would.
func announce(config Config, to *atomic.Pointer[gossip.Member]) Config {
	config.Leads = func(term uint64, log gossip.LogName) {
		m := peerAt(config.Address, term, gossip.Alive)
		m.Log = log
		to.Store(&m)
	}
	return config
}

// Clients move to the standby, even if they know only the hung leader's address and that leader's inbox is full.
// When the hung leader resumes, it grants no leases and becomes a standby.
func TestAHungLeaderIsReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &network{}
		var next atomic.Pointer[gossip.Member]
		config := lasting(s, one)
		// Use long leases, so that the worker's silence can't explain a missing grant.
		config.Lease = time.Minute
		config.Members = func() []gossip.Member {
			if m := next.Load(); m != nil {
				return []gossip.Member{*m}
			}
			return nil
		}
		first := newWorld(t, net, config)
		defer first.close()
		f := first.attach("w1", 1)
		id := first.submit("").GetId()
		f.credit(2)
		f.plan(planOf(3))
		f.grant()
		second := newWorld(t, net, announce(lasting(s, two), &next))
		defer second.close()
		client, err := api.Dial(one, api.WithGRPC(net.options()...))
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
		advance(time.Second)

		wake := first.hang()
		defer wake()
		f.credit(1)
		synctest.Wait()
		for len(first.c.inbox) < inboxItems-1 {
			first.c.post(func() {})
		}
		_, err = client.Pause(first.ctx, id)
		must.OK(first, err)
		if job, err := second.client.Get(second.ctx, id); err != nil || !job.GetPaused() {
			t.Errorf("the standby has the job %v, %v, want it paused", job, err)
		}
		if got, err := first.client.DescribeCoordinator(first.ctx); err != nil || got.GetReason() != errHung.Message {
			t.Errorf("the hung leader describes itself as %v, %v", got, err)
		}
		fresh, err := api.Dial(one, api.WithGRPC(net.options()...))
		must.OK(first, err)
		defer fresh.Close()
		_, err = fresh.Cancel(first.ctx, id, "")
		must.OK(first, err)
		must.OK(first, <-logs)

		wake()
		first.wantError("the old session", f.ended(), api.Unavailable)
		if len(f.received.Grants) > 0 {
			t.Errorf("the deposed leader granted %v", f.received.Grants)
		}
		advance(time.Minute)
		_, err = first.client.AllowStale().Get(first.ctx, id)
		if e := first.wantError("a call to the old leader", err, api.NotLeader); e.Leader != two || !first.serves("") {
			t.Errorf("got the leader %q, want %q from a healthy standby", e.Leader, two)
		}
	})
}

func TestAHungLeaderWithoutAStandbyRecovers(t *testing.T) {
	inWorld(t, lasting(store.NewMemory(), one), func(w *world) {
		id := w.submit("").GetId()
		wake := w.hang()
		defer wake()
		_, err := w.client.Cancel(w.ctx, id, "")
		w.wantError("a call", err, api.Unavailable)
		if w.serves(leadership) || w.serves("") {
			t.Error("the hung leader reports that it serves")
		}
		wake()
		synctest.Wait()
		job, err := w.client.Get(w.ctx, id)
		if must.OK(w, err); job.GetState() == pb.JobState_JOB_STATE_CANCELLED || !w.serves(leadership) || !w.serves("") {
			t.Errorf("got the job %v, want a healthy leader that has dropped the refused call", job)
		}
	})
}

// A leader that resumes after a hang may have been deposed. It must not give even a stale answer until it has
// written a log entry.
func TestAWokenLeaderServesOnlyAfterALogEntry(t *testing.T) {
	s := &gated{Store: store.NewMemory()}
	inWorld(t, lasting(s, one), func(w *world) {
		id := w.submit("").GetId()
		wake := w.hang()
		defer wake()
		advance(time.Minute)
		s.closed.Store(true)
		wake()
		synctest.Wait()
		_, err := w.client.AllowStale().Get(w.ctx, id)
		w.wantError("a call before the entry", err, api.Unavailable)
		s.closed.Store(false)
		advance(time.Minute)
		_, err = w.client.Get(w.ctx, id)
		must.OK(w, err)
	})
}

// A leader is not replaced when it is idle, or when it has a long queue of slow calls. A standby stays healthy
// while it is busy, for example during a long restore.
func TestSlowCoordinatorsStayHealthy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &network{}
		first := newWorld(t, net, lasting(s, one))
		defer first.close()
		first.submit("")
		second := newWorld(t, net, lasting(s, two))
		defer second.close()
		advance(time.Minute)
		wake := second.hang()
		advance(time.Minute)
		healthy := second.serves("")
		wake()
		for range 10 {
			first.c.post(func() { advance(8 * time.Second) })
		}
		first.submit("")
		if got, err := first.client.DescribeCoordinator(first.ctx); err != nil || !got.GetIsLeader() || got.GetTerm() != 1 || !healthy {
			t.Errorf("got %v, %v, want the leader of term 1; the busy standby was healthy: %v", got, err, healthy)
		}
	})
}

func TestWorkersCannotCrowdClientsOutOfTheInbox(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, &network{}, lasting(store.NewMemory(), one))
		defer w.close()
		l := must.Get(w.c.leading(w.ctx))
		wake := w.hang()
		flood, stop := context.WithCancel(w.ctx)
		defer stop()
		for range 1000 {
			go func() {
				for flood.Err() == nil {
					_ = l.post(flood, func() {})
				}
			}()
		}
		synctest.Wait()
		answers := make(chan error, maxQueuedCalls)
		for range maxQueuedCalls {
			go func() {
				_, err := ask(allowingStale(w.ctx, true), l, func() (bool, error) { return true, nil })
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
