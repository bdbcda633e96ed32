package gossip

import (
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"time"

	"github.com/hashicorp/memberlist"
)

// Memberlist's API reports joins and leaves. It doesn't expose suspicions, or whether a member left or died. But
// the list that memberlist sends to a joining member has this information. So each process runs a second
// memberlist instance, the listReader, which gets that list by joining the main instance over an in-process pipe.
// The reader marks itself as having left before its first join. Memberlist ignores an unknown member that has
// left, so the reader never appears in the cluster.

// fromPipe appears in memberlist's log lines about the listReader's connections.
const fromPipe = "from=pipe"

// listReader reads this process's member list, including the state of each member.
type listReader struct {
	list *memberlist.Memberlist
	seen []*memberlist.Node
}

var (
	errSeen   = errors.New("seen")
	errUnseen = errors.New("no answer")
)

// newListReader returns a listReader for the local member, given that member's transport and keys.
func newListReader(to *transport, keys *memberlist.Keyring) (*listReader, error) {
	l := &listReader{}
	c := memberlist.DefaultLANConfig()
	c.Name = "looker"
	c.Label = label
	c.Transport = &pipe{to: to}
	c.Keyring = keys
	c.Merge = l
	c.EnableCompression = false
	c.ProbeInterval = 0
	c.GossipInterval = 0
	c.PushPullInterval = 0
	c.Logger = log.New(io.Discard, "", 0) // discard the log, because every join fails on purpose with errSeen
	list, err := memberlist.Create(c)
	if err != nil {
		return nil, err
	}
	l.list = list
	return l, list.Leave(0)
}

// read returns the current list.
func (l *listReader) read() ([]*memberlist.Node, error) {
	l.seen = nil
	_, err := l.list.Join([]string{"127.0.0.1:1"}) // the pipe ignores the address
	if l.seen != nil {
		return l.seen, nil
	}
	return nil, fmt.Errorf("read the gossip member list: %w", errors.Join(errUnseen, err))
}

// NotifyMerge captures the list and cancels the merge.
func (l *listReader) NotifyMerge(nodes []*memberlist.Node) error {
	l.seen = nodes
	return errSeen
}

func (l *listReader) close() { l.list.Shutdown() } //nolint:errcheck // it never fails

// pipe is a memberlist.Transport that connects to one member in this process. It drops all
// packets and accepts no connections.
type pipe struct{ to *transport }

func (p *pipe) FinalAdvertiseAddr(string, int) (net.IP, int, error) {
	return net.IPv4(127, 0, 0, 1), 1, nil
}

func (p *pipe) WriteTo([]byte, string) (time.Time, error) { return time.Now(), nil }

func (p *pipe) PacketCh() <-chan *memberlist.Packet { return nil }

func (p *pipe) StreamCh() <-chan net.Conn { return nil }

// DialTimeout connects to the member.
func (p *pipe) DialTimeout(string, time.Duration) (net.Conn, error) {
	here, there := net.Pipe()
	go func() { p.to.streams <- there }() // bypasses the limits of acceptStreams
	return here, nil
}

func (p *pipe) Shutdown() error { return nil }
