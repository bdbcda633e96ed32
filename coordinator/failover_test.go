package coordinator

import (
	"context"
	"io"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

func coordinatorMember(address string, term uint64, state gossip.State) gossip.Member {
	return gossip.Member{Name: address, Incarnation: 1, Role: gossip.Coordinator, State: state, LeaderTerm: term, GRPCAddresses: []string{address}}
}

// unreachableStore is like gatedStore, but its reads fail too while the gate is closed.
type unreachableStore struct{ gatedStore }

func (u *unreachableStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	if u.isBlocked.Load() {
		return nil, io.ErrClosedPipe
	}
	return u.Store.Read(ctx, name, offset, length)
}

// Waiting clients move to the new leader, even if they know only the old leader's address.
func TestFailover_ClientsLeaveLeaderWithFailedStore(t *testing.T) {
	files := writeUploadFiles(t, "content")
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		own := &unreachableStore{gatedStore{Store: s}}
		first := newTestCoordinator(t, net, durableConfig(own, firstAddress))
		defer first.close()
		client, err := api.Dial(firstAddress, api.WithGRPC(net.options()...))
		must.OK(first, err)
		defer client.Close()
		job, err := client.Submit(first.ctx, newSpec(), "")
		must.OK(first, err)
		var next atomic.Pointer[gossip.Member]
		second := newTestCoordinator(t, net, withLeaderAnnouncement(durableConfig(s, secondAddress), &next))
		defer second.close()
		var waiting sync.WaitGroup
		defer waiting.Wait()
		wait := func(what string, do func() error) {
			waiting.Go(func() {
				if err := do(); err != nil {
					t.Errorf("%s: %v", what, err)
				}
			})
		}
		wait("watch", func() (err error) {
			for _, err = range client.Watch(first.ctx, job.GetId()) {
			}
			return err
		})
		wait("logs", func() (err error) {
			for _, err = range client.Logs(first.ctx, job.GetId(), true) {
			}
			return err
		})
		wait("result", func() error {
			r, err := client.Result(first.ctx, job.GetId())
			if err == nil {
				_, err = io.ReadAll(r)
			}
			return err
		})
		uploading, err := client.Submit(first.ctx, newSpec(withoutSource), "", api.With(files))
		must.OK(first, err)
		upload, err := pb.NewJobServiceClient(first.conn).UploadFile(first.ctx)
		must.OK(first, err)
		must.OK(first, upload.Send(&pb.UploadFileRequest{Id: uploading.GetId()}))
		time.Sleep(time.Second)

		own.isBlocked.Store(true)
		_, err = first.client.List(first.ctx, 0)
		first.wantError("a call", err, api.Unavailable)
		first.wantError("the upload", upload.RecvMsg(&pb.UploadFileResponse{}), api.Unavailable)
		time.Sleep(5 * time.Second)
		first.c.ObserveMember(*next.Load())
		f := second.attach("w1", 1)
		f.sendCredit(2)
		f.reportPlan(newPlan(1))
		f.completeLease(f.nextGrant(), "a")
	})
}

func TestFailover_IdleLeaderStepsDownOnGossip(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		first := newTestCoordinator(t, &fakeNetwork{}, durableConfig(s, firstAddress))
		defer first.close()
		first.submitReadOnce("")
		var next atomic.Pointer[gossip.Member]
		// The second coordinator has its own network, so it can't reach the first.
		second := newTestCoordinator(t, &fakeNetwork{}, withLeaderAnnouncement(durableConfig(s, secondAddress), &next))
		defer second.close()
		time.Sleep(5 * time.Second)
		first.c.ObserveMember(*next.Load())
		synctest.Wait()
		if first.c.callRouting.Load().leader != nil {
			t.Error("the first coordinator still leads")
		}
	})
}

// runWithoutServer runs a coordinator without a gRPC server until the test ends. The returned channel receives the
// result of Run.
func runWithoutServer(t *testing.T, config Config) (*Coordinator, <-chan error) {
	t.Helper()
	c, err := New(config)
	if err != nil {
		t.Fatal(err)
	}
	ended := make(chan error, 1)
	go func() { ended <- c.Run(t.Context()) }()
	return c, ended
}

// Two coordinators run in containers on different hosts, and have the same address. Each reaches only itself at
// that address.
func TestFailover_DuplicateAddressStopsFirstCoordinator(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		first, ended := runWithoutServer(t, durableConfig(s, firstAddress))
		time.Sleep(time.Second)
		second := newTestCoordinator(t, &fakeNetwork{}, durableConfig(s, firstAddress))
		defer second.close()
		second.submitReadOnce("")
		// Make the first coordinator write to the log, as any call would.
		first.enqueueInAnyRole(func() { first.loop.durableLog.CheckForNewEntries() })
		select {
		case err := <-ended:
			if err == nil || !strings.Contains(err.Error(), "--advertise") {
				t.Errorf("the first coordinator ended with %v", err)
			}
		case <-time.After(time.Minute):
			t.Error("both coordinators keep running")
		}
		second.submitReadOnce("")
	})
}

// A standby doesn't depose a leader that answers, even if the connection is slow or gossip wrongly reports the
// leader dead.
func TestStandby_DoesNotDeposeLeaderOverSlowLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, peers := store.NewMemory(), &fakeNetwork{}
		first := newTestCoordinator(t, peers, durableConfig(s, firstAddress))
		defer first.close()
		first.submitReadOnce("")
		config := durableConfig(s, secondAddress)
		config.PeerDialOptions = []grpc.DialOption{grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			select {
			case <-time.After(3 * time.Second):
			case <-ctx.Done():
			}
			return peers.dial(ctx, address)
		})}
		second, _ := runWithoutServer(t, config)
		for range 10 {
			time.Sleep(time.Second)
			second.ObserveMember(coordinatorMember(firstAddress, 1, gossip.Dead))
		}
		first.submitReadOnce("")
	})
}

func TestStandby_ExplainsWhyItWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		first := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer first.close()
		first.submitReadOnce("")
		own := &gatedStore{Store: s}
		second := newTestCoordinator(t, net, durableConfig(own, secondAddress))
		defer second.close()
		expect := func(w *testCoordinator, leads bool, term uint64, reasonEnd string) {
			t.Helper()
			synctest.Wait()
			got, err := w.client.DescribeCoordinator(w.ctx)
			must.OK(w, err)
			if got.GetIsLeader() != leads || got.GetTerm() != term || !strings.HasSuffix(got.GetReason(), reasonEnd) || reasonEnd == "" && got.GetReason() != "" {
				t.Errorf("got %v, want %v, term %d and a reason that ends in %q", got, leads, term, reasonEnd)
			}
		}
		expect(first, true, 1, "")
		expect(second, false, 1, "connect them with --join")
		first.c.ObserveMember(coordinatorMember(secondAddress, 0, gossip.Alive))
		time.Sleep(time.Second)
		expect(second, false, 1, firstAddress+" leads; this standby takes over if the leader is silent for 1.5s")
		own.isBlocked.Store(true)
		first.kill()
		time.Sleep(2 * time.Second)
		expect(second, false, 1, "takes over unless another coordinator leads")
		time.Sleep(10 * time.Second)
		expect(second, false, 1, "store fails: the store has not completed a request for 5s; try again later")
		own.isBlocked.Store(false)
		time.Sleep(time.Minute)
		expect(second, true, 2, "")
	})
}
