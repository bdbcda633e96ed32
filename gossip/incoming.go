package gossip

import (
	"errors"
	"log/slog"
	"net"

	"github.com/millrace/millrace/connlimit"
)

// memberlist buffers a whole message before it checks the key. These limits bound the memory
// that callers without the key can take.
const (
	maxCalls       = 256      // incoming TCP connections at a time
	smallCallBytes = 32 << 10 // enough to join, or for the list of about 150 members
	maxLargeCalls  = 4        // connections at a time that have sent more than that
	maxCallBytes   = 7 << 20  // enough for the list of 10,000 members with the longest descriptions
)

var errCallTooLarge = errors.New("the message is larger than any list of members")

// StreamCh delivers incoming connections to memberlist.
func (t *transport) StreamCh() <-chan net.Conn { return t.calls }

// Shutdown closes the ports.
func (t *transport) Shutdown() error {
	defer t.stopLimiting() // only afterwards: Shutdown waits until the last connection is taken
	return t.NetTransport.Shutdown()
}

// limitCalls passes accepted connections on to memberlist until stop is closed.
func (t *transport) limitCalls(stop <-chan struct{}, log *slog.Logger) {
	all := connlimit.NewPool(min(maxCalls, connlimit.MaxFiles()/8), log, "too many gossip connections: the host with the most loses its oldest")
	large := connlimit.NewPool(maxLargeCalls, log, "too many large gossip messages: the host with the most loses its oldest")
	for {
		select {
		case c := <-t.NetTransport.StreamCh():
			select {
			case t.calls <- &incoming{Conn: c, large: large, releases: []func(){all.Add(c)}}:
			case <-t.ctx.Done():
				c.Close()
			}
		case <-stop:
			return
		}
	}
}

// incoming is an accepted connection. One goroutine of memberlist reads and closes it.
type incoming struct {
	net.Conn
	large    *connlimit.Pool
	read     int // bytes
	releases []func()
}

// Read counts what the caller sends.
func (c *incoming) Read(p []byte) (int, error) {
	if c.read >= maxCallBytes {
		return 0, errCallTooLarge
	}
	n, err := c.Conn.Read(p[:min(len(p), maxCallBytes-c.read)])
	if c.read <= smallCallBytes && c.read+n > smallCallBytes {
		c.releases = append(c.releases, c.large.Add(c.Conn))
	}
	c.read += n
	return n, err
}

// Close closes the connection, and frees its places.
func (c *incoming) Close() error {
	for _, release := range c.releases {
		release()
	}
	return c.Conn.Close()
}
