package gossip

import (
	"errors"
	"log/slog"
	"net"
	"time"

	"github.com/millrace/millrace/internal/base/connlimit"
	"github.com/millrace/millrace/internal/base/sameuser"
)

// memberlist buffers a whole message before it checks the key. These limits bound the memory
// that callers without the key can take.
const (
	maxIncomingStreams  = 256      // incoming TCP connections at a time
	maxSmallStreamBytes = 32 << 10 // enough for a join, or for a member list with about 150 entries
	maxLargeStreams     = 4        // the limit on concurrent connections that have sent more than maxSmallStreamBytes
	maxStreamBytes      = 7 << 20  // enough for the list of 10,000 members with the largest metadata
)

var errStreamTooLarge = errors.New("the message is larger than any list of members")

// StreamCh delivers incoming connections to memberlist.
func (t *transport) StreamCh() <-chan net.Conn { return t.incomingStreams }

// acceptRetryDelay is the pause after a failed accept, as when the process has no file descriptor left.
const acceptRetryDelay = 100 * time.Millisecond

// acceptStreams passes connections to memberlist until stop is closed.
func (t *transport) acceptStreams(stop <-chan struct{}, log *slog.Logger) {
	all := connlimit.NewPool(min(maxIncomingStreams, connlimit.MaxFiles()/8), log, "too many gossip connections: the host with the most loses its oldest")
	large := connlimit.NewPool(maxLargeStreams, log, "too many large gossip messages: the host with the most loses its oldest")
	var refusals connlimit.LogLimit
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
		if t.requireSameUser && !verifySameUser(c, log, &refusals) {
			c.Close()
			continue
		}
		in := &incomingConn{Conn: c, largeStreamPool: large, releaseFuncs: []func(){all.Add(c)}}
		select {
		case t.incomingStreams <- in:
		case <-t.ctx.Done():
			in.Close()
		case <-stop:
			in.Close()
		}
	}
}

// verifySameUser reports whether an accepted connection comes from the same Unix user. A rejection is logged only if
// the connection is known to come from another user. The coordinator's probes would otherwise fill the log: they
// close their connection at once, so their user can't be determined.
func verifySameUser(c net.Conn, log *slog.Logger, limit *connlimit.LogLimit) bool {
	err := sameuser.Check(c)
	if errors.Is(err, sameuser.ErrOther) {
		if _, ok := limit.Allow(differentUserAdvice, time.Now()); ok {
			log.Warn("gossip refused: "+differentUserAdvice, "error", err)
		}
	}
	return err == nil
}

// incomingConn is an accepted connection. A single goroutine in memberlist reads from it and closes it.
type incomingConn struct {
	net.Conn
	largeStreamPool *connlimit.Pool
	bytesRead       int // the number of bytes read so far
	releaseFuncs    []func()
}

// Read enforces the size limits.
func (c *incomingConn) Read(p []byte) (int, error) {
	if c.bytesRead >= maxStreamBytes {
		return 0, errStreamTooLarge
	}
	n, err := c.Conn.Read(p[:min(len(p), maxStreamBytes-c.bytesRead)])
	if c.bytesRead <= maxSmallStreamBytes && c.bytesRead+n > maxSmallStreamBytes {
		c.releaseFuncs = append(c.releaseFuncs, c.largeStreamPool.Add(c.Conn))
	}
	c.bytesRead += n
	return n, err
}

// Close closes the connection, so that it no longer counts toward the connection limits.
func (c *incomingConn) Close() error {
	for _, release := range c.releaseFuncs {
		release()
	}
	return c.Conn.Close()
}
