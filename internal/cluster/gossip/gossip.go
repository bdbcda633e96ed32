// Package gossip lets coordinators and workers discover each other and detect failures, using
// hashicorp/memberlist. It decides which address a member advertises, when a silent member is
// suspect or dead, and which keys are valid. It doesn't act on a failure: the coordinator
// combines gossip with the state of the worker's session (see docs/adr/0008-two-witnesses.md).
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
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/millrace/millrace/internal/base/connlimit"
)

// label is in every packet. It keeps other programs that use memberlist out of the cluster.
const label = "millrace/1"

// Gossip is this process's membership in the cluster.
type Gossip struct {
	config     Config
	profile    profile
	list       *memberlist.Memberlist
	listReader *listReader
	meta       atomic.Pointer[[]byte] // this member's encoded metadata
	table      table
	keys       *KeyFile // nil without keys
	warnings   connlimit.LogLimit
	log        *slog.Logger
	own        []netip.AddrPort // the advertised address, then the bound one
	changed    chan struct{}    // signals that a member joined, left or changed
	ended      chan struct{}    // signals that a member died or left

	seeds  atomic.Value // the result of Seeds
	joined atomic.Bool  // the result of Joined

	alive context.Context // when this context ends, Run stops and outgoing connections are closed
	end   context.CancelFunc

	mu     sync.Mutex // held while the memberlist is read, updated, left or shut down
	closed bool
}

// Start binds the ports and begins to answer other members. Call Run to join the cluster.
func Start(ctx context.Context, c Config) (*Gossip, error) {
	if err := c.check(); err != nil {
		return nil, fmt.Errorf("gossip: %w", err)
	}
	meta, err := encodeMeta(c.member(0, LogName{}))
	if err != nil {
		return nil, err
	}
	g := &Gossip{config: c, log: cmp.Or(c.Logger, slog.Default()), changed: make(chan struct{}, 1), ended: make(chan struct{}, 1)}
	g.meta.Store(&meta)
	if c.KeyFile != "" {
		g.keys, err = OpenKeys("gossip", c.KeyFile, g.log)
	} else if c.ReadKeys != nil {
		g.keys, err = openKeys("gossip", "", c.ReadKeys, g.log)
	}
	if err != nil {
		return nil, err
	}
	g.alive, g.end = context.WithCancel(context.WithoutCancel(ctx))
	if err := g.start(ctx); err != nil {
		g.end()
		return nil, err
	}
	return g, nil
}

func (g *Gossip) start(ctx context.Context) error {
	bind, advertised, err := g.config.addresses(ctx)
	if err != nil {
		return err
	}
	g.profile, err = profileOf(g.config.Profile, advertised.Addr().AsSlice())
	if err != nil {
		return err
	}
	c := *g.profile.base
	c.Logger = log.New(libraryLog{g}, "", 0)
	ports := g.config.Ports
	if ports == nil {
		if ports, err = bindPorts(bind); err != nil {
			return err
		}
	}
	t := newTransport(g.alive, ports, g.config.SameUser, g.log)
	port := ports.number()
	advertised = netip.AddrPortFrom(advertised.Addr(), cmp.Or(advertised.Port(), port))
	g.own = []netip.AddrPort{advertised, netip.AddrPortFrom(bind.Addr(), port)}
	c.Name = gossipName(g.config.Name, g.config.Incarnation)
	c.Label = label
	c.Transport = t
	c.BindPort = int(port)
	c.AdvertiseAddr = advertised.Addr().String()
	c.AdvertisePort = int(advertised.Port())
	c.EnableCompression = false // compression costs more than it saves on packets this small
	c.Delegate = delegate{g}
	c.Events = delegate{g}
	if g.keys != nil {
		c.Keyring = g.keys.ring
	}
	g.list, err = memberlist.Create(&c)
	if err != nil {
		t.Shutdown() //nolint:errcheck // it never fails
		return fmt.Errorf("gossip: %w", err)
	}
	g.listReader, err = newListReader(t, c.Keyring)
	if err != nil {
		g.list.Shutdown() //nolint:errcheck // err is the cause
		return fmt.Errorf("gossip: %w", err)
	}
	return nil
}

// Run keeps this member joined, reloads the keys and notifies watchers. It returns when ctx is
// done or after Leave, once its goroutines have ended. To leave gracefully, call Leave before
// cancelling ctx. Otherwise the other members consider this one dead.
func (g *Gossip) Run(ctx context.Context) error {
	defer context.AfterFunc(ctx, g.end)()
	j := &joiner{Gossip: g, answered: make(map[netip.AddrPort]time.Time)}
	j.targets, _ = parseTargets(g.config.Join) // this can't fail, because Start has validated the addresses
	var work sync.WaitGroup
	work.Go(func() { j.run(g.alive) })
	if g.keys != nil {
		work.Go(func() { g.keys.Follow(g.alive) })
	}
	g.watchList()
	work.Wait()
	return g.close()
}

// watchList keeps the member table up to date until gossip stops. It refreshes the table after each memberlist
// event. It also refreshes periodically, because memberlist sends no event when a member becomes suspect.
func (g *Gossip) watchList() {
	for {
		select {
		case <-g.alive.Done():
			return
		case <-g.changed:
		case <-time.After(g.refreshInterval()):
		}
		g.refresh()
	}
}

