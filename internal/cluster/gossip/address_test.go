package gossip

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"testing"
)

func TestAdvertisedHost_PrefersFlagsOverRouteToSeed(t *testing.T) {
	var resolve Resolver = func(_ context.Context, host string) ([]netip.Addr, error) {
		if host == "here.example" {
			return []netip.Addr{netip.MustParseAddr("::ffff:127.0.0.9")}, nil
		}
		return nil, errors.New("no such host")
	}
	for _, c := range []struct {
		advertise, bind string
		join            []string
		want            string
	}{
		{"10.1.2.3:7", ":0", nil, "10.1.2.3"},
		{"10.1.2.3", ":0", nil, "10.1.2.3"},
		{"worker.example:7", "127.0.0.1:0", nil, "worker.example"},
		{"fd00::7", ":0", nil, "fd00::7"},
		{"[fd00::7]:7", ":0", nil, "fd00::7"},
		{"", "127.0.0.5:0", []string{"10.9.9.9:7"}, "127.0.0.5"},
		{"", "host.example:0", nil, "host.example"},
		{"", "0.0.0.0:0", []string{"127.0.0.1:7"}, "127.0.0.1"},
		{"", ":0", []string{"nowhere.example:7", "here.example:7"}, "127.0.0.1"},
		{"", "[::]:0", []string{"127.0.0.1:7"}, "127.0.0.1"},
	} {
		if got, err := resolve.advertisedHost(t.Context(), c.advertise, c.bind, c.join, nil); err != nil || got != c.want {
			t.Errorf("%q on %s to %v: got %s, %v; want %s", c.advertise, c.bind, c.join, got, err, c.want)
		}
	}
	for _, bad := range [][2]string{{":7", ":0"}, {"", "nowhere"}, {"h:99999", ":0"}} {
		if got, err := resolve.advertisedHost(t.Context(), bad[0], bad[1], nil, nil); err == nil {
			t.Errorf("%v: got %s, want an error", bad, got)
		}
	}
}

func TestAdvertisedHost_RejectsMalformedSeed(t *testing.T) {
	_, err := AdvertisedHost(t.Context(), "", ":0", []string{"127.0.0.1:7", "foo"})
	if err == nil || !strings.Contains(err.Error(), `join "foo" is not HOST:PORT`) {
		t.Errorf("got %v, want an error about the seed foo", err)
	}
}

// Without any hint, AdvertisedHost returns an address that this machine can listen on.
func TestAdvertisedHost_DefaultsToAddressOfThisMachine(t *testing.T) {
	host, err := AdvertisedHost(t.Context(), "", ":0", nil)
	if err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("tcp", net.JoinHostPort(host, "0"))
	if err != nil {
		t.Fatalf("this machine can't listen on %s: %v", host, err)
	}
	l.Close()
}

func TestAdvertisedHost_PrefersPrivateIPv4(t *testing.T) {
	order := []string{"::1", "2001:db8::1", "fd00::1", "203.0.113.5", "10.0.0.1"}
	for i := range order[1:] {
		if reachabilityRank(netip.MustParseAddr(order[i])) >= reachabilityRank(netip.MustParseAddr(order[i+1])) {
			t.Errorf("%s ranks at least as high as %s", order[i], order[i+1])
		}
	}
}

func TestAdvertisedAddresses_IncludeIPv4AndIPv6(t *testing.T) {
	own := []netip.Addr{}
	for _, a := range []string{"127.0.0.1", "::1", "fe80::1", "2001:db8::1", "fd00::1", "203.0.113.5", "10.0.0.1"} {
		own = append(own, netip.MustParseAddr(a))
	}
	four, six := own[5:], own[1:5]
	for _, c := range []struct {
		advertise, bind string
		own             []netip.Addr
		want            string
	}{
		{"", ":0", own, "[10.0.0.1 fd00::1]"},
		{"", "[::]:0", own, "[10.0.0.1 fd00::1]"},
		{"", "0.0.0.0:0", own, "[10.0.0.1]"},
		{"", "10.0.0.1:0", own, "[10.0.0.1]"},
		{"", "[fd00::1]:0", own, "[fd00::1]"},
		{"mill.example", ":0", own, "[mill.example]"},
		{"", ":0", four, "[10.0.0.1]"},
		{"", ":0", six, "[fd00::1]"},
		{"", ":0", own[:3], "[127.0.0.1]"},
	} {
		got, err := advertisedHosts(t.Context(), c.advertise, c.bind, c.own)
		if err != nil || fmt.Sprint(got) != c.want {
			t.Errorf("%q on %s: got %v, %v; want %s", c.advertise, c.bind, got, err, c.want)
		}
	}
}

// The advertised addresses use the port from the advertise argument. If that port is absent or 0, they use the
// listening port.
func TestAdvertisedAddresses_DefaultToListeningPort(t *testing.T) {
	for _, c := range []struct{ advertise, bind, want string }{
		{"example.org", "[::]:70", "example.org:70"},
		{"example.org:443", "[::]:70", "example.org:443"},
		{"example.org:0", "[::]:70", "example.org:70"},
		{"fd00::1", "[::]:70", "[fd00::1]:70"},
		{"[fd00::1]:443", "[::]:70", "[fd00::1]:443"},
		{"", "127.0.0.5:70", "127.0.0.5:70"},
	} {
		got, err := AdvertisedAddresses(t.Context(), c.advertise, c.bind)
		if err != nil || len(got) != 1 || got[0] != c.want {
			t.Errorf("%q on %s: got %v, %v; want %s", c.advertise, c.bind, got, err, c.want)
		}
	}
	for _, c := range [][2]string{{"", "nowhere"}, {"example.org:https", ":70"}, {":443", ":70"}} {
		if got, err := AdvertisedAddresses(t.Context(), c[0], c[1]); err == nil {
			t.Errorf("%q: got %v, want an error", c, got)
		}
	}
}

// A wildcard listener advertises at most one address per IP family.
func TestAdvertisedAddresses_AtMostOnePerIPFamily(t *testing.T) {
	for listen, most := range map[string]int{"[::]:7": 2, "0.0.0.0:7": 1, "127.0.0.1:7": 1, "[::1]:7": 1} {
		got, err := AdvertisedAddresses(t.Context(), "", listen)
		if err != nil || len(got) < 1 || len(got) > most {
			t.Errorf("on %s: got %q, %v; want 1 to %d addresses", listen, got, err, most)
		}
		for _, address := range got {
			a, err := netip.ParseAddrPort(address)
			if err != nil || a.Addr().IsUnspecified() || a.Port() != 7 {
				t.Errorf("on %s: got %q, want specific addresses with port 7", listen, got)
			}
		}
	}
}

func TestTimingProfile_DefaultsToLocalOnLoopback(t *testing.T) {
	for address, isLocal := range map[string]bool{"127.0.0.1": true, "::1": true, "10.0.0.1": false} {
		p, err := selectTimingProfile("", Coordinator, net.ParseIP(address))
		if err != nil || (p.maxJoinBackoff == localTimingProfile().maxJoinBackoff) != isLocal {
			t.Errorf("%s: got the error %v or the wrong profile; want local = %v", address, err, isLocal)
		}
	}
	for _, name := range []string{"lan", "wan", "local"} {
		if _, err := selectTimingProfile(name, Coordinator, nil); err != nil {
			t.Error(err)
		}
	}
}
