package server

import (
	"bytes"
	"encoding/json"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/credentials/insecure"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/cluster/gossip"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Go reads the proxy variables once per process, so t.Setenv might come too late.
func init() { os.Setenv("HTTPS_PROXY", "http://127.0.0.1:1") }

var ourLog, otherLog, noLog = gossip.LogName{1}, gossip.LogName{2}, gossip.LogName{}

// view is a worker's view of coordinators that all use the default ports.
type view struct {
	*coordinators
	t *testing.T
}

func joining(t *testing.T, seed string) view {
	c := newCoordinators(insecure.NewCredentials(), new(Server).tokenServers, quiet())
	c.seeds = func() []netip.AddrPort { return []netip.AddrPort{netip.MustParseAddrPort(seed)} }
	return view{c, t}
}

func (v view) sees(host string, log gossip.LogName, term uint64, state gossip.State) (leads bool) {
	return v.observe(gossip.Member{
		Name: host, Role: gossip.Coordinator, Gossip: host + ":7401", Addresses: []string{host + ":7400"}, Log: log, Term: term, State: state,
	})
}

func (v view) dials(hosts string) {
	v.t.Helper()
	if got := strings.ReplaceAll(strings.Join(v.known(), " "), ":7400", ""); got != hosts {
		v.t.Errorf("the worker dials %q, want %q", got, hosts)
	}
}

func (v view) requires(address string, log []byte) {
	v.t.Helper()
	if got := v.RequiredLog(address); !bytes.Equal(got, log) {
		v.t.Errorf("at %s, the worker requires the log %x, want %x", address, got, log)
	}
}

func TestHomeIsKeptWhenGossipMixes(t *testing.T) {
	v := joining(t, "10.0.0.1:7401")
	v.sees("10.0.0.9", otherLog, 7, gossip.Alive)
	v.sees("10.0.0.1", ourLog, 1, gossip.Alive)
	v.dials("10.0.0.1")
	v.Attached("10.0.0.1:7400", ourLog[:])
	if v.sees("10.0.0.9", otherLog, 8, gossip.Alive) {
		t.Error("the worker follows a term of another log")
	}
	v.sees("10.0.0.1", ourLog, 1, gossip.Unknown)
	v.dials("10.0.0.1")
	v.Redirected("10.0.0.8:7400", "10.0.0.9:7400") // by the other cluster's standby
	v.requires("10.0.0.9:7400", ourLog[:])

	// A standby takes over, or the coordinator has moved with its store.
	if !v.sees("10.0.0.2", ourLog, 2, gossip.Alive) {
		t.Error("the worker doesn't follow the next term of its log")
	}
	v.dials("10.0.0.2 10.0.0.1")
	v.requires("10.0.0.1:7400", ourLog[:]) // the other cluster may reuse the old address
}

func TestHomeAddressMayGetAnotherStore(t *testing.T) {
	v := joining(t, "10.0.0.5:7403") // another worker
	v.sees("10.0.0.1", ourLog, 5, gossip.Alive)
	v.dials("10.0.0.1")
	v.requires("10.0.0.1:7400", nil)
	v.Attached("10.0.0.1:7400", ourLog[:])
	v.sees("10.0.0.1", otherLog, 1, gossip.Alive)
	v.dials("10.0.0.1")
	v.requires("10.0.0.1:7400", nil)
	v.requires("10.0.0.1:7500", ourLog[:])

	// A restored store has the same log, and repeats earlier terms.
	v.sees("10.0.0.1", ourLog, 2, gossip.Alive)
	if !v.sees("10.0.0.2", ourLog, 3, gossip.Alive) {
		t.Error("the worker doesn't follow a failover after a restore")
	}
}

func TestHomeStandbyNamesTheCluster(t *testing.T) {
	v := joining(t, "10.0.0.1:7401")
	v.sees("10.0.0.1", noLog, 0, gossip.Alive)
	v.sees("10.0.0.2", ourLog, 1, gossip.Alive)
	v.sees("10.0.0.9", otherLog, 7, gossip.Alive)
	v.dials("10.0.0.1 10.0.0.9 10.0.0.2")
	v.Redirected("10.0.0.1:7400", "10.0.0.2:7400")
	v.dials("10.0.0.2 10.0.0.1")
}

func TestHomeIncludesTheJoinedHost(t *testing.T) {
	v := joining(t, "10.0.0.1:7401")
	v.sees("172.17.0.1", ourLog, 1, gossip.Alive)
	v.dials("10.0.0.1 172.17.0.1")
	v.Attached("10.0.0.1:7400", ourLog[:])
	v.dials("172.17.0.1 10.0.0.1")
}

// The worker ignores https_proxy, and remembers a coordinator by the name that it has dialed.
func TestHomeIsDialedDirectly(t *testing.T) {
	b := open(t, "127.0.0.1:0")
	v := joining(t, "10.0.0.5:7403")
	// 0.0.0.0 reaches this machine, but unlike 127.0.0.1, it is not exempt from proxies.
	name := strings.Replace(b.addr, "127.0.0.1", "0.0.0.0", 1)
	conn, err := v.dial(name)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if _, err := workpb.NewWorkerServiceClient(conn).Session(t.Context()); err != nil {
		t.Fatal(err)
	}
	v.Attached(b.addr, ourLog[:])
	v.dials(name)
	v.requires(b.addr, nil)
}

func TestHomeSurvivesARestart(t *testing.T) {
	b := open(t, "127.0.0.1:0")
	saved := make(chan Home, 1)
	h := start(t, b.gossip.Addr(), func(c *Config) { c.HomeChanged = func(home Home) { saved <- home } })
	hear(t, b, attach)
	accepted := answer()
	accepted.Attached.Log = ourLog[:]
	b.says <- accepted
	encoded, _ := json.Marshal(Config{Home: <-saved})
	h.cancel()
	h.wait()
	b.server.Stop()
	var next Config
	if err := json.Unmarshal(encoded, &next); err != nil || !slices.Equal(next.Home.Addresses, []string{b.addr}) {
		t.Fatalf("the next process gets %v, error %v", next.Home, err)
	}
	stranger := open(t, "127.0.0.1:0", b.gossip.Addr())
	start(t, b.gossip.Addr(), func(c *Config) { c.Home = next.Home })
	if got := hear(t, stranger, attach).GetRequiredLog(); !bytes.Equal(got, ourLog[:]) {
		t.Errorf("the restarted worker requires the log %x, want %x", got, ourLog)
	}
}

// If a whole cluster restarts with an empty store, the joined coordinator may become the standby.
func TestHomeStandbyRedirectsToAnotherStore(t *testing.T) {
	leader, standby := open(t, "127.0.0.1:0"), open(t, "127.0.0.1:0")
	standby.refuse = &api.Error{Code: api.NotLeader, Leader: leader.addr, Message: "this coordinator stands by"}
	start(t, standby.gossip.Addr(), func(c *Config) { c.Home.Log = ourLog })
	if got := hear(t, leader, attach).GetRequiredLog(); got != nil {
		t.Errorf("the worker requires the log %x, want none", got)
	}
}

// Another cluster may contact a new worker before the worker has reached the member that it joins.
func TestHomeIsNotTheFirstClusterToCall(t *testing.T) {
	log := newWatched("coordinator found")
	h := start(t, "127.0.0.1:1", func(c *Config) { c.Logger = log.logger() })
	open(t, "127.0.0.1:0", h.GossipAddr())
	<-log.seen
	if got := h.coordinators.known(); len(got) > 0 {
		t.Errorf("the worker dials %q", got)
	}
}

func TestHomeIsFoundThroughAnotherWorker(t *testing.T) {
	b := open(t, "127.0.0.1:0")
	first := start(t, b.gossip.Addr())
	hear(t, b, attach)
	start(t, first.GossipAddr(), func(c *Config) { c.Name = "w2" })
	hear(t, b, func(r *workpb.SessionRequest) (any, bool) { return nil, r.GetAttach().GetWorker() == "w2" })
}
