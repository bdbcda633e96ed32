package ssh

import (
	"net"
	"sync"
	"time"
)

// All connections of a worker share the buffers of one ssh connection, which hold megabytes. A heartbeat would wait
// behind all of them. So each connection keeps only as much in transit as the link carries in a short time, and the
// rest waits in front of the tunnel.
const (
	// maxQueueing is how much longer than its fastest round trip a connection's data may take.
	maxQueueing = 500 * time.Millisecond
	// minWindow and maxWindow bound a connection's bytes in transit.
	minWindow, maxWindow = 16 << 10, 1 << 20
	// maxWrite limits one write to ssh, in bytes.
	maxWrite = 64 << 10
	// pingsPerWindow is how many pings follow a window of data.
	pingsPerWindow = 4
)

// paced is a connection whose writes wait until its earlier bytes have arrived. A ping shows that: it travels
// behind them.
type paced struct {
	net.Conn
	ping func() (time.Duration, error)

	mu      sync.Mutex
	changed sync.Cond
	window  int64         // the most bytes in transit
	fastest time.Duration // of all round trips
	// These count bytes: all that were written, those before the last ping, and those before the last answered one.
	written, pinged, arrived int64
}

// pace paces a stream. Ping returns when the other end has answered, or the session has ended.
func pace(stream net.Conn, ping func() (time.Duration, error)) *paced {
	p := &paced{Conn: stream, ping: ping, window: 2 * minWindow, fastest: stuckAfter}
	p.changed.L = &p.mu
	p.sendPing() // it measures the round trip without data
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

// count notes a write, and sends a ping if one is due.
func (p *paced) count(written int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.written += int64(written); p.written-p.pinged >= p.window/pingsPerWindow {
		p.sendPing()
	}
}

// sendPing sends a ping behind all written bytes.
func (p *paced) sendPing() {
	behind, inTransit, began := p.written, p.written-p.arrived, time.Now()
	p.pinged = behind
	go func() {
		_, _ = p.ping() // if the session has ended, the next write fails
		p.mu.Lock()
		defer p.mu.Unlock()
		gained := max(behind-p.arrived, 0)
		p.resize(max(inTransit, p.written-p.arrived), gained, time.Since(began))
		p.arrived += gained
		p.changed.Broadcast()
	}()
}

// resize adapts the window after a round trip. It takes the peak of the bytes in transit, and the bytes confirmed.
// A window that is in use doubles with each round trip, until the queue in front of the link is too long.
func (p *paced) resize(inTransit, gained int64, took time.Duration) {
	p.fastest = min(p.fastest, took)
	switch allowed := p.fastest + maxQueueing; {
	case took > allowed:
		p.window = max(min(p.window, inTransit*int64(allowed)/int64(took)), minWindow)
	case inTransit >= p.window/2:
		p.window = min(p.window+gained, maxWindow)
	}
}
