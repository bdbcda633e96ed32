package gossip

import (
	"cmp"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"

	"github.com/hashicorp/memberlist"
)

// table holds the known members and the watchers of their changes.
type table struct {
	self string // this process's gossipName
	log  *slog.Logger

	mu       sync.Mutex
	members  map[string]Member // by gossipName
	invalid  map[string]bool   // members with invalid metadata that have been logged
	watchers []func(Member)

	notifying sync.Mutex // serializes the calls of watchers
}

// update replaces the members with memberlist's current list and notifies the watchers of
// changes. It reports whether a member died or left.
func (t *table) update(nodes []*memberlist.Node) (someEnded bool) {
	t.notifying.Lock()
	defer t.notifying.Unlock()
	changes, watchers := t.merge(nodes)
	for _, m := range changes {
		someEnded = someEnded || m.ended()
		t.log.Info("member "+m.Opinion.String(), "name", m.Name, "incarnation", m.Incarnation, "role", m.Role, "gossip", m.Gossip)
		for _, f := range watchers {
			f(m)
		}
	}
	return someEnded
}

func (t *table) merge(nodes []*memberlist.Node) (changes []Member, watchers []func(Member)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := t.read(nodes)
	for name, old := range t.members {
		if _, ok := now[name]; !ok {
			old.Opinion = Unknown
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
	return changes, t.watchers
}

func (m Member) ended() bool { return m.Opinion == Dead || m.Opinion == Left }

func same(a, b Member) bool {
	return a.Opinion == b.Opinion && a.Gossip == b.Gossip && a.Role == b.Role && a.Term == b.Term && a.Slots == b.Slots &&
		a.Zone == b.Zone && a.Version == b.Version && slices.Equal(a.Addresses, b.Addresses)
}

func byName(a, b Member) int {
	return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Incarnation, b.Incarnation))
}

// read decodes memberlist's nodes, except this process. It skips nodes with invalid metadata.
func (t *table) read(nodes []*memberlist.Node) map[string]Member {
	members := make(map[string]Member, len(nodes))
	invalid := make(map[string]bool)
	for _, n := range nodes {
		if n.Name == t.self {
			continue
		}
		m, err := memberOf(n)
		if err == nil {
			members[n.Name] = m
			continue
		}
		if invalid[n.Name] = true; !t.invalid[n.Name] {
			t.log.Warn("member ignored: its metadata is missing or from a newer version", "name", n.Name, "gossip", n.Address())
		}
	}
	t.invalid = invalid
	return members
}

func memberOf(n *memberlist.Node) (m Member, err error) {
	if m.Name, m.Incarnation, err = splitName(n.Name); err != nil {
		return Member{}, err
	}
	if err := decodeMeta(n.Meta, &m); err != nil {
		return Member{}, err
	}
	m.Gossip = net.JoinHostPort(n.Addr.String(), strconv.Itoa(int(n.Port)))
	m.Opinion = opinionOf(n.State)
	return m, nil
}

func opinionOf(s memberlist.NodeStateType) Opinion {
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
	t.notifying.Lock()
	defer t.notifying.Unlock()
	known := t.list()
	t.mu.Lock()
	t.watchers = append(slices.Clone(t.watchers), f)
	t.mu.Unlock()
	for _, m := range known {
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

// deadAddresses returns the gossip addresses of the dead members that a member of this role
// should contact. A coordinator contacts all members, and a worker only coordinators.
func (t *table) deadAddresses(role Role) (dead []netip.AddrPort) {
	alive := t.aliveByAddress()
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, m := range t.members {
		matters := role == Coordinator || m.Role == Coordinator
		if a, err := netip.ParseAddrPort(m.Gossip); err == nil && matters && m.Opinion == Dead && !alive[m.Gossip] {
			dead = append(dead, a)
		}
	}
	return dead
}
