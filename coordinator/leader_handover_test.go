package coordinator

import (
	"bytes"
	"context"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// copyStore returns a copy of a store.
func (w *testCoordinator) copyStore(s store.Store) store.Store {
	copied := store.NewMemory()
	for o, err := range s.List(w.ctx, "", "") {
		must.OK(w, err)
		data, err := store.ReadAll(w.ctx, s, o.Name, 0, -1)
		must.OK(w, err)
		must.OK(w, copied.Create(w.ctx, o.Name, bytes.NewReader(data)))
	}
	return copied
}

func TestDrainCoordinator_NeedsCaughtUpStandby(t *testing.T) {
	for want, startPeer := range map[string]func(first *testCoordinator, start func(store.Store) *testCoordinator){
		"uses a different store": func(_ *testCoordinator, start func(store.Store) *testCoordinator) { start(store.NewMemory()) },
		"is a copy": func(first *testCoordinator, start func(store.Store) *testCoordinator) {
			start(first.copyStore(first.store))
		},
		"does not answer": func(first *testCoordinator, start func(store.Store) *testCoordinator) { start(first.store).kill() },
	} {
		t.Run(want, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				net, config := &fakeNetwork{}, durableConfig(store.NewMemory(), firstAddress)
				config.OnDrained = func() { t.Error("the leader left") }
				first := newTestCoordinator(t, net, config)
				defer first.close()
				first.submitReadOnce("")
				var second *testCoordinator
				startPeer(first, func(s store.Store) *testCoordinator {
					second = newTestCoordinator(t, net, durableConfig(s, secondAddress))
					return second
				})
				defer second.close()
				first.c.ObserveMember(coordinatorMember(secondAddress, 0, gossip.Alive))
				_, _, err := first.client.DrainCoordinator(first.ctx)
				if e := first.wantError("the drain", err, api.Conflict); !strings.Contains(e.Message, secondAddress) || !strings.Contains(e.Message, want) {
					t.Errorf("got %q, want it to say that %s %s", e.Message, secondAddress, want)
				}
			})
		})
	}
}

func TestDrainCoordinator_ResendDoesNotDrainSuccessor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		first := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer first.close()
		first.submitReadOnce("")
		config := durableConfig(s, secondAddress)
		config.OnDrained = func() { t.Error("the successor was drained too") }
		second := newTestCoordinator(t, net, config)
		defer second.close()
		first.c.ObserveMember(coordinatorMember(secondAddress, 0, gossip.Alive))
		loseAnswer := func(ctx context.Context, method string, in, out any, conn *grpc.ClientConn, call grpc.UnaryInvoker, options ...grpc.CallOption) error {
			err := call(ctx, method, in, out, conn, options...)
			if err != nil || method != pb.FleetService_DrainCoordinator_FullMethodName || conn.Target() != firstAddress {
				return err
			}
			first.kill()
			return rpc.Errorf(api.Unavailable, "the answer is lost")
		}
		client, err := api.Dial(firstAddress+","+secondAddress, api.WithGRPC(net.options()...), api.WithGRPC(grpc.WithUnaryInterceptor(loseAnswer)))
		must.OK(first, err)
		defer client.Close()
		if ends, next, err := client.DrainCoordinator(first.ctx); err != nil || ends != firstAddress || next != secondAddress {
			t.Errorf("got %q, %q, %v, want a handover from %s to %s", ends, next, err, firstAddress, secondAddress)
		}
		_, err = pb.NewFleetServiceClient(second.conn).DrainCoordinator(second.ctx, &pb.DrainCoordinatorRequest{Address: secondAddress, Term: 1})
		second.wantError("draining an earlier term of the same address", err, api.Conflict)
	})
}

// The old leader is idle, so it doesn't know yet that it is deposed. A request to drain the leader must reach the
// real leader. It must not treat the earlier takeover as proof that the drain has succeeded.
func TestDrainCoordinator_SkipsDeposedLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		first := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer first.close()
		first.submitReadOnce("")
		config, left := durableConfig(s, secondAddress), false
		config.OnDrained = func() { left = true }
		second := newTestCoordinator(t, net, config)
		defer second.close()
		second.c.ObserveMember(coordinatorMember(firstAddress, 0, gossip.Alive))
		synctest.Wait()
		second.c.enqueueInAnyRole(second.c.loop.claimNextLeaderTerm)
		synctest.Wait() // until the event loop has begun its campaign, calls are redirected without reaching it
		second.submitReadOnce("")
		client, err := api.Dial(firstAddress+","+secondAddress, api.WithGRPC(net.options()...))
		must.OK(first, err)
		defer client.Close()
		if ends, _, err := client.DrainCoordinator(first.ctx); err != nil || ends != secondAddress || !left {
			t.Errorf("got %q, %v, and the leader left: %v; want %s to leave", ends, err, left, secondAddress)
		}
	})
}

func TestLogging_WarnsOfCoordinatorWithDifferentStore(t *testing.T) {
	for name, c := range map[string]struct {
		store func(first *testCoordinator) store.Store
		warns bool
	}{
		"a new store":    {func(*testCoordinator) store.Store { return store.NewMemory() }, true},
		"a copy":         {func(first *testCoordinator) store.Store { return first.copyStore(first.store) }, true},
		"the same store": {func(first *testCoordinator) store.Store { return first.store }, false},
	} {
		t.Run(name, func(t *testing.T) {
			var lines bytes.Buffer
			config := durableConfig(store.NewMemory(), firstAddress)
			config.Logger = slog.New(slog.NewTextHandler(&lines, nil))
			withCoordinator(t, config, func(first *testCoordinator) {
				first.submitReadOnce("")
				var other atomic.Pointer[gossip.Member]
				// The second coordinator has its own network, so it can't reach the first.
				second := newTestCoordinator(first.TB, &fakeNetwork{}, withLeaderAnnouncement(durableConfig(c.store(first), secondAddress), &other))
				defer second.close()
				time.Sleep(10 * time.Second)
				first.c.ObserveMember(*other.Load())
				synctest.Wait()
			})
			if warns := strings.Contains(lines.String(), "the same --store\" name="+secondAddress); warns != c.warns {
				t.Errorf("want a warning: %v; the log has\n%s", c.warns, &lines)
			}
		})
	}
}

func TestStandby_ReportsDamagedLogOnceLeaderIsDead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := &fakeNetwork{}
		first := newTestCoordinator(t, net, durableConfig(store.NewMemory(), firstAddress))
		defer first.close()
		first.submitReadOnce("")
		synctest.Wait()

		damaged := first.copyStore(first.store)
		var lastEntry string
		for o, err := range damaged.List(first.ctx, "log/0", "") {
			must.OK(t, err)
			lastEntry = o.Name
		}
		must.OK(t, damaged.Delete(first.ctx, lastEntry))
		must.OK(t, damaged.Create(first.ctx, lastEntry, strings.NewReader("not a log entry")))

		second := newTestCoordinator(t, net, durableConfig(damaged, secondAddress))
		defer second.close()
		// Call the service directly, because the client would follow the redirect.
		listJobs := func() error {
			time.Sleep(10 * time.Second)
			_, err := pb.NewJobServiceClient(second.conn).ListJobs(second.ctx, &pb.ListJobsRequest{})
			return err
		}
		second.wantError("a call while the leader lives", listJobs(), api.NotLeader)

		first.kill()
		if e := second.wantError("a call after the leader's death", listJobs(), api.Internal); !strings.Contains(e.Message, lastEntry) {
			t.Errorf("got %q, want it to name %s", e.Message, lastEntry)
		}
	})
}
