// Package gossip lets coordinators and workers discover each other and detect failures, using
// hashicorp/memberlist. It decides which address a member advertises, when a silent member is
// suspect or dead, and which keys are valid. It doesn't act on a failure: the coordinator
// combines gossip with the state of the worker's session (see docs/design.md#failures).
//
// # Keys
//
// A key file has one key per line: 16, 24 or 32 bytes in base64 or hex. Empty lines and lines
// that start with # are ignored. The first key encrypts, and all keys decrypt.
//
// The file is reloaded when it changes, so keys rotate without a restart. Finish each of these
// steps on all members before the next: add the new key as the second line; move it to the
// first line; remove the old key.
package gossip

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"math"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/millrace/millrace/internal/base/connlimit"
)

// This file contains the life cycle of a member:
//
//  1. Start binds the sockets and creates the memberlist instance, which answers other members from then on.
//  2. Run contacts the seeds (see seedJoiner), and keeps copying memberlist's state into the member table, from which
//     Members and Watch are served.
//  3. Leave announces a graceful exit. If Run is cancelled instead, the other members declare this one dead.
//
// A seed is a configured address through which a member joins the cluster. A node is memberlist's record of a member.

// packetLabel is in every packet. It keeps other programs that use memberlist out of the cluster.
const packetLabel = "millrace/1"

// Gossip is this process's membership in the cluster.
type Gossip struct {
	config            Config
	timing            timingProfile
	memberlist        *memberlist.Memberlist
	memberStateReader *memberStateReader
	encodedMetadata   atomic.Pointer[[]byte] // this member's encoded metadata
	members           memberTable
	keys              *KeyFile // nil without keys
	warningLogLimit   connlimit.LogLimiter
	logger            *slog.Logger
	ownAddresses      []netip.AddrPort // the advertised address, then the bound one
	memberChanged     chan struct{}    // signals that a member joined, left or changed
	memberDeparted    chan struct{}    // signals that a member died or left
	rejoinRequested   chan struct{}    // see Rejoin

	resolvedSeeds atomic.Value // a []netip.AddrPort; see Seeds
	hasJoined     atomic.Bool  // see HasJoined

	lifetime context.Context // when this context ends, Run stops and outgoing connections are closed
	stop     context.CancelFunc

	mu     sync.Mutex // held while the memberlist is read, updated, left or shut down
	closed bool
}

// Start binds the ports and begins to answer other members. Call Run to join the cluster.
func Start(ctx context.Context, c Config) (*Gossip, error) {
	if err := c.validate(); err != nil {
		return nil, fmt.Errorf("gossip: %w", err)
	}
	meta, err := encodeMetadata(c.toMember(0, LogName{}))
	if err != nil {
		return nil, err
	}

	g := &Gossip{
		config:          c,
		logger:          cmp.Or(c.Logger, slog.Default()),
		memberChanged:   make(chan struct{}, 1),
		memberDeparted:  make(chan struct{}, 1),
		rejoinRequested: make(chan struct{}, 1),
	}
	g.encodedMetadata.Store(&meta)
	if c.KeyFile != "" {
		g.keys, err = OpenKeyFile("gossip", c.KeyFile, g.logger)
	} else if c.ReadKeys != nil {
		g.keys, err = newKeyFile("gossip", "", c.ReadKeys, g.logger)
	}
	if err != nil {
		return nil, err
	}

	g.lifetime, g.stop = context.WithCancel(context.WithoutCancel(ctx))
	if err := g.startMemberlist(ctx); err != nil {
		g.stop()
		return nil, err
	}
	return g, nil
}

// maxSentPacketBytes limits a gossip packet, so that it fits into IPv6's smallest MTU of 1,280 bytes together with
// its headers. Some overlay networks have this MTU, and drop fragments.
const maxSentPacketBytes = 1200

