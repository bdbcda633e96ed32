package ssh

import (
	"net"
	"sync"
	"time"
)

// All connections of a worker share the buffers of one ssh connection, which hold megabytes. A heartbeat would
// have to wait behind all that data. So each connection keeps only as much data in transit as the link carries in
// a short time. The rest waits before it enters the tunnel.
const (
	// maxQueueing is the queueing delay that a connection allows on top of its fastest round trip.
	maxQueueing = 500 * time.Millisecond
	// minWindow and maxWindow bound a connection's bytes in transit.
	minWindow, maxWindow = 16 << 10, 1 << 20
	// maxWrite limits one write to ssh, in bytes.
	maxWrite = 64 << 10
	// pingsPerWindow is the number of pings that are sent for each window of data.
	pingsPerWindow = 4
)

// paced is a connection whose writes wait until earlier bytes have arrived. It detects their arrival with a ping,
// which travels behind those bytes.
type paced struct {
	net.Conn
	ping func() (time.Duration, error)

	mu      sync.Mutex
	changed sync.Cond
	window  int64         // the maximum number of bytes in transit
	fastest time.Duration // the shortest round trip so far
	// written counts all bytes written. pinged counts the bytes written before the last ping. arrived counts the
	// bytes written before the last ping that was answered.
	written, pinged, arrived int64
}

// pace wraps a stream in a paced connection. The function ping must return when the other end has answered, or the
// session has ended.
func pace(stream net.Conn, ping func() (time.Duration, error)) *paced {
	p := &paced{Conn: stream, ping: ping, window: 2 * minWindow, fastest: stuckAfter}
	p.changed.L = &p.mu
	p.sendPing() // measure the round trip before any data is sent
	return p
}

func (p *paced) Write(b []byte) (n int, err error) {
	for n < len(b) && err == nil {
		var written int
		written, err = p.Conn.Write(b[n:min(n+p.awaitRoom(), len(b))])
		p.count(written)
		n += written
	}
	return n, err
}

// awaitRoom waits until the window has room, and returns the size of the next write.
func (p *paced) awaitRoom() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	for p.written-p.arrived >= p.window {
		if p.pinged < p.written {
			p.sendPing()
		}
		p.changed.Wait()
	}
	return int(min(p.window/pingsPerWindow, maxWrite))
}

// count records that bytes were written, and sends a ping if one is due.
func (p *paced) count(written int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.written += int64(written)
	if p.written-p.pinged >= p.window/pingsPerWindow {
		p.sendPing()
	}
}

// sendPing sends a ping after the bytes written so far. Its answer confirms that those bytes have arrived.
func (p *paced) sendPing() {
	behind := p.written
	inTransit := p.written - p.arrived
	began := time.Now()
	p.pinged = behind
	go func() {
		// Ignore the error: if the session has ended, the next write fails.
		_, _ = p.ping()
		p.mu.Lock()
		defer p.mu.Unlock()
		gained := max(behind-p.arrived, 0)
		p.resize(max(inTransit, p.written-p.arrived), gained, time.Since(began))
		p.arrived += gained
		p.changed.Broadcast()
	}()
}

// resize adapts the window after a round trip. inTransit is the peak number of bytes in transit, and gained is the
// number of newly confirmed bytes. While the window is in use, it doubles with each round trip, until the queueing
// delay exceeds maxQueueing.
func (p *paced) resize(inTransit, gained int64, took time.Duration) {
	p.fastest = min(p.fastest, took)
	switch allowed := p.fastest + maxQueueing; {
	case took > allowed:
		p.window = max(min(p.window, inTransit*int64(allowed)/int64(took)), minWindow)
	case inTransit >= p.window/2:
		p.window = min(p.window+gained, maxWindow)
	}
}
