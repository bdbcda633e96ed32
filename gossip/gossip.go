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
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"
)

// label is in every packet. It keeps other programs that use memberlist out of the fleet.
const label = "millrace/1"

// Gossip is this process's membership in the fleet.
type Gossip struct {
	config      Config
	profile     profile
	list        *memberlist.Memberlist
	listReader  *listReader
	delegate    delegate
	table       *table
	keys        *KeyFile // nil without keys
	warnings    *warnLimiter
	log         *slog.Logger
	own         []netip.AddrPort // the advertised address, then the bound one
	changed     chan struct{}    // signals that a member joined, left or changed
	ended       chan struct{}    // signals that a member died or left
	cancelDials context.CancelFunc
	done        chan struct{} // closed by close

	mu     sync.Mutex // held while list is read, updated, left or shut down
	closed bool
}

// Start binds the ports and answers other members. Run joins the fleet.
func Start(ctx context.Context, c Config) (*Gossip, error) {
	if c.Logger == nil {
		c.Logger = slog.Default()
	}
	if err := c.check(); err != nil {
		return nil, fmt.Errorf("gossip: %w", err)
	}
	meta, err := encodeMeta(c.member(0))
	if err != nil {
		return nil, err
	}
	g := &Gossip{
		config: c, log: c.Logger, warnings: &warnLimiter{},
		changed: make(chan struct{}, 1), ended: make(chan struct{}, 1), done: make(chan struct{}),
		table: &table{self: gossipName(c.Name, c.Incarnation), log: c.Logger},
	}
	g.delegate.meta.Store(&meta)
	if c.KeyFile != "" {
		if g.keys, err = OpenKeys("gossip", c.KeyFile, g.log); err != nil {
			return nil, err
		}
	}
	if err := g.start(ctx); err != nil {
		return nil, err
	}
	return g, nil
}

func (g *Gossip) start(ctx context.Context) error {
	endpoint, err := g.config.endpoint(ctx)
	if err != nil {
		return err
	}
	if g.profile, err = profileOf(g.config.Profile, endpoint.advertised.AsSlice()); err != nil {
		return err
	}
	logger := newLibraryLog(g.log, g.warnings)
	dials, cancelDials := context.WithCancel(context.WithoutCancel(ctx))
	g.cancelDials = cancelDials
	t, port, err := listen(dials, endpoint.bind, endpoint.bindPort, logger, g.log)
	if err != nil {
		cancelDials()
		return err
	}
	endpoint.bindPort = port
	if endpoint.advertisedPort == 0 {
		endpoint.advertisedPort = port
	}
	g.own = []netip.AddrPort{
		netip.AddrPortFrom(endpoint.advertised, endpoint.advertisedPort), netip.AddrPortFrom(endpoint.bind, port),
	}
	if err := g.create(t, endpoint); err != nil {
		cancelDials()
		t.Shutdown() //nolint:errcheck // it never fails
		return err
	}
	return nil
}

func (g *Gossip) create(t *transport, p endpoint) (err error) {
	c := *g.profile.base
	c.Name = g.table.self
	c.Label = label
	c.Transport = t
	c.BindPort = int(p.bindPort)
	c.AdvertiseAddr, c.AdvertisePort = p.advertised.String(), int(p.advertisedPort)
	c.EnableCompression = false // it costs more than it saves on packets this small
	c.Delegate = &g.delegate
	c.Events = events{g}
	c.Logger = newLibraryLog(g.log, g.warnings)
	if g.keys != nil {
		c.Keyring = g.keys.ring
	}
	if g.list, err = memberlist.Create(&c); err != nil {
		return fmt.Errorf("gossip: %w", err)
	}
	if g.listReader, err = newListReader(t, c.Keyring); err != nil {
		g.list.Shutdown() //nolint:errcheck // err is the cause
		return fmt.Errorf("gossip: %w", err)
	}
	return nil
}