// startMemberlist binds the sockets, unless they are already bound, and starts memberlist and its state reader.
func (g *Gossip) startMemberlist(ctx context.Context) error {
	bind, advertised, err := g.config.resolveAddresses(ctx)
	if err != nil {
		return err
	}
	g.timing, err = selectTimingProfile(g.config.TimingProfile, g.config.Role, advertised.Addr().AsSlice())
	if err != nil {
		return err
	}

	sockets := g.config.BoundSockets
	if sockets == nil {
		if sockets, err = bindTCPAndUDP(bind); err != nil {
			return err
		}
	}
	t := newTransport(g.lifetime, sockets, g.config.RequireSameUser, g.logger)
	port := sockets.port()
	advertised = netip.AddrPortFrom(advertised.Addr(), cmp.Or(advertised.Port(), port))
	g.ownAddresses = []netip.AddrPort{advertised, netip.AddrPortFrom(bind.Addr(), port)}

	c := *g.timing.memberlistConfig
	c.Logger = log.New(memberlistLogWriter{g}, "", 0)
	c.Name = formatNodeName(g.config.Name, g.config.Incarnation)
	c.Label = packetLabel
	c.Transport = t
	c.BindPort = int(port)
	c.AdvertiseAddr = advertised.Addr().String()
	c.AdvertisePort = int(advertised.Port())
	c.UDPBufferSize = maxSentPacketBytes
	c.EnableCompression = false // compression costs more than it saves on packets this small
	c.Delegate = memberlistDelegate{g}
	c.Events = memberlistDelegate{g}
	if g.keys != nil {
		c.Keyring = g.keys.keyring
	}

	g.memberlist, err = memberlist.Create(&c)
	if err != nil {
		t.Shutdown() //nolint:errcheck // it never fails
		return fmt.Errorf("gossip: %w", err)
	}

	g.memberStateReader, err = newMemberStateReader(t, c.Keyring)
	if err != nil {
		g.memberlist.Shutdown() //nolint:errcheck // err is the cause
		return fmt.Errorf("gossip: %w", err)
	}
	return nil
}

// Run keeps this member joined, reloads the keys and notifies watchers. It returns when ctx is
// done or after Leave, once its goroutines have ended. To leave gracefully, call Leave before
// cancelling ctx. Otherwise the other members consider this one dead.
func (g *Gossip) Run(ctx context.Context) error {
	defer context.AfterFunc(ctx, g.stop)()

	seeds, _ := parseSeedTargets(g.config.SeedAddresses) // Start has validated the addresses
	joiner := &seedJoiner{Gossip: g, configuredSeeds: seeds, lastContactAt: make(map[netip.AddrPort]time.Time)}
	joiner.optionalResolver.Resolver = g.config.Resolver
	var work sync.WaitGroup
	work.Go(func() { joiner.run(g.lifetime) })
	if g.keys != nil {
		work.Go(func() { g.keys.ReloadOnChange(g.lifetime) })
	}

	g.refreshMembersLoop()
	work.Wait()
	return g.close()
}

// refreshMembersLoop keeps the member table up to date until gossip stops. It refreshes the table after each memberlist
// event about a followed member. It also refreshes periodically, because memberlist sends no event when it suspects or
// forgets a member. A worker doesn't act on suspicions, so it skips that refresh while its members are all alive.
func (g *Gossip) refreshMembersLoop() {
	for {
		select {
		case <-g.lifetime.Done():
			return
		case <-g.memberChanged:
		case <-time.After(g.refreshInterval()):
			if g.config.Role == Worker && g.members.areAllAlive() {
				continue
			}
		}
		g.refreshMembers()
	}
}

// refreshInterval returns the time between refreshes of the member table. For a coordinator, it is short enough not
// to miss a suspicion. Like the suspicion timeout, it grows with the size of the cluster. A worker
// refreshes only to drop the members that memberlist has forgotten.
func (g *Gossip) refreshInterval() time.Duration {
	if g.config.Role == Worker {
		return g.timing.memberlistConfig.GossipToTheDeadTime
	}
	scale := max(1, math.Log10(float64(g.memberlist.NumMembers())))
	return time.Duration(scale * float64(g.timing.memberlistConfig.ProbeInterval))
}

// refreshMembers copies memberlist's current state into the table.
func (g *Gossip) refreshMembers() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closed {
		return
	}

	nodes, err := g.memberStateReader.readNodes()
	if err != nil {
		g.warnRateLimited("can't read the gossip member list", "error", err.Error())
		return
	}
	anyDeparted := g.members.update(g.decodeMembers(nodes), g.logger)
	if anyDeparted {
		signalWithoutBlocking(g.memberDeparted)
	}
}

