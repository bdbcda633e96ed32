package server

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/credentials/insecure"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// Go reads the proxy variables once per process, so t.Setenv might come too late.
func init() { os.Setenv("HTTPS_PROXY", "http://127.0.0.1:1") }

var ourLog, otherLog, noLog = gossip.LogName{1}, gossip.LogName{2}, gossip.LogName{}

// finderFixture is a worker's view of coordinators that all use the default ports.
type finderFixture struct {
	*coordinatorFinder
	t *testing.T
}

func newFinderFixture(t *testing.T, seed string) finderFixture {
	c := newCoordinatorFinder(insecure.NewCredentials(), new(Server).tokenCoordinatorAddresses, testLogger())
	c.joinAddresses = func() []netip.AddrPort { return []netip.AddrPort{netip.MustParseAddrPort(seed)} }
	return finderFixture{c, t}
}

func (v finderFixture) observeCoordinator(host string, log gossip.LogName, term uint64, state gossip.State) (leads bool) {
	return v.recordGossipMember(gossip.Member{
		Name: host, Role: gossip.Coordinator, GossipAddress: host + ":7401", GRPCAddresses: []string{host + ":7400"}, LeaderLogName: log, LeaderTerm: term, State: state,
	})
}

func (v finderFixture) expectDialOrder(hosts string) {
	v.t.Helper()
	if got := strings.ReplaceAll(strings.Join(v.candidateAddresses(), " "), ":7400", ""); got != hosts {
		v.t.Errorf("the worker dials %q, want %q", got, hosts)
	}
}

func (v finderFixture) checkExpectedLog(address string, log []byte) {
	v.t.Helper()
	if got := v.ExpectedLogName(address); !bytes.Equal(got, log) {
		v.t.Errorf("at %s, the worker expects the log %x, want %x", address, got, log)
	}
}

func TestHomeCluster_IgnoresOtherClusterSeenInGossip(t *testing.T) {
	v := newFinderFixture(t, "10.0.0.1:7401")
	v.observeCoordinator("10.0.0.9", otherLog, 7, gossip.Alive)
	v.observeCoordinator("10.0.0.1", ourLog, 1, gossip.Alive)
	v.expectDialOrder("10.0.0.1")
	v.RecordAttach("10.0.0.1:7400", ourLog[:], 1)
	if v.observeCoordinator("10.0.0.9", otherLog, 8, gossip.Alive) {
		t.Error("the worker follows a term of another log")
	}
	v.observeCoordinator("10.0.0.1", ourLog, 1, gossip.Unknown)
	v.expectDialOrder("10.0.0.1")
	v.RecordRedirect("10.0.0.8:7400", "10.0.0.9:7400") // by the other cluster's standby
	v.checkExpectedLog("10.0.0.9:7400", ourLog[:])

	// A standby takes over, or the coordinator has moved with its store.
	if !v.observeCoordinator("10.0.0.2", ourLog, 2, gossip.Alive) {
		t.Error("the worker doesn't follow the next term of its log")
	}
	v.expectDialOrder("10.0.0.2 10.0.0.1")
	v.checkExpectedLog("10.0.0.1:7400", ourLog[:]) // the other cluster may reuse the old address
}

func TestHomeCluster_AcceptsNewStoreAtKnownAddress(t *testing.T) {
	v := newFinderFixture(t, "10.0.0.5:7403") // another worker
	v.observeCoordinator("10.0.0.1", ourLog, 5, gossip.Alive)
	v.expectDialOrder("10.0.0.1")
	v.checkExpectedLog("10.0.0.1:7400", nil)
	v.RecordAttach("10.0.0.1:7400", ourLog[:], 1)
	v.observeCoordinator("10.0.0.1", otherLog, 1, gossip.Alive)
	v.expectDialOrder("10.0.0.1")
	v.checkExpectedLog("10.0.0.1:7400", nil)
	v.checkExpectedLog("10.0.0.1:7500", ourLog[:])

	// A restored store has the same log, and repeats earlier terms.
	v.observeCoordinator("10.0.0.1", ourLog, 2, gossip.Alive)
	if !v.observeCoordinator("10.0.0.2", ourLog, 3, gossip.Alive) {
		t.Error("the worker doesn't follow a failover after a restore")
	}
}

