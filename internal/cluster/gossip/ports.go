package gossip

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"strconv"
)

// Ports are a member's TCP and UDP sockets, which share one port number. A supervisor keeps them open while it
// restarts a worker, because a refused connection would make the coordinator conclude that the worker is gone.
type Ports struct {
	tcp *net.TCPListener
	udp *net.UDPConn
}

const (
	// bindTries is the number of attempts to pick a port that is free for both TCP and UDP.
	bindTries = 20
	// packetBuffer is the requested size of the UDP receive buffer, in bytes. The system may grant less.
	packetBuffer = 2 << 20
)

// Bind opens the ports at c.Bind.
func Bind(ctx context.Context, c Config) (*Ports, error) {
	bind, _, err := c.addresses(ctx)
	if err != nil {
		return nil, err
	}
	return bindPorts(bind)
}

// bindPorts binds a TCP and a UDP socket to an address. The zero Addr stands for all addresses.
func bindPorts(at netip.AddrPort) (_ *Ports, err error) {
	host := ""
	ip := net.IP(at.Addr().AsSlice())
	tries := 1
	if at.Addr().IsValid() {
		host = at.Addr().String()
	}
	if at.Port() == 0 {
		tries = bindTries
	}
	for range tries {
		p := &Ports{}
		p.tcp, err = net.ListenTCP("tcp", &net.TCPAddr{IP: ip, Port: int(at.Port())})
		if err != nil {
			break
		}
		p.udp, err = net.ListenUDP("udp", &net.UDPAddr{IP: ip, Port: int(p.number())})
		if err == nil {
			_ = p.udp.SetReadBuffer(packetBuffer)
			return p, nil
		}
		p.tcp.Close()
	}
	return nil, fmt.Errorf("gossip on %s: %w", net.JoinHostPort(host, strconv.Itoa(int(at.Port()))), err)
}

func (p *Ports) number() uint16 { return p.tcp.Addr().(*net.TCPAddr).AddrPort().Port() }

// Files returns copies of the sockets, for a child process.
func (p *Ports) Files() ([]*os.File, error) {
	tcp, tcpErr := p.tcp.File()
	udp, udpErr := p.udp.File()
	return []*os.File{tcp, udp}, errors.Join(tcpErr, udpErr)
}

// Inherit rebuilds a Ports from the files that Ports.Files returned, and closes these files.
func Inherit(files []*os.File) (*Ports, error) {
	defer files[0].Close()
	defer files[1].Close()
	tcp, tcpErr := net.FileListener(files[0])
	udp, udpErr := net.FilePacketConn(files[1])
	if err := errors.Join(tcpErr, udpErr); err != nil {
		return nil, fmt.Errorf("take over the gossip ports: %w", err)
	}
	return &Ports{tcp.(*net.TCPListener), udp.(*net.UDPConn)}, nil
}

// Close closes the sockets. Calling it more than once is safe.
func (p *Ports) Close() {
	p.tcp.Close()
	p.udp.Close()
}
