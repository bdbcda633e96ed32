package server

import (
	"bytes"
	"cmp"
	"context"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/worker/agent"
)

// Connection settings.
const (
	// firstPause and longestPause bound the backoff after a failed dial. They are short, so that a
	// restarted coordinator is found quickly.
	firstPause, longestPause = 50 * time.Millisecond, time.Second
	// connectWithin is the dial timeout.
	connectWithin = 3 * time.Second
	// probeAfter is the idle time before a keepalive ping, and probeAnswer is the ping's timeout. The timeout is
	// long, because the ping may wait behind an upload. This does no harm, because the session's heartbeats detect
	// a silent coordinator sooner.
	probeAfter, probeAnswer = 10 * time.Second, 30 * time.Second
	// windowBytes is the HTTP/2 flow-control window.
	windowBytes = 4 << 20
)

// coordinators tracks the coordinators' addresses, which come from gossip or from the worker's token.
type coordinators struct {
	log       *slog.Logger
	creds     credentials.TransportCredentials
	arrivals  agent.Arrivals
	options   []grpc.DialOption
	fromToken func() []string
	tunneled  bool

	seeds       func() []netip.AddrPort // the resolved addresses of Config.JoinAddrs
	joined      func() bool             // see gossip.Gossip.Joined
	homeChanged func(Home)              // may be nil

	mu      sync.Mutex
	members map[process]gossip.Member
	home    Home
	// referred is the leader that a coordinator at a home address has named since the last attach.
	referred string
	// names maps the remote address of a connection to the host name and port by which it was dialed.
	names map[string]string
}

// process identifies a gossip member.
type process struct {
	name        string
	incarnation uint64
}

func newCoordinators(creds credentials.TransportCredentials, fromToken func() []string, log *slog.Logger) *coordinators {
	c := &coordinators{
		log: log, creds: creds, fromToken: fromToken,
		seeds: func() []netip.AddrPort { return nil }, joined: func() bool { return true },
		members: map[process]gossip.Member{}, names: map[string]string{},
	}
	c.options = []grpc.DialOption{
		grpc.WithContextDialer(c.dialTCP),
		grpc.WithDisableServiceConfig(),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: firstPause, Multiplier: 1.6, Jitter: 0.2, MaxDelay: longestPause},
			MinConnectTimeout: connectWithin,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: probeAfter, Timeout: probeAnswer, PermitWithoutStream: true}),
		grpc.WithStaticStreamWindowSize(windowBytes), grpc.WithStaticConnWindowSize(windowBytes),
		grpc.WithIdleTimeout(0),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(protocol.MaxMessageBytes), grpc.MaxCallSendMsgSize(protocol.MaxMessageBytes)),
	}
	return c
}

// dialTCP connects directly to an address. Unlike gRPC's own dialer, it ignores https_proxy, which is meant for
// traffic that leaves the cluster.
func (c *coordinators) dialTCP(ctx context.Context, address string) (net.Conn, error) {
	dialer := net.Dialer{KeepAlive: -1} // gRPC sends its own keepalive pings
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if err == nil && conn.RemoteAddr().String() != address {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.names[conn.RemoteAddr().String()] = address
	}
	return conn, err
}

// anyCoordinator is a placeholder address. It lets the other end of a tunnel choose the coordinator.
const anyCoordinator = "ssh"

// useTunnel makes all connections go through a tunnel.
func (c *coordinators) useTunnel(dial func(context.Context, string) (net.Conn, error)) {
	c.tunneled, c.options = true, append(c.options, grpc.WithContextDialer(dial))
}

// dial connects to the first coordinator that answers. It tries address first, if given, and then
// the known coordinators.
func (c *coordinators) dial(address string) (agent.Conn, error) {
	addresses := c.known()
	if address != "" {
		addresses = append([]string{address}, addresses...)
	}
	if len(addresses) == 0 {
		return nil, rpc.Errorf(api.Unavailable, "no coordinator is known yet")
	}
	return c.dialOnly(addresses...)
}

