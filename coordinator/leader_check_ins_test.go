package coordinator

import (
	"context"
	"io"
	"iter"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// requestCountingStore counts the requests that a bucket would bill.
type requestCountingStore struct {
	store.Store
	requests atomic.Int64
}

func (s *requestCountingStore) Create(ctx context.Context, name string, content io.Reader) error {
	s.requests.Add(1)
	return s.Store.Create(ctx, name, content)
}

func (s *requestCountingStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	s.requests.Add(1)
	return s.Store.Read(ctx, name, offset, length)
}

func (s *requestCountingStore) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	s.requests.Add(1)
	return s.Store.List(ctx, prefix, after)
}

// lossyLink is the network from a standby to the leader. It drops the standby's requests or the leader's responses.
type lossyLink struct{ dropsRequests, dropsResponses atomic.Bool }

type lossyConn struct {
	net.Conn
	link *lossyLink
}

func (c lossyConn) Write(p []byte) (int, error) {
	if c.link.dropsRequests.Load() {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

func (c lossyConn) Read(p []byte) (int, error) {
	for {
		if n, err := c.Conn.Read(p); err != nil || !c.link.dropsResponses.Load() {
			return n, err
		}
	}
}

// idlePair is a leader and a standby that have heard each other for a minute.
type idlePair struct {
	leader, standby *testCoordinator
	store           *requestCountingStore
	leadersStore    *gatedStore
	link            *lossyLink
}

func withIdlePair(t *testing.T, test func(t *testing.T, p idlePair)) {
	synctest.Test(t, func(t *testing.T) {
		network := &fakeNetwork{}
		p := idlePair{store: &requestCountingStore{Store: store.NewMemory()}, link: &lossyLink{}}
		p.leadersStore = &gatedStore{Store: p.store}
		p.leader = newTestCoordinator(t, network, durableConfig(p.leadersStore, firstAddress))
		defer p.leader.close()
		p.leader.c.ObserveMember(coordinatorMember(secondAddress, 0, gossip.Alive))
		time.Sleep(time.Second)

		config := durableConfig(p.store, secondAddress)
		config.PeerDialOptions = []grpc.DialOption{grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			conn, err := network.dial(ctx, address)
			return lossyConn{conn, p.link}, err
		})}
		p.standby = newTestCoordinator(t, network, config)
		defer p.standby.close()
		time.Sleep(time.Minute)
		test(t, p)
	})
}

func TestCheckIns_IdlePairHardlyUsesTheStore(t *testing.T) {
	withIdlePair(t, func(t *testing.T, p idlePair) {
		before := p.store.requests.Load()
		time.Sleep(100 * time.Second)
		if got := p.store.requests.Load() - before; got > 80 {
			t.Errorf("got %d requests in 100s, want at most 80", got)
		}

		p.leader.submitReadOnce("")
		time.Sleep(250 * time.Millisecond)
		written := must.Get(p.leader.client.DescribeCoordinator(p.leader.ctx)).GetEntry()
		if read := must.Get(p.standby.client.DescribeCoordinator(p.standby.ctx)).GetEntry(); read != written {
			t.Errorf("the standby has read %d of %d entries", read, written)
		}
	})
}

// A cut-off coordinator that nobody has noticed takes over once. The others must then keep writing heartbeats for it.
func TestCheckIns_UnnoticedCoordinatorIsRemembered(t *testing.T) {
	withIdlePair(t, func(t *testing.T, p idlePair) {
		stranger := newTestCoordinator(t, &fakeNetwork{}, durableConfig(p.store, "10.0.0.3:7400"))
		defer stranger.close()
		time.Sleep(20 * time.Second)
		stranger.wantLeaderOfTerm(2)

		stranger.kill()
		time.Sleep(5 * time.Second)
		winner := p.leader
		if !must.Get(winner.client.DescribeCoordinator(winner.ctx)).GetIsLeader() {
			winner = p.standby
		}
		winner.wantLeaderOfTerm(3)
		winner.wantEntriesPerSecond(2)
	})
}

func TestCheckIns_FaultsOfAnIdlePair(t *testing.T) {
	staysLeader := func(p idlePair) {
		time.Sleep(time.Minute)
		p.leader.wantLeaderOfTerm(1)
		p.leader.wantEntriesPerSecond(2)
	}
	isReplacedWithin := func(d time.Duration) func(idlePair) {
		return func(p idlePair) {
			time.Sleep(d)
			p.standby.wantLeaderOfTerm(2)
		}
	}
	for name, c := range map[string]struct{ fault, check func(idlePair) }{
		"lost requests":  {func(p idlePair) { p.link.dropsRequests.Store(true) }, staysLeader},
		"lost responses": {func(p idlePair) { p.link.dropsResponses.Store(true) }, staysLeader},
		"a silent third coordinator": {func(p idlePair) {
			p.leader.c.ObserveMember(coordinatorMember("10.0.0.3:7400", 0, gossip.Dead))
		}, staysLeader},
		"a killed leader": {func(p idlePair) { p.leader.kill() }, isReplacedWithin(2 * time.Second)},
		"a frozen leader": {func(p idlePair) {
			p.link.dropsRequests.Store(true)
			p.leadersStore.isBlocked.Store(true)
		}, isReplacedWithin(2 * time.Second)},
		"a leader without its store": {func(p idlePair) { p.leadersStore.isBlocked.Store(true) }, isReplacedWithin(12 * time.Second)},
	} {
		t.Run(name, func(t *testing.T) {
			for phase := time.Duration(0); phase < 5*time.Second; phase += 1730 * time.Millisecond {
				withIdlePair(t, func(_ *testing.T, p idlePair) {
					time.Sleep(phase)
					c.fault(p)
					c.check(p)
				})
			}
		})
	}
}
