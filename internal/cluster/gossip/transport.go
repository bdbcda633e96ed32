package gossip

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/millrace/millrace/internal/base/sameuser"
)

// maxPacketBytes is large enough for any UDP packet.
const maxPacketBytes = 64 << 10

// transport is memberlist's access to the network. Unlike memberlist's default transport, it uses sockets that are
// already open, limits incoming connections, and closes outgoing connections when ctx ends.
type transport struct {
	sockets         *Sockets
	requireSameUser bool // see Config.RequireSameUser
	ctx             context.Context
	incomingPackets chan *memberlist.Packet
	incomingStreams chan net.Conn // incoming connections that are within the limits

	stopReceivers context.CancelFunc // stops the goroutines that receive packets and connections
	receivers     sync.WaitGroup
}

// newTransport starts to receive on the sockets.
func newTransport(ctx context.Context, sockets *Sockets, sameUser bool, log *slog.Logger) *transport {
	receiveCtx, stop := context.WithCancel(context.Background())
	t := &transport{
		sockets:         sockets,
		requireSameUser: sameUser,
		ctx:             ctx,
		incomingPackets: make(chan *memberlist.Packet),
		incomingStreams: make(chan net.Conn),
		stopReceivers:   stop,
	}

	t.receivers.Go(func() { t.receivePackets(receiveCtx.Done()) })
	t.receivers.Go(func() { t.acceptStreams(receiveCtx.Done(), log) })
	return t
}

// Shutdown closes the sockets, and waits for the goroutines that receive from them.
func (t *transport) Shutdown() error {
	t.stopReceivers()
	t.sockets.Close()
	t.receivers.Wait()
	return nil
}

// FinalAdvertiseAddr returns the configured address, which Start has resolved.
func (t *transport) FinalAdvertiseAddr(host string, port int) (net.IP, int, error) {
	ip := net.ParseIP(host)
	if ip == nil {
		return nil, 0, &net.AddrError{Err: "not an address that can be advertised", Addr: host}
	}
	if ipv4 := ip.To4(); ipv4 != nil {
		ip = ipv4
	}
	return ip, port, nil
}

// PacketCh delivers incoming packets to memberlist.
func (t *transport) PacketCh() <-chan *memberlist.Packet { return t.incomingPackets }

// receivePackets passes packets to memberlist until the socket or stop is closed.
func (t *transport) receivePackets(stop <-chan struct{}) {
	buffer := make([]byte, maxPacketBytes)
	for {
		n, from, err := t.sockets.udp.ReadFrom(buffer)
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil || n == 0 {
			continue
		}

		select {
		case t.incomingPackets <- &memberlist.Packet{Buf: bytes.Clone(buffer[:n]), From: from, Timestamp: time.Now()}:
		case <-stop:
			return
		}
	}
}

// WriteTo sends a packet, and returns the time at which it was sent.
func (t *transport) WriteTo(packet []byte, address string) (time.Time, error) {
	to, err := net.ResolveUDPAddr("udp", address)
	if err != nil {
		return time.Now(), err
	}
	_, err = t.sockets.udp.WriteTo(packet, to)
	return time.Now(), err
}

// WriteToAddress calls WriteTo.
func (t *transport) WriteToAddress(packet []byte, a memberlist.Address) (time.Time, error) {
	return t.WriteTo(packet, a.Addr)
}

// DialTimeout calls DialAddressTimeout.
func (t *transport) DialTimeout(address string, timeout time.Duration) (net.Conn, error) {
	return t.DialAddressTimeout(memberlist.Address{Addr: address}, timeout)
}

// DialAddressTimeout connects to another member. Memberlist dials only with this method.
func (t *transport) DialAddressTimeout(a memberlist.Address, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(t.ctx, timeout)
	defer cancel()
	c, err := new(net.Dialer).DialContext(ctx, "tcp", a.Addr)
	if err != nil {
		return nil, err
	}

	if t.requireSameUser {
		if err := sameuser.CheckServer(ctx, c); err != nil {
			c.Close()
			return nil, fmt.Errorf("%w; %s", err, differentUserAdvice)
		}
	}

	cancelAutoClose := context.AfterFunc(t.ctx, func() { c.Close() })
	return &outgoingConn{Conn: c, stopCloseOnShutdown: cancelAutoClose}, nil
}

// outgoingConn is a connection that is closed when the transport's context ends.
type outgoingConn struct {
	net.Conn
	stopCloseOnShutdown func() bool
}

// Close closes the connection.
func (c *outgoingConn) Close() error {
	c.stopCloseOnShutdown()
	return c.Conn.Close()
}
