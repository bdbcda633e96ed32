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
	maxStreams       = 256      // incoming TCP connections at a time
	smallStreamBytes = 32 << 10 // enough for a join, or for a member list with about 150 entries
	maxLargeStreams  = 4        // the limit on concurrent connections that have sent more than smallStreamBytes
	maxStreamBytes   = 7 << 20  // enough for the list of 10,000 members with the largest metadata
)

var errStreamTooLarge = errors.New("the message is larger than any list of members")

// StreamCh delivers incoming connections to memberlist.
func (t *transport) StreamCh() <-chan net.Conn { return t.streams }

// acceptPause is the pause after a failed accept, as when the process has no file descriptor left.
const acceptPause = 100 * time.Millisecond

// acceptStreams passes connections to memberlist until stop is closed.
func (t *transport) acceptStreams(stop <-chan struct{}, log *slog.Logger) {
	all := connlimit.NewPool(min(maxStreams, connlimit.MaxFiles()/8), log, "too many gossip connections: the host with the most loses its oldest")
	large := connlimit.NewPool(maxLargeStreams, log, "too many large gossip messages: the host with the most loses its oldest")
	var refusals connlimit.LogLimit
	for {
		c, err := t.ports.tcp.Accept()
		if err != nil {
			select {
			case <-time.After(acceptPause):
				continue
			case <-stop:
				return
			}
		}
		if t.sameUser && !isSameUser(c, log, &refusals) {
			c.Close()
			continue
		}
		in := &incoming{Conn: c, large: large, releases: []func(){all.Add(c)}}
		select {
		case t.streams <- in:
		case <-t.ctx.Done():
			in.Close()
		case <-stop:
			in.Close()
		}
	}
}

// isSameUser reports whether an accepted connection comes from the same Unix user. A rejection is logged only if
// the connection is known to come from another user. The coordinator's probes would otherwise fill the log: they
// close their connection at once, so their user can't be determined.
func isSameUser(c net.Conn, log *slog.Logger, limit *connlimit.LogLimit) bool {
	err := sameuser.Check(c)
	if errors.Is(err, sameuser.ErrOther) {
		if _, ok := limit.Allow(otherUsers, time.Now()); ok {
			log.Warn("gossip refused: "+otherUsers, "error", err)
		}
	}
	return err == nil
}

// incoming is an accepted connection. A single goroutine in memberlist reads from it and closes it.
type incoming struct {
	net.Conn
	large    *connlimit.Pool
	read     int // the number of bytes read so far
	releases []func()
}

// Read enforces the size limits.
func (c *incoming) Read(p []byte) (int, error) {
	if c.read >= maxStreamBytes {
		return 0, errStreamTooLarge
	}
	n, err := c.Conn.Read(p[:min(len(p), maxStreamBytes-c.read)])
	if c.read <= smallStreamBytes && c.read+n > smallStreamBytes {
		c.releases = append(c.releases, c.large.Add(c.Conn))
	}
	c.read += n
	return n, err
}

// Close closes the connection, so that it no longer counts toward the connection limits.
func (c *incoming) Close() error {
	for _, release := range c.releases {
		release()
	}
	return c.Conn.Close()
}
