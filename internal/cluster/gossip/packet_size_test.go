package gossip

import (
	"bytes"
	"errors"
	"net"
	"os"
	"strings"
	"testing"
	"time"
)

// Members repeat their news only a few times, and to random peers, so the observer can miss it. The test then starts over.
func TestGossip_PacketsFitSmallestIPv6MTU(t *testing.T) {
	t.Parallel()
	for deadline := time.Now().Add(eventTimeout); !observeNewsOfJoin(t); {
		t.Log("the observer has missed the news")
		if time.Now().After(deadline) {
			t.FailNow()
		}
	}
}

// observeNewsOfJoin starts a cluster, and checks the size of each packet that one of its members receives. It reports
// whether the packets mentioned the last member twice.
func observeNewsOfJoin(t *testing.T) bool {
	const maxPayloadBytes = 1280 - 40 - 8 // without the headers of IPv6 and UDP
	observer, err := net.ListenUDP("udp", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer observer.Close()

	// The news of all three members exceeds the limit, but would fit into a packet of memberlist's default size.
	zoneOf := func(name string) string { return strings.Repeat(name, 320) }
	a := startMember(t, "a", func(c *Config) { c.Zone = zoneOf("a") })
	start := func(name, advertised string) {
		startMember(t, name, func(c *Config) {
			c.Zone, c.AdvertiseAddress, c.SeedAddresses = zoneOf(name), advertised, []string{a.ownAddresses[0].String()}
		})
		a.awaitState(name, Alive)
	}
	start("b", observer.LocalAddr().String())
	start("c", "")

	observer.SetReadDeadline(time.Now().Add(3 * time.Second))
	packet := make([]byte, 1<<16)
	for mentions := 0; mentions < 2; {
		n, err := observer.Read(packet)
		if errors.Is(err, os.ErrDeadlineExceeded) {
			return false
		}
		if err != nil || n > maxPayloadBytes {
			t.Fatalf("got a packet of %d bytes, want at most %d: %v", n, maxPayloadBytes, err)
		}
		mentions += bytes.Count(packet[:n], []byte(zoneOf("c")))
	}
	return true
}
