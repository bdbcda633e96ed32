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

// Sockets are a member's TCP and UDP sockets, which share one port number. A supervisor keeps them open while it
// restarts a worker, because a refused connection would make the coordinator conclude that the worker is gone.
type Sockets struct {
	tcp *net.TCPListener
	udp *net.UDPConn
}

const (
	// maxBindAttempts is the number of attempts to pick a port that is free for both TCP and UDP.
	maxBindAttempts = 20
	// udpReadBufferBytes is the requested size of the UDP receive buffer, in bytes. The system may grant less.
	udpReadBufferBytes = 2 << 20
)

// BindSockets binds the sockets to c.BindAddress.
func BindSockets(ctx context.Context, c Config) (*Sockets, error) {
	bind, _, err := c.resolveAddresses(ctx)
	if err != nil {
		return nil, err
	}
	return bindTCPAndUDP(bind)
}

// bindTCPAndUDP binds a TCP and a UDP socket to an address. The zero Addr stands for all addresses.
func bindTCPAndUDP(address netip.AddrPort) (_ *Sockets, err error) {
	// If the kernel chooses the TCP port, the same number may be taken for UDP. Another attempt then gets another port.
	attempts := 1
	if address.Port() == 0 {
		attempts = maxBindAttempts
	}

	ip := net.IP(address.Addr().AsSlice())
	for range attempts {
		sockets := &Sockets{}
		sockets.tcp, err = net.ListenTCP("tcp", &net.TCPAddr{IP: ip, Port: int(address.Port())})
		if err != nil {
			break
		}
		sockets.udp, err = net.ListenUDP("udp", &net.UDPAddr{IP: ip, Port: int(sockets.port())})
		if err != nil {
			sockets.tcp.Close()
			continue
		}
		_ = sockets.udp.SetReadBuffer(udpReadBufferBytes)
		return sockets, nil
	}

	host := ""
	if address.Addr().IsValid() {
		host = address.Addr().String()
	}
	return nil, fmt.Errorf("gossip on %s: %w", net.JoinHostPort(host, strconv.Itoa(int(address.Port()))), err)
}

func (s *Sockets) port() uint16 { return s.tcp.Addr().(*net.TCPAddr).AddrPort().Port() }

// DuplicateFiles returns copies of the sockets, for a child process.
func (s *Sockets) DuplicateFiles() ([]*os.File, error) {
	tcp, tcpErr := s.tcp.File()
	udp, udpErr := s.udp.File()
	return []*os.File{tcp, udp}, errors.Join(tcpErr, udpErr)
}

// SocketsFromFiles rebuilds Sockets from the files that Sockets.DuplicateFiles returned, and closes these files.
func SocketsFromFiles(files []*os.File) (*Sockets, error) {
	defer files[0].Close()
	defer files[1].Close()
	tcp, tcpErr := net.FileListener(files[0])
	udp, udpErr := net.FilePacketConn(files[1])
	if err := errors.Join(tcpErr, udpErr); err != nil {
		return nil, fmt.Errorf("take over the gossip ports: %w", err)
	}
	return &Sockets{tcp: tcp.(*net.TCPListener), udp: udp.(*net.UDPConn)}, nil
}

// Close closes the sockets. Calling it more than once is safe.
func (s *Sockets) Close() {
	s.tcp.Close()
	s.udp.Close()
}
