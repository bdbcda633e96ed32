package gossip

import (
	"context"
	"fmt"
	"log"
	"log/slog"
	"net"
	"net/netip"
	"strconv"
	"time"

	"github.com/hashicorp/memberlist"
)

// bindTries is the number of attempts to pick a port that is free for both TCP and UDP.
const bindTries = 20

// transport wraps memberlist's network transport. It limits incoming connections, and closes
// outgoing ones when ctx ends.
type transport struct {
	*memberlist.NetTransport
	ctx          context.Context
	streams      chan net.Conn // incoming connections that are within the limits
	stopLimiting func()
}

// listen binds to an address, or to all addresses if bind is the zero Addr. It returns the
// bound port.
func listen(ctx context.Context, bind netip.Addr, port uint16, logger *log.Logger, warnings *slog.Logger) (*transport, uint16, error) {
	host := ""
	if bind.IsValid() {
		host = bind.String()
	}
	c := &memberlist.NetTransportConfig{BindAddrs: []string{host}, BindPort: int(port), Logger: logger}
	tries := 1
	if port == 0 {
		tries = bindTries
	}
	var err error
	for range tries {
		var t *memberlist.NetTransport
		if t, err = memberlist.NewNetTransport(c); err == nil {
			open, stop := context.WithCancel(context.Background())
			limited := &transport{t, ctx, make(chan net.Conn), stop}
			go limited.limitStreams(open.Done(), warnings)
			return limited, uint16(t.GetAutoBindPort()), nil
		}
	}
	return nil, 0, fmt.Errorf("gossip on %s: %w", net.JoinHostPort(host, strconv.Itoa(int(port))), err)
}

// DialAddressTimeout connects to another member. Memberlist dials only with this method.
func (t *transport) DialAddressTimeout(a memberlist.Address, timeout time.Duration) (net.Conn, error) {
	d := net.Dialer{Timeout: timeout}
	c, err := d.DialContext(t.ctx, "tcp", a.Addr)
	if err != nil {
		return nil, err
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