func TestHomeCluster_IsLearnedFromStandbyRedirect(t *testing.T) {
	v := newFinderFixture(t, "10.0.0.1:7401")
	v.observeCoordinator("10.0.0.1", noLog, 0, gossip.Alive)
	v.observeCoordinator("10.0.0.2", ourLog, 1, gossip.Alive)
	v.observeCoordinator("10.0.0.9", otherLog, 7, gossip.Alive)
	v.expectDialOrder("10.0.0.1 10.0.0.9 10.0.0.2")
	v.RecordRedirect("10.0.0.1:7400", "10.0.0.2:7400")
	v.expectDialOrder("10.0.0.2 10.0.0.1")
}

func TestHomeCluster_DialsJoinHostAndAdvertisedAddress(t *testing.T) {
	v := newFinderFixture(t, "10.0.0.1:7401")
	v.observeCoordinator("172.17.0.1", ourLog, 1, gossip.Alive)
	v.expectDialOrder("10.0.0.1 172.17.0.1")
	v.RecordAttach("10.0.0.1:7400", ourLog[:], 1)
	v.expectDialOrder("172.17.0.1 10.0.0.1")
}

// The worker ignores https_proxy, and remembers a coordinator by the name that it has dialed.
func TestHomeCluster_IsDialedByNameWithoutProxy(t *testing.T) {
	b := startFakeCoordinator(t, "127.0.0.1:0")
	v := newFinderFixture(t, "10.0.0.5:7403")
	// 0.0.0.0 reaches this machine, but unlike 127.0.0.1, it is not exempt from proxies.
	name := strings.Replace(b.addr, "127.0.0.1", "0.0.0.0", 1)
	conn, err := v.dialAnyCoordinator(name)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if _, err := workpb.NewWorkerServiceClient(conn).Session(t.Context()); err != nil {
		t.Fatal(err)
	}
	v.RecordAttach(b.addr, ourLog[:], 1)
	v.expectDialOrder(name)
	v.checkExpectedLog(b.addr, nil)
}

func TestHomeCluster_SurvivesWorkerRestart(t *testing.T) {
	b := startFakeCoordinator(t, "127.0.0.1:0")
	saved := make(chan HomeCluster, 1)
	h := startWorker(t, b.gossip.AdvertisedAddress(), func(c *Config) { c.OnHomeChanged = func(home HomeCluster) { saved <- home } })
	awaitRequest(t, b, matchAttach)
	accepted := attachedResponse()
	accepted.Attached.LogName = ourLog[:]
	b.responses <- accepted
	encoded, _ := json.Marshal(Config{Home: <-saved})
	h.cancel()
	h.wait()
	b.server.Stop()
	var next Config
	if err := json.Unmarshal(encoded, &next); err != nil || !slices.Equal(next.Home.Addresses, []string{b.addr}) {
		t.Fatalf("the next process gets %v, error %v", next.Home, err)
	}
	stranger := startFakeCoordinator(t, "127.0.0.1:0", b.gossip.AdvertisedAddress())
	startWorker(t, b.gossip.AdvertisedAddress(), func(c *Config) { c.Home = next.Home })
	if got := awaitRequest(t, stranger, matchAttach).GetExpectedLogName(); !bytes.Equal(got, ourLog[:]) {
		t.Errorf("the restarted worker expects the log %x, want %x", got, ourLog)
	}
}

// If a whole cluster restarts with an empty store, the joined coordinator may become the standby.
func TestHomeCluster_AcceptsNewStoreAfterStandbyRedirect(t *testing.T) {
	leader, standby := startFakeCoordinator(t, "127.0.0.1:0"), startFakeCoordinator(t, "127.0.0.1:0")
	standby.refusalErr = &api.Error{Code: api.NotLeader, Leader: leader.addr, Message: "this coordinator is a standby"}
	startWorker(t, standby.gossip.AdvertisedAddress(), func(c *Config) { c.Home.Log = ourLog })
	if got := awaitRequest(t, leader, matchAttach).GetExpectedLogName(); got != nil {
		t.Errorf("the worker expects the log %x, want none", got)
	}
}

