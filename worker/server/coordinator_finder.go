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

// A worker has to find the leader among coordinators that fail over, move and restart. coordinatorFinder collects
// their addresses from gossip and from the worker's token. For each dial, candidateAddresses ranks them, and gRPC
// connects to the first that answers. If that is a standby, it redirects the worker to the leader.
//
// A cluster is identified by the name of its log, and the home log is that of the worker's own cluster. Home addresses
// are those that the worker was given or has attached at. home_cluster.go explains why both matter.

// Connection settings.
const (
	// minDialBackoff and maxDialBackoff bound the backoff after a failed dial. They are short, so that a
	// restarted coordinator is found quickly.
	minDialBackoff, maxDialBackoff = 50 * time.Millisecond, time.Second
	// dialTimeout limits each attempt to connect.
	dialTimeout = 3 * time.Second
	// keepaliveInterval is the idle time before a keepalive ping, and keepaliveTimeout is the ping's timeout. The
	// timeout is long, because the ping may wait behind an upload. This does no harm, because the session's heartbeats
	// detect a silent coordinator sooner.
	keepaliveInterval, keepaliveTimeout = 10 * time.Second, 30 * time.Second
	// http2WindowBytes is the HTTP/2 flow-control window.
	http2WindowBytes = 4 << 20
)

// coordinatorFinder tracks the coordinators' addresses, which come from gossip or from the worker's token.
type coordinatorFinder struct {
	logger          *slog.Logger
	creds           credentials.TransportCredentials
	activityTracker agent.ConnActivityTracker
	dialOptions     []grpc.DialOption
	tokenAddresses  func() []string
	isTunneled      bool

	joinAddresses        func() []netip.AddrPort // the resolved addresses of Config.Join
	hasJoinedGossip      func() bool             // see gossip.Gossip.HasJoined
	rejoinGossip         func()                  // see gossip.Gossip.Rejoin
	onHomeClusterChanged func(HomeCluster)       // may be nil

	mu            sync.Mutex
	gossipMembers map[memberKey]gossip.Member
	homeCluster   HomeCluster
	// leaderAddressFromRedirect is the leader that a coordinator at a home address has named since the last attach.
	leaderAddressFromRedirect string
	// dialedHostByRemoteAddr maps the remote address of a connection to the host name and port by which it was dialed.
	dialedHostByRemoteAddr map[string]string
}

// memberKey identifies a gossip member.
type memberKey struct {
	name        string
	incarnation uint64
}

func newCoordinatorFinder(creds credentials.TransportCredentials, tokenAddresses func() []string, log *slog.Logger) *coordinatorFinder {
	c := &coordinatorFinder{
		logger:                 log,
		creds:                  creds,
		tokenAddresses:         tokenAddresses,
		joinAddresses:          func() []netip.AddrPort { return nil },
		hasJoinedGossip:        func() bool { return true },
		rejoinGossip:           func() {},
		gossipMembers:          map[memberKey]gossip.Member{},
		dialedHostByRemoteAddr: map[string]string{},
	}

	c.dialOptions = []grpc.DialOption{
		grpc.WithContextDialer(c.dialTCP),
		grpc.WithDisableServiceConfig(),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: minDialBackoff, Multiplier: 1.6, Jitter: 0.2, MaxDelay: maxDialBackoff},
			MinConnectTimeout: dialTimeout,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: keepaliveInterval, Timeout: keepaliveTimeout, PermitWithoutStream: true}),
		grpc.WithStaticStreamWindowSize(http2WindowBytes), grpc.WithStaticConnWindowSize(http2WindowBytes),
		grpc.WithIdleTimeout(0),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(protocol.MaxMessageBytes), grpc.MaxCallSendMsgSize(protocol.MaxMessageBytes)),
	}
	return c
}

// dialTCP connects directly to an address. Unlike gRPC's own dialer, it ignores https_proxy, which is meant for
// traffic that leaves the cluster.
func (c *coordinatorFinder) dialTCP(ctx context.Context, address string) (net.Conn, error) {
	dialer := net.Dialer{KeepAlive: -1} // gRPC sends its own keepalive pings
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}

	if remote := conn.RemoteAddr().String(); remote != address {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.dialedHostByRemoteAddr[remote] = address
	}
	return conn, nil
}

// tunnelPlaceholderAddress is a placeholder address. It lets the other end of a tunnel choose the coordinator.
const tunnelPlaceholderAddress = "ssh"

// useTunnel makes all connections go through a tunnel.
func (c *coordinatorFinder) useTunnel(dial func(context.Context, string) (net.Conn, error)) {
	c.isTunneled = true
	c.dialOptions = append(c.dialOptions, grpc.WithContextDialer(dial))
}

// dialAnyCoordinator connects to the first coordinator that answers. It tries address first, if given, and then
// the known coordinators.
func (c *coordinatorFinder) dialAnyCoordinator(address string) (agent.Conn, error) {
	addresses := c.candidateAddresses()
	if address != "" {
		addresses = append([]string{address}, addresses...)
	}
	if len(addresses) == 0 {
		return nil, rpc.Errorf(api.Unavailable, "no coordinator is known yet")
	}
	return c.dialAddresses(addresses...)
}

// dialAddresses connects to the first of the addresses that answers.
func (c *coordinatorFinder) dialAddresses(addresses ...string) (agent.Conn, error) {
	state := resolver.State{}
	for _, address := range addresses {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address})
	}
	builder := manual.NewBuilderWithScheme("millrace")
	builder.InitialState(state)

	options := append(slices.Clone(c.dialOptions), grpc.WithResolvers(builder))
	return c.activityTracker.NewClient(builder.Scheme()+":///coordinators", c.creds, options...)
}

