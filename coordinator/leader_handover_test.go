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

// copyOf returns a copy of a store.
func (w *world) copyOf(s store.Store) store.Store {
	copied := store.NewMemory()
	for o, err := range s.List(w.ctx, "", "") {
		must.OK(w, err)
		data, err := store.ReadAll(w.ctx, s, o.Name, 0, -1)
		must.OK(w, err)
		must.OK(w, copied.Create(w.ctx, o.Name, bytes.NewReader(data)))
	}
	return copied
}

func TestDrainNeedsAStandbyThatFollowsTheLog(t *testing.T) {
	for want, startPeer := range map[string]func(first *world, start func(store.Store) *world){
		"uses a different store": func(_ *world, start func(store.Store) *world) { start(store.NewMemory()) },
		"is a copy":              func(first *world, start func(store.Store) *world) { start(first.copyOf(first.store)) },
		"does not answer":        func(first *world, start func(store.Store) *world) { start(first.store).kill() },
	} {
		t.Run(want, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				net, config := &network{}, lasting(store.NewMemory(), one)
				config.Leave = func() { t.Error("the leader left") }
				first := newWorld(t, net, config)
				defer first.close()
				first.submit("")
				var second *world
				startPeer(first, func(s store.Store) *world { second = newWorld(t, net, lasting(s, two)); return second })
				defer second.close()
				first.c.Observe(peerAt(two, 0, gossip.Alive))
				_, _, err := first.client.DrainCoordinator(first.ctx)
				if e := first.wantError("the drain", err, api.Conflict); !strings.Contains(e.Message, two) || !strings.Contains(e.Message, want) {
					t.Errorf("got %q, want it to say that %s %s", e.Message, two, want)
				}
			})
		})
	}
}

func TestARepeatedDrainSparesTheSuccessor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &network{}
		first := newWorld(t, net, lasting(s, one))
		defer first.close()
		first.submit("")
		config := lasting(s, two)
		config.Leave = func() { t.Error("the successor was drained too") }
		second := newWorld(t, net, config)
		defer second.close()
		first.c.Observe(peerAt(two, 0, gossip.Alive))
		loseAnswer := func(ctx context.Context, method string, in, out any, conn *grpc.ClientConn, call grpc.UnaryInvoker, options ...grpc.CallOption) error {
			err := call(ctx, method, in, out, conn, options...)
			if err != nil || method != pb.FleetService_DrainCoordinator_FullMethodName || conn.Target() != one {
				return err
			}
			first.kill()
			return rpc.Errorf(api.Unavailable, "the answer is lost")
		}
		client, err := api.Dial(one+","+two, api.WithGRPC(net.options()...), api.WithGRPC(grpc.WithUnaryInterceptor(loseAnswer)))
		must.OK(first, err)
		defer client.Close()
		if ends, next, err := client.DrainCoordinator(first.ctx); err != nil || ends != one || next != two {
			t.Errorf("got %q, %q, %v, want a handover from %s to %s", ends, next, err, one, two)
		}
		_, err = pb.NewFleetServiceClient(second.conn).DrainCoordinator(second.ctx, &pb.DrainCoordinatorRequest{Address: two, Term: 1})
		second.wantError("draining an earlier term of the same address", err, api.Conflict)
	})
}

// The old leader is idle, so it doesn't know yet that it is deposed. A request to drain the leader must reach the
// real leader. It must not treat the earlier takeover as proof that the drain has succeeded.
func TestADrainFindsTheRealLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &network{}
		first := newWorld(t, net, lasting(s, one))
		defer first.close()
		first.submit("")
		config, left := lasting(s, two), false
		config.Leave = func() { left = true }
		second := newWorld(t, net, config)
		defer second.close()
		second.c.Observe(peerAt(one, 0, gossip.Alive))
		synctest.Wait()
		second.c.post(second.c.owner.takeOver)
		second.submit("")
		client, err := api.Dial(one+","+two, api.WithGRPC(net.options()...))
		must.OK(first, err)
		defer client.Close()
		if ends, _, err := client.DrainCoordinator(first.ctx); err != nil || ends != two || !left {
			t.Errorf("got %q, %v, and the leader left: %v; want %s to leave", ends, err, left, two)
		}
	})
}

func TestALeaderNamesACoordinatorWithAnotherStore(t *testing.T) {
	for name, c := range map[string]struct {
		store func(first *world) store.Store
		warns bool
	}{
		"a new store":    {func(*world) store.Store { return store.NewMemory() }, true},
		"a copy":         {func(first *world) store.Store { return first.copyOf(first.store) }, true},
		"the same store": {func(first *world) store.Store { return first.store }, false},
	} {
		t.Run(name, func(t *testing.T) {
			var lines bytes.Buffer
			config := lasting(store.NewMemory(), one)
			config.Logger = slog.New(slog.NewTextHandler(&lines, nil))
			inWorld(t, config, func(first *world) {
				first.submit("")
				var other atomic.Pointer[gossip.Member]
				// The second coordinator has its own network, so it can't reach the first.
				second := newWorld(first.TB, &network{}, announce(lasting(c.store(first), two), &other))
				defer second.close()
				advance(10 * time.Second)
				first.c.Observe(*other.Load())
				synctest.Wait()
			})
			if warns := strings.Contains(lines.String(), "the same --store\" name="+two); warns != c.warns {
				t.Errorf("want a warning: %v; the log has\n%s", c.warns, &lines)
			}
		})
	}
}
