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

// transport is memberlist's access to the network. Unlike memberlist's default transport, it uses ports that are
// already open, limits incoming connections, and closes outgoing connections when ctx ends.
type transport struct {
	ports    *Ports
	sameUser bool // see Config.SameUser
	ctx      context.Context
	packets  chan *memberlist.Packet
	streams  chan net.Conn // incoming connections that are within the limits

	stop      context.CancelFunc // stops the goroutines that receive packets and connections
	receivers sync.WaitGroup
}

// newTransport starts to receive on the ports.
func newTransport(ctx context.Context, ports *Ports, sameUser bool, warnings *slog.Logger) *transport {
	open, stop := context.WithCancel(context.Background())
	t := &transport{
		ports:    ports,
		sameUser: sameUser,
		ctx:      ctx,
		packets:  make(chan *memberlist.Packet),
		streams:  make(chan net.Conn),
		stop:     stop,
	}
	t.receivers.Go(func() { t.receivePackets(open.Done()) })
	t.receivers.Go(func() { t.acceptStreams(open.Done(), warnings) })
	return t
}

// Shutdown closes the ports.
func (t *transport) Shutdown() error {
	t.stop()
	t.ports.Close()
	t.receivers.Wait()
	return nil
}

// FinalAdvertiseAddr returns the configured address, which Start has resolved.
func (t *transport) FinalAdvertiseAddr(host string, port int) (net.IP, int, error) {
	ip := net.ParseIP(host)
	if ip == nil {
		return nil, 0, &net.AddrError{Err: "not an address that can be advertised", Addr: host}
	}
	if short := ip.To4(); short != nil {
		ip = short
	}
	return ip, port, nil
}

// PacketCh delivers incoming packets to memberlist.
func (t *transport) PacketCh() <-chan *memberlist.Packet { return t.packets }

func (t *transport) receivePackets(stop <-chan struct{}) {
	buffer := make([]byte, 1<<16) // holds any UDP packet
	for {
		n, from, err := t.ports.udp.ReadFrom(buffer)
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil || n == 0 {
			continue
		}
		select {
		case t.packets <- &memberlist.Packet{Buf: bytes.Clone(buffer[:n]), From: from, Timestamp: time.Now()}:
		case <-stop:
			return
		}
	}
}

// WriteTo sends a packet, and returns the time at which it was sent.
func (t *transport) WriteTo(packet []byte, address string) (time.Time, error) {
	to, err := net.ResolveUDPAddr("udp", address)
	if err == nil {
		_, err = t.ports.udp.WriteTo(packet, to)
	}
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
	if t.sameUser {
		if err := sameuser.CheckServer(ctx, c); err != nil {
			c.Close()
			return nil, fmt.Errorf("%w; %s", err, otherUsers)
		}
	}
	return &outgoing{Conn: c, stop: context.AfterFunc(t.ctx, func() { c.Close() })}, nil
}

// outgoing is a connection that is closed when the transport's context ends.
type outgoing struct {
	net.Conn
	stop func() bool
}

// Close closes the connection.
func (c *outgoing) Close() error {
	c.stop()
	return c.Conn.Close()
}
