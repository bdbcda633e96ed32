package server

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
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

	mu      sync.Mutex
	members map[process]gossip.Member
	term    uint64 // the latest term with a known leader
}

// process identifies a gossip member.
type process struct {
	name        string
	incarnation uint64
}

func newCoordinators(creds credentials.TransportCredentials, fromToken func() []string, log *slog.Logger) *coordinators {
	return &coordinators{log: log, creds: creds, fromToken: fromToken, members: map[process]gossip.Member{}, options: []grpc.DialOption{
		grpc.WithDisableServiceConfig(),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: firstPause, Multiplier: 1.6, Jitter: 0.2, MaxDelay: longestPause},
			MinConnectTimeout: connectWithin,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: probeAfter, Timeout: probeAnswer, PermitWithoutStream: true}),
		grpc.WithStaticStreamWindowSize(windowBytes), grpc.WithStaticConnWindowSize(windowBytes),
		grpc.WithIdleTimeout(0),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(protocol.MaxMessageBytes), grpc.MaxCallSendMsgSize(protocol.MaxMessageBytes)),
	}}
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

// observe records a gossip update, and reports whether the member is a new leader.
func (c *coordinators) observe(m gossip.Member) (leads bool) {
	if m.Role != gossip.Coordinator {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	key := process{m.Name, m.Incarnation}
	_, known := c.members[key]
	if m.Opinion == gossip.Left || m.Opinion == gossip.Unknown {
		delete(c.members, key)
		return false
	}
	c.members[key] = m
	if !known && m.Opinion == gossip.Alive {
		c.log.Info("coordinator found", "name", m.Name, "addresses", m.Addresses, "version", m.Version)
	}
	leads = m.Opinion == gossip.Alive && m.Term > c.term
	c.term = max(c.term, m.Term)
	return leads
}

// known returns the coordinators' addresses, with the latest leader first. Coordinators that gossip considers dead
// come after the live ones; they are included because gossip may be wrong. The token's addresses come last, in
// random order. With a fixed order, the worker might keep asking a standby that knows no reachable leader.
func (c *coordinators) known() []string {
	if c.tunneled {
		return []string{anyCoordinator}
	}
	others := c.fromToken()
	c.mu.Lock()
	defer c.mu.Unlock()
	members := slices.SortedFunc(maps.Values(c.members), func(a, b gossip.Member) int {
		if dead := a.Opinion == gossip.Dead; dead != (b.Opinion == gossip.Dead) {
			return map[bool]int{true: 1, false: -1}[dead]
		}
		return cmp.Or(cmp.Compare(b.Term, a.Term), strings.Compare(a.Name, b.Name))
	})
	var addresses []string
	for _, m := range members {
		addresses = append(addresses, m.Addresses...)
	}
	for _, i := range rand.Perm(len(others)) {
		if !slices.Contains(addresses, others[i]) {
			addresses = append(addresses, others[i])
		}
	}
	return addresses
}