// dialOnly connects to the first of the addresses that answers.
func (c *coordinators) dialOnly(addresses ...string) (agent.Conn, error) {
	state := resolver.State{}
	for _, address := range addresses {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address})
	}
	r := manual.NewBuilderWithScheme("millrace")
	r.InitialState(state)
	return c.arrivals.NewClient(r.Scheme()+":///coordinators", c.creds, append(slices.Clone(c.options), grpc.WithResolvers(r))...)
}

// observe records a gossip update, and reports whether the member is a new leader of the worker's cluster.
func (c *coordinators) observe(m gossip.Member) (leads bool) {
	if m.Role != gossip.Coordinator {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	key := process{m.Name, m.Incarnation}
	before, known := c.members[key]
	if m.State == gossip.Left || m.State == gossip.Unknown {
		delete(c.members, key)
		return false
	}
	c.members[key] = m
	if !known && m.State == gossip.Alive {
		c.log.Info("coordinator found", "name", m.Name, "addresses", m.Addresses, "version", m.Version)
	}
	if m.State != gossip.Alive || m.Term <= before.Term {
		return false
	}
	foreign := leadsAnother(m, c.ownLog())
	if foreign {
		c.log.Warn("a coordinator uses a different store; the worker attaches to it only if it replaces the worker's own coordinator at the same address",
			"name", m.Name, "addresses", m.Addresses)
	}
	return !foreign
}

// known returns the addresses to dial, best first: the live leaders of the worker's log, the home addresses, and
// then all other coordinators except the leaders of other logs. Coordinators that gossip considers dead are included,
// because gossip may be wrong. The home addresses come in random order. With a fixed order, the worker might keep
// asking a standby that knows no reachable leader.
func (c *coordinators) known() []string {
	if c.tunneled {
		return []string{anyCoordinator}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	own := c.ownLog()
	if own == (gossip.LogName{}) && !c.joined() {
		// Whatever gossip has reported so far may come from another cluster.
		return shuffled(c.homeAddresses())
	}
	var leaders, others, addresses []string
	for _, m := range c.sorted() {
		switch {
		case isLiveLeader(m) && m.Log == own:
			leaders = slices.Concat(leaders, m.Addresses, shuffled(c.onJoinedHosts(m)))
		case !leadsAnother(m, own):
			others = append(others, m.Addresses...)
		}
	}
	for _, address := range slices.Concat(leaders, shuffled(c.homeAddresses()), others) {
		if !slices.Contains(addresses, address) {
			addresses = append(addresses, address)
		}
	}
	return addresses
}

// sorted returns the live coordinators and then the dead ones. In each group, leaders come before standbys, and the
// leaders of one log are ordered by descending term.
func (c *coordinators) sorted() []gossip.Member {
	return slices.SortedFunc(maps.Values(c.members), func(a, b gossip.Member) int {
		if dead := a.State == gossip.Dead; dead != (b.State == gossip.Dead) {
			return map[bool]int{true: 1, false: -1}[dead]
		}
		return cmp.Or(bytes.Compare(b.Log[:], a.Log[:]), cmp.Compare(b.Term, a.Term), strings.Compare(a.Name, b.Name))
	})
}

// onJoinedHosts returns the hosts of Config.JoinAddrs that may be a coordinator's, each with the coordinator's advertised
// port. A machine on several networks advertises only one of its addresses, which the worker may be unable to reach.
// Gossip doesn't report which member has answered at a joined address, so a host qualifies if the gossip port
// matches and no other coordinator advertises that address.
func (c *coordinators) onJoinedHosts(m gossip.Member) (addresses []string) {
	advertised, err := netip.ParseAddrPort(m.Gossip)
	if err != nil || len(m.Addresses) == 0 {
		return nil
	}
	_, port, _ := net.SplitHostPort(m.Addresses[0])
	members := c.sorted()
	for _, seed := range c.seeds() {
		taken := slices.ContainsFunc(members, func(other gossip.Member) bool { return other.Gossip == seed.String() })
		if seed == advertised || seed.Port() == advertised.Port() && !taken {
			addresses = append(addresses, net.JoinHostPort(seed.Addr().String(), port))
		}
	}
	return addresses
}

// shuffled shuffles a list in place, and returns it.
func shuffled(list []string) []string {
	rand.Shuffle(len(list), func(i, k int) { list[i], list[k] = list[k], list[i] })
	return list
}
