package ssh

import (
	"net"
	"sync"
	"time"
)

// All connections of a worker share the buffers of one ssh connection, which hold megabytes. On a slow network, a
// heartbeat would have to wait behind all that data. So each connection has a congestion window, like TCP: it keeps
// only as much data in transit as the network carries in a short time, and the rest waits before it enters the tunnel.
const (
	// maxQueueingDelay is the queueing delay that a connection allows on top of its fastest round trip.
	maxQueueingDelay = 500 * time.Millisecond
	// minWindowBytes and maxWindowBytes bound a connection's bytes in transit.
	minWindowBytes, maxWindowBytes = 16 << 10, 1 << 20
	// maxWriteBytes limits one write to ssh, in bytes.
	maxWriteBytes = 64 << 10
	// pingsPerWindow is the number of pings that are sent for each window of data.
	pingsPerWindow = 4
)

// pacedConn is a connection whose writes wait until earlier bytes have arrived. It detects their arrival with a ping,
// which travels behind those bytes.
type pacedConn struct {
	net.Conn
	ping func() (time.Duration, error)

	mu            sync.Mutex
	windowChanged sync.Cond
	windowBytes   int64         // the maximum number of bytes in transit
	minRoundTrip  time.Duration // the shortest round trip so far
	// These are offsets in the written data: its end, its end when the last ping was sent, and its end when the last
	// acknowledged ping was sent. So ackedBytes <= bytesAtLastPing <= writtenBytes.
	writtenBytes, bytesAtLastPing, ackedBytes int64
}

// newPacedConn wraps a stream in a paced connection. The function ping must return when the other end has answered, or
// the session has ended.
func newPacedConn(stream net.Conn, ping func() (time.Duration, error)) *pacedConn {
	c := &pacedConn{Conn: stream, ping: ping, windowBytes: 2 * minWindowBytes, minRoundTrip: pingAndWriteTimeout}
	c.windowChanged.L = &c.mu
	c.sendPing() // measure the round trip before any data is sent
	return c
}

func (c *pacedConn) Write(b []byte) (n int, err error) {
	for n < len(b) && err == nil {
		var written int
		written, err = c.Conn.Write(b[n:min(n+c.awaitWindow(), len(b))])
		c.recordWrite(written)
		n += written
	}
	return n, err
}

// awaitWindow waits until the window has room, and returns the size of the next write.
func (c *pacedConn) awaitWindow() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.writtenBytes-c.ackedBytes >= c.windowBytes {
		if c.bytesAtLastPing < c.writtenBytes {
			c.sendPing()
		}
		c.windowChanged.Wait()
	}
	return int(min(c.windowBytes/pingsPerWindow, maxWriteBytes))
}

// recordWrite records that bytes were written, and sends a ping if one is due.
func (c *pacedConn) recordWrite(written int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.writtenBytes += int64(written)
	if c.writtenBytes-c.bytesAtLastPing >= c.windowBytes/pingsPerWindow {
		c.sendPing()
	}
}

// sendPing sends a ping after the bytes written so far. Its response confirms that those bytes have arrived. The caller
// must hold c.mu, unless the connection is not in use yet.
func (c *pacedConn) sendPing() {
	pingOffset := c.writtenBytes
	inTransit := c.writtenBytes - c.ackedBytes
	began := time.Now()
	c.bytesAtLastPing = pingOffset

	go func() {
		// Ignore the error: if the session has ended, the next write fails.
		_, _ = c.ping()

		c.mu.Lock()
		defer c.mu.Unlock()
		newlyAcked := max(pingOffset-c.ackedBytes, 0)
		c.resizeWindow(max(inTransit, c.writtenBytes-c.ackedBytes), newlyAcked, time.Since(began))
		c.ackedBytes += newlyAcked
		c.windowChanged.Broadcast()
	}()
}

// resizeWindow adapts the window after a round trip. inTransit is the peak number of bytes in transit, and newlyAcked
// is the number of newly confirmed bytes. While the window is in use, it doubles with each round trip, until the
// queueing delay exceeds maxQueueingDelay.
func (c *pacedConn) resizeWindow(inTransit, newlyAcked int64, took time.Duration) {
	c.minRoundTrip = min(c.minRoundTrip, took)
	switch allowed := c.minRoundTrip + maxQueueingDelay; {
	case took > allowed:
		// Shrink the window to what the network has just carried within the allowed time.
		c.windowBytes = max(min(c.windowBytes, inTransit*int64(allowed)/int64(took)), minWindowBytes)
	case inTransit >= c.windowBytes/2:
		c.windowBytes = min(c.windowBytes+newlyAcked, maxWindowBytes)
	}
}