// Another cluster may contact a new worker before the worker has reached the member that it joins.
func TestHomeCluster_IgnoresGossipBeforeJoin(t *testing.T) {
	log := newLogWatcher("coordinator found")
	h := startWorker(t, "127.0.0.1:1", func(c *Config) { c.Logger = log.logger() })
	startFakeCoordinator(t, "127.0.0.1:0", h.GossipAddr())
	<-log.seen
	if got := h.coordinatorFinder.candidateAddresses(); len(got) > 0 {
		t.Errorf("the worker dials %q", got)
	}
}

func TestHomeCluster_IsFoundThroughAnotherWorker(t *testing.T) {
	b := startFakeCoordinator(t, "127.0.0.1:0")
	first := startWorker(t, b.gossip.AdvertisedAddress())
	awaitRequest(t, b, matchAttach)
	startWorker(t, first.GossipAddr(), func(c *Config) { c.Name = "w2" })
	awaitRequest(t, b, func(r *workpb.SessionRequest) (any, bool) { return nil, r.GetAttach().GetWorker() == "w2" })
}

// The worker dials the token's host name only once it resolves, because a hanging lookup would delay the IP address.
// From then on, the name remains a candidate whatever the worker learns from gossip, redirects and attaches.
func TestHomeCluster_DialsTokenHostNameOnceItResolves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dnsAnswers := make(chan struct{})
		s := &Server{ownCertificate: must.Get(identity.OpenCertStore(t.TempDir(), nil))}
		s.config.TokenAddresses.Servers = []string{"10.0.0.1:7400", "head:7400"}
		s.tokenHostResolver.Resolver = func(context.Context, string) ([]netip.Addr, error) {
			<-dnsAnswers
			return []netip.Addr{netip.MustParseAddr("10.0.0.99")}, nil
		}
		v := newFinderFixture(t, "10.0.0.1:7401")
		v.tokenAddresses = s.tokenCoordinatorAddresses
		v.expectDialOrder("10.0.0.1")

		close(dnsAnswers)
		synctest.Wait()
		for i := range 2 * maxHomeAddresses {
			host := fmt.Sprint("10.0.1.", i)
			v.observeCoordinator(host, ourLog, uint64(i+1), gossip.Alive)
			v.RecordRedirect("10.0.0.1:7400", host+":7400")
			v.RecordAttach(host+":7400", ourLog[:], 1)
		}
		if got := v.candidateAddresses(); !slices.Contains(got, "head:7400") {
			t.Errorf("the worker dials %q, want the host name among them", got)
		}
	})
}

func TestAttach_RejoinsGossipOnlyAfterLeaderRestarts(t *testing.T) {
	for name, c := range map[string]struct {
		gossipAddress string // of the leader of term 2, if gossip reports it
		wantsRejoin   bool
	}{
		"a standby has taken over":                        {"10.0.0.2:7401", false},
		"gossip misses the new process":                   {"", true},
		"gossip reports both the old and the new process": {"10.0.0.1:7401", true},
	} {
		synctest.Test(t, func(t *testing.T) {
			v := newFinderFixture(t, "10.0.0.1:7401")
			var hasRejoined atomic.Bool
			v.rejoinGossip = func() { hasRejoined.Store(true) }
			v.observeCoordinator("10.0.0.1", ourLog, 1, gossip.Alive)
			v.RecordAttach("10.0.0.1:7400", ourLog[:], 2)
			if c.gossipAddress != "" {
				v.recordGossipMember(gossip.Member{
					Role: gossip.Coordinator, State: gossip.Alive, GossipAddress: c.gossipAddress, LeaderLogName: ourLog, LeaderTerm: 2,
				})
			}
			time.Sleep(time.Minute)
			if got := hasRejoined.Load(); got != c.wantsRejoin {
				t.Errorf("%s: the worker rejoins: %t, want %t", name, got, c.wantsRejoin)
			}
		})
	}
}
