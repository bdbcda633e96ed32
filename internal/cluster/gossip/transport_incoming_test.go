package gossip

import (
	"encoding/binary"
	"errors"
	"io"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/hashicorp/memberlist"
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

// After a partition or a coordinator's restart, many workers send their member lists at the same time.
func TestTransport_AcceptsManyLargeMemberListsAtOnce(t *testing.T) {
	const memberCount, callerCount = 1000, 50
	c := startMember(t, "c", func(c *Config) { c.Role, c.TimingProfile = Coordinator, "wan" }) // wan has long timeouts
	list := encodeMemberList(t, memberCount)

	// Withhold the last byte of each list, so that all exchanges are in progress together.
	callers := make([]net.Conn, callerCount)
	for i := range callers {
		conn, err := net.Dial("tcp", c.AdvertisedAddress())
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		conn.SetDeadline(time.Now().Add(eventTimeout))
		if _, err := conn.Write(list[:len(list)-1]); err != nil {
			t.Fatalf("caller %d cannot send its list: %v", i, err)
		}
		callers[i] = conn
	}

	for i, conn := range callers {
		if _, err := conn.Write(list[len(list)-1:]); err != nil {
			t.Fatalf("caller %d cannot finish its list: %v", i, err)
		}
		if n, err := io.Copy(io.Discard, conn); n == 0 || err != nil {
			t.Fatalf("caller %d received %d bytes in return: %v", i, n, err)
		}
	}
	c.awaitChange("all members are known", func(Member) bool { return len(c.Members()) == memberCount })
}

// encodeMemberList returns what memberlist sends to exchange a list of live workers, which it encodes in MessagePack.
func encodeMemberList(t *testing.T, count int) []byte {
	const hasLabelMessage, pushPullMessage = 244, 6
	const fixMap, fixString, string16, uint16Code = 0x80, 0xa0, 0xda, 0xcd
	b := append([]byte{hasLabelMessage, byte(len(packetLabel))}, packetLabel...)
	addKey := func(key string) { b = append(append(b, fixString|byte(len(key))), key...) }
	addNumber := func(key string, n int) {
		addKey(key)
		b = binary.BigEndian.AppendUint16(append(b, uint16Code), uint16(n))
	}
	addBytes := func(key string, value []byte) {
		addKey(key)
		b = append(binary.BigEndian.AppendUint16(append(b, string16), uint16(len(value))), value...)
	}

	b = append(b, pushPullMessage, fixMap|1)
	addNumber("Nodes", count)
	for i := range count {
		node := newTestNode(t, Worker, i)
		b = append(b, fixMap|7)
		addBytes("Name", []byte(node.Name))
		addBytes("Addr", node.Addr)
		addNumber("Port", int(node.Port))
		addBytes("Meta", node.Meta)
		addNumber("Incarnation", 1)
		addNumber("State", int(memberlist.StateAlive))
		addBytes("Vsn", []byte{memberlist.ProtocolVersionMin, memberlist.ProtocolVersionMax, memberlist.ProtocolVersion2Compatible, 0, 0, 0})
	}
	return b
}