// decodeMembers converts memberlist's nodes to Members, keyed by formatNodeName. It skips this process, the members
// that it doesn't follow, and nodes with invalid metadata.
func (g *Gossip) decodeMembers(nodes []*memberlist.Node) map[string]Member {
	members := make(map[string]Member)
	for _, n := range nodes {
		member, err := memberFromNode(n)
		if err != nil {
			g.warnRateLimited("member ignored: its metadata is missing or from a newer version", "member", n.Name+" at "+n.Address())
			continue
		}
		if g.followsMember(member) {
			members[n.Name] = member
		}
	}
	delete(members, formatNodeName(g.config.Name, g.config.Incarnation))
	return members
}

// followsMember reports whether this process keeps a member in its table, and logs the member's changes. A coordinator
// follows everyone. A worker follows only the coordinators and its seeds, which seedJoiner needs. If workers followed
// each other, every change would make each of them copy the whole list, and a fleet that is short of CPU would never
// settle.
func (g *Gossip) followsMember(m Member) bool {
	if g.config.Role == Coordinator || m.Role == Coordinator {
		return true
	}
	address, _ := netip.ParseAddrPort(m.GossipAddress)
	return slices.Contains(g.Seeds(), address)
}

// exchangeMemberLists exchanges member lists with the member at the given address.
func (g *Gossip) exchangeMemberLists(a netip.AddrPort) error {
	if _, err := g.memberlist.Join([]string{a.String()}); err != nil {
		if cause := errors.Unwrap(err); cause != nil {
			return cause // strip memberlist's multi-error heading
		}
		return err
	}
	g.refreshMembers() // refresh now, because the joiner reads the table right after this call
	return nil
}

// Members returns all other known members, sorted by name and incarnation. Members that died
// or left stay in the list for some time. A worker knows only the coordinators and its seeds.
func (g *Gossip) Members() []Member { return g.members.sortedMembers() }

// Watch calls f once for every known member, and later for every change, one call at a time. When gossip forgets a
// member that died or left, f is called with that member's State set to Unknown. A worker may miss that a member
// is Suspect. f must not block or call methods of g other than Seeds.
func (g *Gossip) Watch(f func(Member)) { g.members.addWatcher(f) }

// Seeds returns the addresses to which Config.SeedAddresses last resolved. The caller must not modify them.
func (g *Gossip) Seeds() []netip.AddrPort {
	seeds, _ := g.resolvedSeeds.Load().([]netip.AddrPort)
	return seeds
}

// HasJoined reports whether this member has ever reached a seed, or has none to reach. Until then, the known members
// may all belong to another cluster, which has contacted this address because one of its members used to have it.
func (g *Gossip) HasJoined() bool { return g.hasJoined.Load() }

// AdvertisedAddress returns this member's advertised gossip address as "host:port".
func (g *Gossip) AdvertisedAddress() string { return g.ownAddresses[0].String() }

// AnnounceLeadership announces that this coordinator is the leader of the given log in the given term. Term 0 announces
// that it is not the leader. It doesn't wait for other members to learn this.
func (g *Gossip) AnnounceLeadership(term uint64, log LogName) {
	meta, err := encodeMetadata(g.config.toMember(term, log))
	if err != nil {
		// This can't happen: the term and the log name have fixed sizes, and Start has checked that the metadata
		// fits.
		panic("gossip: " + err.Error())
	}
	g.encodedMetadata.Store(&meta)

	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.closed {
		g.memberlist.UpdateNode(time.Nanosecond) //nolint:errcheck // it always times out: we don't wait for the broadcast
	}
}

// Leave announces a graceful exit and ends Run. It waits at most the given time for the
// announcement to be sent.
func (g *Gossip) Leave(timeout time.Duration) error {
	g.mu.Lock()
	if g.closed {
		g.mu.Unlock()
		return nil
	}
	err := g.memberlist.Leave(timeout)
	g.mu.Unlock()

	if err != nil {
		err = fmt.Errorf("leave the cluster: no member was notified within %v", timeout)
	}
	return errors.Join(err, g.close())
}

// close ends the membership without notifying other members.
func (g *Gossip) close() error {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closed {
		return nil
	}
	g.closed = true
	g.stop()
	g.memberStateReader.close()
	return g.memberlist.Shutdown()
}