// refreshInterval returns the time between refreshes of the member table. For a coordinator, it is short enough not
// to miss a suspicion. Like the suspicion timeout, it grows with the size of the cluster. A worker doesn't act on
// suspicions, and refreshes only to drop the members that memberlist has forgotten.
func (g *Gossip) refreshInterval() time.Duration {
	if g.config.Role == Worker {
		return g.profile.base.GossipToTheDeadTime
	}
	scale := max(1, math.Log10(float64(g.list.NumMembers())))
	return time.Duration(scale * float64(g.profile.base.ProbeInterval))
}

// refresh copies memberlist's current state into the table.
func (g *Gossip) refresh() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closed {
		return
	}
	nodes, err := g.listReader.read()
	if err != nil {
		g.warn("can't read the gossip member list", "error", err.Error())
		return
	}
	if g.table.update(g.decode(nodes), g.log) {
		wake(g.ended)
	}
}

// decode converts memberlist's nodes to Members, keyed by gossipName. It skips this process, and nodes with
// invalid metadata.
func (g *Gossip) decode(nodes []*memberlist.Node) map[string]Member {
	members := make(map[string]Member, len(nodes))
	for _, n := range nodes {
		if m, err := memberOf(n); err == nil {
			members[n.Name] = m
		} else {
			g.warn("member ignored: its metadata is missing or from a newer version", "member", n.Name+" at "+n.Address())
		}
	}
	delete(members, gossipName(g.config.Name, g.config.Incarnation))
	return members
}

// pushPull exchanges member lists with the member at the given address.
func (g *Gossip) pushPull(a netip.AddrPort) error {
	if _, err := g.list.Join([]string{a.String()}); err != nil {
		if one := errors.Unwrap(err); one != nil {
			return one // strip memberlist's multi-error heading
		}
		return err
	}
	g.refresh() // refresh now, because the joiner reads the table right after this call
	return nil
}

// Members returns all other known members, sorted by name and incarnation. Members that died
// or left stay in the list for some time.
func (g *Gossip) Members() []Member { return g.table.list() }

// Watch calls f once for every known member, and later for every change, one call at a time. When gossip forgets a
// member that died or left, f is called with that member's State set to Unknown. A worker may miss that a member
// is Suspect. f must not block or call methods of g other than Seeds.
func (g *Gossip) Watch(f func(Member)) { g.table.watch(f) }

// Seeds returns the addresses to which Config.Join last resolved. The caller must not modify them.
func (g *Gossip) Seeds() []netip.AddrPort {
	seeds, _ := g.seeds.Load().([]netip.AddrPort)
	return seeds
}

// Joined reports whether this member has ever reached a seed, or has none to reach. Until then, the known members
// may all belong to another cluster, which has contacted this address because one of its members used to have it.
func (g *Gossip) Joined() bool { return g.joined.Load() }

// Addr returns this member's advertised gossip address as "host:port".
func (g *Gossip) Addr() string { return g.own[0].String() }

// Lead announces that this coordinator is the leader of the given log in the given term. Term 0 announces that it
// is not the leader. Lead doesn't wait for other members to learn this.
func (g *Gossip) Lead(term uint64, log LogName) {
	meta, err := encodeMeta(g.config.member(term, log))
	if err != nil {
		// This can't happen: the term and the log name have fixed sizes, and Start has checked that the metadata
		// fits.
		panic("gossip: " + err.Error())
	}
	g.meta.Store(&meta)
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.closed {
		g.list.UpdateNode(time.Nanosecond) //nolint:errcheck // it always times out: we don't wait for the broadcast
	}
}

// Leave announces a graceful exit and ends Run. It waits at most the given time for the
// announcement to be sent.
func (g *Gossip) Leave(within time.Duration) error {
	g.mu.Lock()
	if g.closed {
		g.mu.Unlock()
		return nil
	}
	err := g.list.Leave(within)
	g.mu.Unlock()
	if err != nil {
		err = fmt.Errorf("leave the cluster: no member was notified within %v", within)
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
	g.end()
	g.listReader.close()
	return g.list.Shutdown()
}

// delegate supplies this member's metadata to memberlist, and receives memberlist's events. Memberlist holds its
// lock during an event, so the handlers do nothing but wake watchList.
type delegate struct{ g *Gossip }

// NodeMeta returns this member's encoded metadata.
func (d delegate) NodeMeta(int) []byte { return *d.g.meta.Load() }

func (d delegate) NotifyJoin(*memberlist.Node) { wake(d.g.changed) }

func (d delegate) NotifyLeave(*memberlist.Node) { wake(d.g.changed) }

func (d delegate) NotifyUpdate(*memberlist.Node) { wake(d.g.changed) }

func (d delegate) NotifyMsg([]byte) {}

func (d delegate) GetBroadcasts(int, int) [][]byte { return nil }

func (d delegate) LocalState(bool) []byte { return nil }

func (d delegate) MergeRemoteState([]byte, bool) {}

// wake signals a channel without blocking.
func wake(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
