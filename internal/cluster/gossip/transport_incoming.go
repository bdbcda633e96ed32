package gossip

import (
	"errors"
	"log/slog"
	"net"
	"time"

	"github.com/millrace/millrace/internal/base/connlimit"
	"github.com/millrace/millrace/internal/base/sameuser"
)

// Memberlist buffers a whole message before it checks the key, so even a caller without the key can consume memory.
// These limits bound that memory. Every connection counts toward maxIncomingStreams, and one that has sent more than
// maxSmallStreamBytes also counts toward maxLargeStreams. When either is exceeded, the host with the most
// connections loses its oldest one. Together, the connections can therefore deliver at most 64 + 28 MiB.
//
// The member list of a large fleet must count as small, because hundreds of workers may send theirs at once, for example
// when a partition heals.
const (
	maxIncomingStreams  = 256       // incoming TCP connections at a time
	maxSmallStreamBytes = 256 << 10 // enough for a member list with more than 1,000 entries
	maxLargeStreams     = 4         // the limit on concurrent connections that have sent more than maxSmallStreamBytes
	maxStreamBytes      = 7 << 20   // enough for the list of 10,000 members with the largest metadata
)

var errStreamTooLarge = errors.New("the incoming gossip message exceeds the size limit")

// StreamCh delivers incoming connections to memberlist.
func (t *transport) StreamCh() <-chan net.Conn { return t.incomingStreams }

// acceptRetryDelay is the pause after a failed accept, as when the process has no file descriptor left.
const acceptRetryDelay = 100 * time.Millisecond

// acceptStreams passes connections to memberlist until stop is closed.
func (t *transport) acceptStreams(stop <-chan struct{}, log *slog.Logger) {
	maxStreams := min(maxIncomingStreams, connlimit.MaxFiles()/8) // leave most file descriptors for other uses
	allStreams := connlimit.NewPool(maxStreams, log, "too many gossip connections: closed the oldest connection of the host that has the most")
	largeStreams := connlimit.NewPool(maxLargeStreams, log, "too many large gossip messages: closed the oldest connection of the host that has the most")
	var refusalLogLimit connlimit.LogLimiter

	for {
		c, err := t.sockets.tcp.Accept()
		if err != nil {
			select {
			case <-time.After(acceptRetryDelay):
				continue
			case <-stop:
				return
			}
		}

		if t.requireSameUser {
			if err := sameuser.Check(c); err != nil {
				logRefusedConnection(err, log, &refusalLogLimit)
				c.Close()
				continue
			}
		}

		release := allStreams.Add(c)
		in := &incomingConn{Conn: c, largeStreamLimiter: largeStreams, releaseLimitFuncs: []func(){release}}
		select {
		case t.incomingStreams <- in:
		case <-t.ctx.Done():
			in.Close()
		case <-stop:
			in.Close()
		}
	}
}

// logRefusedConnection logs why a connection was refused, but only if it is known to come from another Unix user. The
// coordinator's probes would otherwise fill the log: they close their connection at once, so their user can't be
// determined.
func logRefusedConnection(err error, log *slog.Logger, limit *connlimit.LogLimiter) {
	if !errors.Is(err, sameuser.ErrOtherUser) {
		return
	}
	if _, ok := limit.Allow(differentUserAdvice, time.Now()); ok {
		log.Warn("gossip refused: "+differentUserAdvice, "error", err)
	}
}

// incomingConn is an accepted connection. A single goroutine in memberlist reads from it and closes it.
type incomingConn struct {
	net.Conn
	largeStreamLimiter *connlimit.Pool
	bytesRead          int
	releaseLimitFuncs  []func() // each removes the connection from one limiter
}

// Read enforces the size limits.
func (c *incomingConn) Read(p []byte) (int, error) {
	if c.bytesRead >= maxStreamBytes {
		return 0, errStreamTooLarge
	}

	allowed := min(len(p), maxStreamBytes-c.bytesRead)
	n, err := c.Conn.Read(p[:allowed])
	becameLarge := c.bytesRead <= maxSmallStreamBytes && c.bytesRead+n > maxSmallStreamBytes
	if becameLarge {
		c.releaseLimitFuncs = append(c.releaseLimitFuncs, c.largeStreamLimiter.Add(c.Conn))
	}
	c.bytesRead += n
	return n, err
}

// Close closes the connection, so that it no longer counts toward the connection limits.
func (c *incomingConn) Close() error {
	for _, release := range c.releaseLimitFuncs {
		release()
	}
	return c.Conn.Close()
}
