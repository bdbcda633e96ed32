package gossip

import (
	"fmt"
	"net"
	"strings"
	"testing"

	"github.com/hashicorp/memberlist"
)

func TestMembership_WorkerIgnoresOtherWorkers(t *testing.T) {
	t.Parallel()
	c := startMember(t, "c", func(c *Config) { c.Role = Coordinator })
	startMember(t, "other", func(cfg *Config) { cfg.Role, cfg.SeedAddresses = Worker, []string{c.AdvertisedAddress()} })
	c.awaitState("other", Alive)

	// The list that w receives from its seed contains the other worker.
	log := newLogBuffer()
	w := startMember(t, "w", func(cfg *Config) {
		cfg.Role, cfg.SeedAddresses, cfg.Logger = Worker, []string{c.AdvertisedAddress()}, newTestLogger(t, log)
	})
	w.awaitState("c", Alive)
	w.stop()

	if members := w.Members(); len(members) != 1 {
		t.Errorf("the worker's members are %v, want only the coordinator", members)
	}
	if text := strings.Join(log.lines, ""); strings.Contains(text, "name=other") || !strings.Contains(text, "name=c") {
		t.Errorf("the worker must log the coordinator and no other worker:\n%s", text)
	}
}

// Reading memberlist's state copies the whole list, so only a change that the member follows may cause a refresh.
func TestMembership_RefreshesOnlyForFollowedMembers(t *testing.T) {
	for _, c := range []struct {
		self, changed Role
		wantRefresh   bool
	}{{Worker, Worker, false}, {Worker, Coordinator, true}, {Coordinator, Worker, true}} {
		g := &Gossip{config: Config{Role: c.self}, memberChanged: make(chan struct{}, 1)}
		node := newTestNode(t, c.changed, 1)
		memberlistDelegate{g}.NotifyJoin(node)
		memberlistDelegate{g}.NotifyUpdate(node)
		memberlistDelegate{g}.NotifyLeave(node)
		if got := len(g.memberChanged) > 0; got != c.wantRefresh {
			t.Errorf("a %s refreshes after the change of a %s: %t, want %t", c.self, c.changed, got, c.wantRefresh)
		}
	}
}

// newTestNode returns a node with a name and metadata of realistic sizes.
func newTestNode(t *testing.T, role Role, number int) *memberlist.Node {
	meta, err := encodeMetadata(Member{Role: role, Slots: 64, Zone: "eu-central-1a", Version: "v0.1.0 (0123456789abcdef0123456789abcdef)"})
	if err != nil {
		t.Fatal(err)
	}
	name := formatNodeName(fmt.Sprintf("ip-10-0-100-%04d.eu-central-1.compute.internal-a1b2c3", number), 1800000000000000000)
	return &memberlist.Node{Name: name, Addr: net.IPv4(127, 1, byte(number>>8), byte(number)), Port: 1, Meta: meta}
}
