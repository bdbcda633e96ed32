package ssh

import (
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// slowLink is a slow link with an unlimited buffer.
type slowLink struct {
	net.Conn
	roundTrip time.Duration

	mu     sync.Mutex
	rate   int       // bytes per second
	freeAt time.Time // the time at which the buffer will be empty
}

// backlog returns how long a heartbeat would wait now.
func (l *slowLink) backlog() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return max(time.Until(l.freeAt), 0)
}

func (l *slowLink) Write(b []byte) (int, error) {
	synctest.Wait() // let an earlier ping enter the link first
	l.mu.Lock()
	defer l.mu.Unlock()
	l.freeAt = time.Now().Add(max(time.Until(l.freeAt), 0) + time.Duration(len(b))*time.Second/time.Duration(l.rate))
	return len(b), nil
}

func (l *slowLink) ping() (time.Duration, error) {
	time.Sleep(l.backlog() + l.roundTrip)
	return 0, nil
}

// connect returns a paced connection after its handshake.
func (l *slowLink) connect() net.Conn {
	defer synctest.Wait()
	return newPacedConn(l, l.ping)
}

// saturate writes to the connection for the duration d. It returns the throughput in bytes per second, and the longest
// backlog.
func (l *slowLink) saturate(through net.Conn, d time.Duration) (rate int, longest time.Duration) {
	data, sent := make([]byte, 32<<10), 0
	for began := time.Now(); time.Since(began) < d; sent += len(data) {
		_, _ = through.Write(data)
		longest = max(longest, l.backlog())
	}
	return sent / int(d.Seconds()), longest
}

func TestPacedConn_UsesBandwidthWithoutQueueing(t *testing.T) {
	for _, c := range []struct {
		rate      int
		roundTrip time.Duration
		want      int // bytes per second
	}{
		{20_000, time.Millisecond, 19_000},
		{62_500, time.Millisecond, 60_000},
		{62_500, 600 * time.Millisecond, 56_000},
		{1_250_000, 30 * time.Millisecond, 1_200_000},
		{125_000_000, 30 * time.Millisecond, 30_000_000}, // maxWindowBytes, not the link, limits the rate here
	} {
		synctest.Test(t, func(t *testing.T) {
			link := &slowLink{rate: c.rate, roundTrip: c.roundTrip}
			if rate, longest := link.saturate(link.connect(), 20*time.Second); rate < c.want || longest > 2*time.Second {
				t.Errorf("%+v: %d bytes per second, and heartbeats wait up to %v", c, rate, longest)
			}
			time.Sleep(time.Minute) // wait for the last pings to be answered
		})
	}
}

func TestPacedConn_AdaptsToSlowerNetwork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		link := &slowLink{rate: 1_250_000, roundTrip: time.Millisecond}
		conn := link.connect()
		link.saturate(conn, 5*time.Second)
		link.rate /= 20
		link.saturate(conn, 30*time.Second)
		if rate, longest := link.saturate(conn, 20*time.Second); rate < link.rate*9/10 || longest > 2*time.Second {
			t.Errorf("%d bytes per second, and heartbeats wait up to %v", rate, longest)
		}
		time.Sleep(time.Minute)
	})
}
