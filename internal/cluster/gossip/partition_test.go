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

// proxy forwards UDP and TCP to a member. While it is cut, it drops all traffic.
type proxy struct {
	tcp *net.TCPListener
	udp *net.UDPConn
	cut atomic.Bool
	// dropped gets a signal for each connection that arrives while the proxy is cut.
	dropped chan struct{}
}

// newProxy returns a proxy on a free port.
func newProxy(t *testing.T) *proxy {
	t.Helper()
	for range bindTries {
		l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
		if err != nil {
			t.Fatal(err)
		}
		u, err := net.ListenUDP("udp", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1), Port: l.Addr().(*net.TCPAddr).Port})
		if err == nil {
			return &proxy{tcp: l, udp: u, dropped: make(chan struct{}, 1000)}
		}
		l.Close()
	}
	t.Fatal("no port is free for TCP and UDP")
	return nil
}

func (p *proxy) addr() string { return p.tcp.Addr().String() }

// forward starts forwarding to the member at an address.
func (p *proxy) forward(t *testing.T, to string) {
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

func (p *proxy) forwardPackets(to string) {
	member := net.UDPAddrFromAddrPort(netip.MustParseAddrPort(to))
	buffer := make([]byte, 1<<16)
	for {
		n, _, err := p.udp.ReadFrom(buffer)
		if err != nil {
			return
		}
		if !p.cut.Load() {
			p.udp.WriteTo(buffer[:n], member) //nolint:errcheck // UDP may lose packets
		}
	}
}

func (p *proxy) forwardStream(c net.Conn, to string) {
	defer c.Close()
	if p.cut.Load() {
		p.dropped <- struct{}{}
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

func await(t *testing.T, c <-chan struct{}) {
	t.Helper()
	select {
	case <-c:
	case <-time.After(eventTimeout):
		t.Fatal("no member contacted the dead one")
	}
}

// Two members that declared each other dead reconnect after the partition, without a seed,
// because the coordinator contacts dead members.
func TestPartitionHealsWithoutSeeds(t *testing.T) {
	t.Parallel()
	proxies := map[string]*proxy{"w": newProxy(t), "c": newProxy(t)}
	behind := func(name string, n *node) *node {
		proxies[name].forward(t, n.own[1].String())
		return n
	}
	cut := func(is bool) {
		for _, p := range proxies {
			p.cut.Store(is)
		}
	}
	w := behind("w", start(t, "w", func(c *Config) { c.Advertise = proxies["w"].addr() }))
	_, port, _ := net.SplitHostPort(proxies["w"].addr())
	var gone atomic.Bool
	resolve := func(context.Context, string) ([]netip.Addr, error) {
		if gone.Load() {
			return nil, errors.New("no such host")
		}
		return []netip.Addr{netip.MustParseAddr("127.0.0.1")}, nil
	}
	c := behind("c", start(t, "c", func(c *Config) {
		c.Role, c.Advertise = Coordinator, proxies["c"].addr()
		c.Join, c.Resolve = []string{"w.example:" + port}, resolve
	}))
	c.awaitState("w", Alive)
	w.awaitState("c", Alive)
	gone.Store(true)
	cut(true)
	c.awaitState("w", Dead)
	w.awaitState("c", Dead)
	for _, p := range proxies {
		for range 5 { // wait until the members have stopped gossiping about the death
			await(t, p.dropped)
		}
	}
	cut(false)
	c.awaitState("w", Alive)
	w.awaitState("c", Alive)
}
