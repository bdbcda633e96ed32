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

// memberTable holds the known members, and the callbacks that watch them for changes. Gossip.refreshMembers passes it
// complete snapshots of memberlist's state, and the table derives the changes by comparing each with the previous one.
type memberTable struct {
	mu         sync.Mutex        // also held while watchers are called
	byNodeName map[string]Member // see formatNodeName
	watchers   []func(Member)
	logLimit   connlimit.LogLimiter
}

// update replaces the members, logs the changes and notifies the watchers. It reports whether a
// member died or left.
func (t *memberTable) update(latest map[string]Member, log *slog.Logger) (anyDeparted bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	var changes []Member
	for name, old := range t.byNodeName {
		if _, ok := latest[name]; !ok {
			old.State = Unknown // memberlist has forgotten the member
			changes = append(changes, old)
		}
	}
	for name, m := range latest {
		if old, ok := t.byNodeName[name]; !ok || !equalMembers(old, m) {
			changes = append(changes, m)
		}
	}
	t.byNodeName = latest

	slices.SortFunc(changes, compareMembers)
	for _, m := range changes {
		anyDeparted = anyDeparted || m.isDeadOrLeft()
		t.logChange(m, log)
		for _, f := range t.watchers {
			f(m)
		}
	}
	return anyDeparted
}

// logChange logs each state of a member at most once a minute. On a starved machine, members suspect each other
// and refute that many times a second.
func (t *memberTable) logChange(m Member, log *slog.Logger) {
	message := "member " + m.State.String()
	suppressed, ok := t.logLimit.Allow(message+formatNodeName(m.Name, m.Incarnation), time.Now())
	if !ok {
		return
	}

	if suppressed > 0 {
		log = log.With("suppressed", suppressed)
	}
	log.Info(message, "name", m.Name, "incarnation", m.Incarnation, "role", m.Role, "gossip", m.GossipAddress)
}

// addWatcher adds a watcher and calls it for every known member.
func (t *memberTable) addWatcher(f func(Member)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.watchers = append(t.watchers, f)
	for _, m := range slices.SortedFunc(maps.Values(t.byNodeName), compareMembers) {
		f(m)
	}
}

func (t *memberTable) sortedMembers() []Member {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.SortedFunc(maps.Values(t.byNodeName), compareMembers)
}

func (t *memberTable) areAllAlive() bool {
	return !slices.ContainsFunc(t.sortedMembers(), func(m Member) bool { return m.State != Alive })
}

// aliveByAddress maps each known gossip address to whether a member there is alive or suspect.
func (t *memberTable) aliveByAddress() map[string]bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	alive := make(map[string]bool)
	for _, m := range t.byNodeName {
		alive[m.GossipAddress] = alive[m.GossipAddress] || !m.isDeadOrLeft()
	}
	return alive
}

// deadAddressesToContact returns the gossip addresses of the dead members whose address no live member uses.
func (t *memberTable) deadAddressesToContact() (dead []netip.AddrPort) {
	alive := t.aliveByAddress()
	t.mu.Lock()
	defer t.mu.Unlock()

	for _, m := range t.byNodeName {
		isAddressReused := alive[m.GossipAddress] // for example, by the member's next incarnation
		if m.State != Dead || isAddressReused {
			continue
		}
		if address, err := netip.ParseAddrPort(m.GossipAddress); err == nil {
			dead = append(dead, address)
		}
	}
	return dead
}

func (m Member) isDeadOrLeft() bool { return m.State == Dead || m.State == Left }

// equalMembers reports whether two snapshots of the same member are equal.
func equalMembers(a, b Member) bool {
	return a.State == b.State && a.Role == b.Role &&
		a.LeaderTerm == b.LeaderTerm && a.LeaderLogName == b.LeaderLogName &&
		a.Slots == b.Slots && a.Zone == b.Zone && a.Version == b.Version &&
		a.GossipAddress == b.GossipAddress && slices.Equal(a.GRPCAddresses, b.GRPCAddresses)
}

func compareMembers(a, b Member) int {
	return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Incarnation, b.Incarnation))
}

func memberFromNode(n *memberlist.Node) (m Member, err error) {
	m.Name, m.Incarnation, err = parseNodeName(n.Name)
	if err != nil {
		return Member{}, err
	}
	if err := decodeMetadata(n.Meta, &m); err != nil {
		return Member{}, err
	}
	m.GossipAddress = n.Address()
	m.State = stateFromMemberlist(n.State)
	return m, nil
}

func stateFromMemberlist(s memberlist.NodeStateType) State {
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
