package gossip

import (
	"context"
	"errors"
	"io"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// partitionProxy forwards UDP and TCP to a member. While it is partitioned, it drops all traffic.
type partitionProxy struct {
	tcp           *net.TCPListener
	udp           *net.UDPConn
	isPartitioned atomic.Bool
	// droppedConns gets a signal for each connection that arrives while the proxy is partitioned.
	droppedConns chan struct{}
}

// newPartitionProxy returns a proxy on a free port.
func newPartitionProxy(t *testing.T) *partitionProxy {
	t.Helper()
	for range maxBindAttempts {
		l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
		if err != nil {
			t.Fatal(err)
		}
		u, err := net.ListenUDP("udp", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1), Port: l.Addr().(*net.TCPAddr).Port})
		if err == nil {
			return &partitionProxy{tcp: l, udp: u, droppedConns: make(chan struct{}, 1000)}
		}
		l.Close()
	}
	t.Fatal("no port is free for TCP and UDP")
	return nil
}

func (p *partitionProxy) addr() string { return p.tcp.Addr().String() }

// startForwarding starts forwarding to the member at an address.
func (p *partitionProxy) startForwarding(t *testing.T, to string) {
	var forwarding sync.WaitGroup
	forwarding.Go(func() { p.forwardPackets(to) })
	forwarding.Go(func() {
		for {
			c, err := p.tcp.Accept()
			if err != nil {
				return
			}
			forwarding.Go(func() { p.forwardStream(c, to) })
		}
	})
	t.Cleanup(func() {
		p.tcp.Close()
		p.udp.Close()
		forwarding.Wait()
	})
}

func (p *partitionProxy) forwardPackets(to string) {
	member := net.UDPAddrFromAddrPort(netip.MustParseAddrPort(to))
	buffer := make([]byte, 1<<16)
	for {
		n, _, err := p.udp.ReadFrom(buffer)
		if err != nil {
			return
		}
		if !p.isPartitioned.Load() {
			p.udp.WriteTo(buffer[:n], member) //nolint:errcheck // UDP may lose packets
		}
	}
}

func (p *partitionProxy) forwardStream(c net.Conn, to string) {
	defer c.Close()
	if p.isPartitioned.Load() {
		p.droppedConns <- struct{}{}
		return
	}
	member, err := net.Dial("tcp", to)
	if err != nil {
		return
	}
	defer member.Close()
	go func() {
		io.Copy(member, c) //nolint:errcheck // either side may close
		member.(*net.TCPConn).CloseWrite()
	}()
	io.Copy(c, member) //nolint:errcheck // either side may close
}

func awaitSignal(t *testing.T, c <-chan struct{}) {
	t.Helper()
	select {
	case <-c:
	case <-time.After(eventTimeout):
		t.Fatal("no member contacted the dead one")
	}
}

// Two members that declared each other dead reconnect after the partition, without a seed,
// because the coordinator contacts dead members.
func TestJoin_HealsPartitionWithoutSeeds(t *testing.T) {
	t.Parallel()
	proxies := map[string]*partitionProxy{"w": newPartitionProxy(t), "c": newPartitionProxy(t)}
	behind := func(name string, n *testMember) *testMember {
		proxies[name].startForwarding(t, n.ownAddresses[1].String())
		return n
	}
	cut := func(is bool) {
		for _, p := range proxies {
			p.isPartitioned.Store(is)
		}
	}
	w := behind("w", startMember(t, "w", func(c *Config) { c.Role, c.AdvertiseAddress = Worker, proxies["w"].addr() }))
	_, port, _ := net.SplitHostPort(proxies["w"].addr())
	var gone atomic.Bool
	resolve := func(context.Context, string) ([]netip.Addr, error) {
		if gone.Load() {
			return nil, errors.New("no such host")
		}
		return []netip.Addr{netip.MustParseAddr("127.0.0.1")}, nil
	}
	c := behind("c", startMember(t, "c", func(c *Config) {
		c.Role, c.AdvertiseAddress = Coordinator, proxies["c"].addr()
		c.SeedAddresses, c.Resolver = []string{"w.example:" + port}, resolve
	}))
	c.awaitState("w", Alive)
	w.awaitState("c", Alive)
	gone.Store(true)
	cut(true)
	c.awaitState("w", Dead)
	w.awaitState("c", Dead)
	for _, p := range proxies {
		for range 5 { // wait until the members have stopped gossiping about the death
			awaitSignal(t, p.droppedConns)
		}
	}
	cut(false)
	c.awaitState("w", Alive)
	w.awaitState("c", Alive)
}