// Run keeps this member joined, reloads the keys and notifies watchers. It returns when ctx is
// done or after Leave, once its goroutines have ended. To leave gracefully, call Leave before
// cancelling ctx. Otherwise the other members consider this one dead.
func (g *Gossip) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(ctx, g.cancelDials)() // don't wait for the TCP timeout
	var work sync.WaitGroup
	work.Go(func() { g.joiner().run(ctx, g.ended) })
	if g.keys != nil {
		work.Go(func() { g.keys.Follow(ctx) })
	}
	g.watchList(ctx)
	cancel()
	work.Wait()
	return g.close()
}

// watchList refreshes the table until ctx is done or the membership ends. It does so after
// each memberlist event, and periodically, because suspicions have no event.
func (g *Gossip) watchList(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-g.done:
			return
		case <-g.changed:
		case <-time.After(g.refreshInterval()):
		}
		g.refresh()
	}
}

// refreshInterval is short enough to see a suspicion before it ends. Like the suspicion
// timeout, it grows with the size of the fleet.
func (g *Gossip) refreshInterval() time.Duration {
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
		g.warnings.warn(g.log, "can't read the gossip member list", "error", err.Error())
		return
	}
	if g.table.update(nodes) {
		wake(g.ended)
	}
}

func (g *Gossip) joiner() *joiner {
	targets, _ := parseTargets(g.config.Join) // Start has checked it
	return &joiner{
		role: g.config.Role, targets: targets, resolve: g.config.Resolve, profile: g.profile, table: g.table,
		warnings: g.warnings, log: g.log, answered: make(map[netip.AddrPort]time.Time),
		pushPull: g.pushPull,
		isSelf:   func(a netip.AddrPort) bool { return slices.Contains(g.own, a) },
	}
}

// pushPull exchanges member lists with the member at a.
func (g *Gossip) pushPull(a netip.AddrPort) error {
	if _, err := g.list.Join([]string{a.String()}); err != nil {
		if one := errors.Unwrap(err); one != nil {
			return one // strip memberlist's multi-error heading
		}
		return err
	}
	g.refresh() // the joiner reads the table next
	return nil
}

// Members returns all other known members, sorted by name and incarnation. Members that died
// or left stay in the list for some time.
func (g *Gossip) Members() []Member { return g.table.list() }

// Watch calls f for every known member now, and for every change later, one call at a time.
// When gossip forgets a member that died or left, f gets it with the opinion Unknown. f must
// not block or call methods of g.
func (g *Gossip) Watch(f func(Member)) { g.table.watch(f) }

// Addr returns this member's advertised gossip address as "host:port".
func (g *Gossip) Addr() string { return g.own[0].String() }

// Lead announces that this coordinator is the leader in a term. Term 0 announces that it
// isn't. Lead doesn't wait for other members to learn it.
func (g *Gossip) Lead(term uint64) {
	meta, err := encodeMeta(g.config.member(term))
	if err != nil {
		panic("gossip: " + err.Error()) // the term has a fixed size, and Start has checked that it fits
	}
	g.delegate.meta.Store(&meta)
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
		err = fmt.Errorf("leave the fleet: no member was notified within %v", within)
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
	g.cancelDials()
	g.listReader.close()
	err := g.list.Shutdown()
	close(g.done)
	return err
}

// delegate implements memberlist.Delegate. Only the metadata is used.
type delegate struct{ meta atomic.Pointer[[]byte] }

// NodeMeta returns this member's encoded metadata.
func (d *delegate) NodeMeta(int) []byte { return *d.meta.Load() }

func (d *delegate) NotifyMsg([]byte) {}

func (d *delegate) GetBroadcasts(int, int) [][]byte { return nil }

func (d *delegate) LocalState(bool) []byte { return nil }

func (d *delegate) MergeRemoteState([]byte, bool) {}

// events implements memberlist.EventDelegate. Memberlist holds its lock during these calls, so
// they only wake watchList.
type events struct{ g *Gossip }

func (e events) NotifyJoin(*memberlist.Node) { wake(e.g.changed) }

func (e events) NotifyLeave(*memberlist.Node) { wake(e.g.changed) }

func (e events) NotifyUpdate(*memberlist.Node) { wake(e.g.changed) }

// wake signals a channel without blocking.
func wake(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
