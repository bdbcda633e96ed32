package gossip

import (
	"cmp"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/millrace/millrace/internal/base/connlimit"
)

// table holds the known members, and the callbacks that watch them for changes.
type table struct {
	mu       sync.Mutex        // also held while watchers are called
	members  map[string]Member // by gossipName
	watchers []func(Member)
	logLimit connlimit.LogLimit
}

// update replaces the members, logs the changes and notifies the watchers. It reports whether a
// member died or left.
func (t *table) update(now map[string]Member, log *slog.Logger) (someEnded bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	var changes []Member
	for name, old := range t.members {
		if _, ok := now[name]; !ok {
			old.State = Unknown
			changes = append(changes, old)
		}
	}
	for name, m := range now {
		if old, ok := t.members[name]; !ok || !same(old, m) {
			changes = append(changes, m)
		}
	}
	t.members = now
	slices.SortFunc(changes, byName)
	for _, m := range changes {
		someEnded = someEnded || m.ended()
		t.logChange(m, log)
		for _, f := range t.watchers {
			f(m)
		}
	}
	return someEnded
}

// logChange logs each state of a member at most once a minute. On a starved machine, members suspect each other
// and refute that many times a second.
func (t *table) logChange(m Member, log *slog.Logger) {
	message := "member " + m.State.String()
	suppressed, ok := t.logLimit.Allow(message+gossipName(m.Name, m.Incarnation), time.Now())
	if !ok {
		return
	}
	if suppressed > 0 {
		log = log.With("suppressed", suppressed)
	}
	log.Info(message, "name", m.Name, "incarnation", m.Incarnation, "role", m.Role, "gossip", m.Gossip)
}

func (m Member) ended() bool { return m.State == Dead || m.State == Left }

func same(a, b Member) bool {
	return a.State == b.State && a.Gossip == b.Gossip && a.Role == b.Role && a.Term == b.Term && a.Log == b.Log && a.Slots == b.Slots &&
		a.Zone == b.Zone && a.Version == b.Version && slices.Equal(a.Addresses, b.Addresses)
}

func byName(a, b Member) int {
	return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Incarnation, b.Incarnation))
}

func memberOf(n *memberlist.Node) (m Member, err error) {
	m.Name, m.Incarnation, err = splitName(n.Name)
	if err != nil {
		return Member{}, err
	}
	if err := decodeMeta(n.Meta, &m); err != nil {
		return Member{}, err
	}
	m.Gossip = n.Address()
	m.State = stateOf(n.State)
	return m, nil
}

func stateOf(s memberlist.NodeStateType) State {
	switch s {
	case memberlist.StateAlive:
		return Alive
	case memberlist.StateSuspect:
		return Suspect
	case memberlist.StateLeft:
		return Left
	}
	return Dead
}

// watch adds a watcher and calls it for every known member.
func (t *table) watch(f func(Member)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.watchers = append(t.watchers, f)
	for _, m := range slices.SortedFunc(maps.Values(t.members), byName) {
		f(m)
	}
}

func (t *table) list() []Member {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.SortedFunc(maps.Values(t.members), byName)
}

// aliveByAddress maps each known gossip address to whether a member there is alive or suspect.
func (t *table) aliveByAddress() map[string]bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	alive := make(map[string]bool)
	for _, m := range t.members {
		alive[m.Gossip] = alive[m.Gossip] || !m.ended()
	}
	return alive
}

// deadAddresses returns the gossip addresses of the dead members that a member with the given role should contact.
// A coordinator contacts all dead members. A worker contacts only dead coordinators.
func (t *table) deadAddresses(role Role) (dead []netip.AddrPort) {
	alive := t.aliveByAddress()
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, m := range t.members {
		matters := role == Coordinator || m.Role == Coordinator
		if a, err := netip.ParseAddrPort(m.Gossip); err == nil && matters && m.State == Dead && !alive[m.Gossip] {
			dead = append(dead, a)
		}
	}
	return dead
}