// recordGossipMember records a gossip update, and reports whether the member is a new leader of the worker's cluster.
func (c *coordinatorFinder) recordGossipMember(m gossip.Member) (isNewLeader bool) {
	if m.Role != gossip.Coordinator {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()

	key := memberKey{name: m.Name, incarnation: m.Incarnation}
	before, known := c.gossipMembers[key]
	if m.State == gossip.Left || m.State == gossip.Unknown {
		delete(c.gossipMembers, key)
		return false
	}
	c.gossipMembers[key] = m
	if !known && m.State == gossip.Alive {
		c.logger.Info("coordinator found", "name", m.Name, "addresses", m.GRPCAddresses, "version", m.Version)
	}

	if m.State != gossip.Alive || m.LeaderTerm <= before.LeaderTerm {
		return false
	}
	if leadsOtherCluster(m, c.homeClusterLogName()) {
		c.logger.Warn("a coordinator uses a different store; the worker attaches to it only if it replaces the worker's own coordinator at the same address",
			"name", m.Name, "addresses", m.GRPCAddresses)
		return false
	}
	return true
}

// candidateAddresses returns the addresses to dial, best first: the live leaders of the worker's log, the home
// addresses, and then all other coordinators except the leaders of other logs. Coordinators that gossip considers dead
// are included, because gossip may be wrong. The home addresses come in random order. With a fixed order, the worker
// might keep asking a standby that knows no reachable leader.
func (c *coordinatorFinder) candidateAddresses() []string {
	if c.isTunneled {
		return []string{tunnelPlaceholderAddress}
	}
	c.mu.Lock()
	defer c.mu.Unlock()

	homeLog := c.homeClusterLogName()
	if homeLog == (gossip.LogName{}) && !c.hasJoinedGossip() {
		// Whatever gossip has reported so far may come from another cluster.
		return shuffleInPlace(c.homeClusterAddresses())
	}

	var leaders, others []string
	for _, m := range c.membersByPreference() {
		switch {
		case isLiveLeader(m) && m.LeaderLogName == homeLog:
			leaders = slices.Concat(leaders, m.GRPCAddresses, shuffleInPlace(c.addressesViaJoinHosts(m)))
		case !leadsOtherCluster(m, homeLog):
			others = append(others, m.GRPCAddresses...)
		}
	}

	var addresses []string
	for _, address := range slices.Concat(leaders, shuffleInPlace(c.homeClusterAddresses()), others) {
		if !slices.Contains(addresses, address) {
			addresses = append(addresses, address)
		}
	}
	return addresses
}

// membersByPreference returns the live coordinators and then the dead ones. In each group, leaders come before
// standbys, and the leaders of one log are ordered by descending term.
func (c *coordinatorFinder) membersByPreference() []gossip.Member {
	return slices.SortedFunc(maps.Values(c.gossipMembers), func(a, b gossip.Member) int {
		aIsDead, bIsDead := a.State == gossip.Dead, b.State == gossip.Dead
		switch {
		case aIsDead && !bIsDead:
			return 1
		case bIsDead && !aIsDead:
			return -1
		}
		return cmp.Or(
			bytes.Compare(b.LeaderLogName[:], a.LeaderLogName[:]),
			cmp.Compare(b.LeaderTerm, a.LeaderTerm),
			strings.Compare(a.Name, b.Name),
		)
	})
}

// addressesViaJoinHosts returns the hosts of Config.Join that may be a coordinator's, each with the coordinator's
// advertised port. A machine on several networks advertises only one of its addresses, which the worker may be unable
// to reach. Gossip doesn't report which member has answered at a joined address, so a host qualifies if the gossip port
// matches and no other coordinator advertises that address.
func (c *coordinatorFinder) addressesViaJoinHosts(m gossip.Member) (addresses []string) {
	advertised, err := netip.ParseAddrPort(m.GossipAddress)
	if err != nil || len(m.GRPCAddresses) == 0 {
		return nil
	}
	_, port, _ := net.SplitHostPort(m.GRPCAddresses[0])

	members := c.membersByPreference()
	for _, seed := range c.joinAddresses() {
		taken := slices.ContainsFunc(members, func(other gossip.Member) bool { return other.GossipAddress == seed.String() })
		mayBeSameMachine := seed.Port() == advertised.Port() && !taken
		if seed == advertised || mayBeSameMachine {
			addresses = append(addresses, net.JoinHostPort(seed.Addr().String(), port))
		}
	}
	return addresses
}

// shuffleInPlace shuffles a list in place, and returns it.
func shuffleInPlace(list []string) []string {
	rand.Shuffle(len(list), func(i, k int) { list[i], list[k] = list[k], list[i] })
	return list
}

// A worker rejoins gossip at a random time in this range after an attach, so that a large fleet doesn't do so at once.
const minRejoinDelay, maxRejoinDelay = time.Second, 10 * time.Second

// rejoinIfLeaderHasRestarted contacts the gossip seeds if the leader of a term may be a new process that knows no members.
// That is the case if gossip doesn't report the leader, or still reports an earlier process at its address.
func (c *coordinatorFinder) rejoinIfLeaderHasRestarted(term uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	leaderAddress, processesByAddress := "", map[string]int{}
	for _, m := range c.gossipMembers {
		processesByAddress[m.GossipAddress]++
		if m.LeaderLogName == c.homeCluster.Log && m.LeaderTerm >= term {
			leaderAddress = m.GossipAddress
		}
	}
	if processesByAddress[leaderAddress] != 1 {
		c.rejoinGossip()
	}
}
