package gossip

import (
	"errors"
	"io"
	"net"
	"net/netip"
	"testing"
)

// Incoming connections are limited even for a caller without the key. Memberlist reads from a connection first,
// and checks the key later. The test imitates those reads.
func TestTransport_LimitsIncomingStreamCountAndSize(t *testing.T) {
	host := netip.MustParseAddr("127.0.0.1")
	ports, err := bindTCPAndUDP(netip.AddrPortFrom(host, 0))
	if err != nil {
		t.Fatal(err)
	}
	transport, port := newTransport(t.Context(), ports, false, newTestLogger(t, nil)), ports.port()
	defer transport.Shutdown()
	call := func(bytes int64) (net.Conn, error) {
		caller, err := net.Dial("tcp", netip.AddrPortFrom(host, port).String())
		if err != nil {
			t.Fatal(err)
		}
		go caller.Write(make([]byte, bytes))
		accepted := <-transport.StreamCh()
		t.Cleanup(func() { caller.Close(); accepted.Close() })
		_, err = io.CopyN(io.Discard, accepted, bytes)
		return accepted, err
	}
	for _, c := range []struct{ calls, bytes, most int64 }{{30, 2 * maxSmallStreamBytes, maxLargeStreams}, {maxIncomingStreams + 10, 1, maxIncomingStreams}} {
		conns, open := make([]net.Conn, c.calls), int64(0)
		for i := range conns {
			if conns[i], err = call(c.bytes); err != nil {
				t.Fatalf("call %d failed: %v", i, err)
			}
		}
		for _, conn := range conns {
			if conn.Close() == nil {
				open++
			}
		}
		if open > c.most {
			t.Errorf("%d calls of %d bytes were open, want at most %d", open, c.bytes, c.most)
		}
	}
	if _, err := call(maxStreamBytes + 1); !errors.Is(err, errStreamTooLarge) {
		t.Errorf("an oversized message: got %v, want errStreamTooLarge", err)
	}
}
