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
// memberlist instance, the memberStateReader, which gets that list by joining the main instance over an in-process
// pipe. The reader marks itself as having left before its first join. Memberlist ignores an unknown member that has
// left, so the reader never appears in the cluster.

// pipeLogMarker appears in memberlist's log lines about the memberStateReader's connections.
const pipeLogMarker = "from=pipe"

// memberStateReader reads this process's member list, including the state of each member.
type memberStateReader struct {
	memberlist         *memberlist.Memberlist
	nodesFromLastMerge []*memberlist.Node // set by NotifyMerge, during a call of readNodes
}

var (
	errMergeCancelled = errors.New("seen")
	errNoMemberList   = errors.New("no answer")
)

// newMemberStateReader returns a reader for the local member, given that member's transport and keys.
func newMemberStateReader(localTransport *transport, keys *memberlist.Keyring) (*memberStateReader, error) {
	r := &memberStateReader{}
	c := memberlist.DefaultLANConfig()
	c.Name = "looker"
	c.Label = packetLabel
	c.Transport = &pipeTransport{destination: localTransport}
	c.Keyring = keys
	c.Merge = r
	c.EnableCompression = false
	// Zero intervals disable all background activity.
	c.ProbeInterval = 0
	c.GossipInterval = 0
	c.PushPullInterval = 0
	c.Logger = log.New(io.Discard, "", 0) // discard the log, because every join fails on purpose with errMergeCancelled

	list, err := memberlist.Create(c)
	if err != nil {
		return nil, err
	}
	r.memberlist = list
	return r, list.Leave(0)
}

// readNodes returns the current list. It is not safe for concurrent use.
func (r *memberStateReader) readNodes() ([]*memberlist.Node, error) {
	r.nodesFromLastMerge = nil
	_, err := r.memberlist.Join([]string{"127.0.0.1:1"}) // the pipe ignores the address
	// The join always fails, because NotifyMerge cancels it. Its error matters only if no list has arrived.
	if r.nodesFromLastMerge == nil {
		return nil, fmt.Errorf("read the gossip member list: %w", errors.Join(errNoMemberList, err))
	}
	return r.nodesFromLastMerge, nil
}

// NotifyMerge captures the list and cancels the merge.
func (r *memberStateReader) NotifyMerge(nodes []*memberlist.Node) error {
	r.nodesFromLastMerge = nodes
	return errMergeCancelled
}

func (r *memberStateReader) close() { r.memberlist.Shutdown() } //nolint:errcheck // it never fails

// pipeTransport is a memberlist.Transport that connects to one member in this process. It drops all
// packets and accepts no connections.
type pipeTransport struct{ destination *transport }

func (p *pipeTransport) FinalAdvertiseAddr(string, int) (net.IP, int, error) {
	return net.IPv4(127, 0, 0, 1), 1, nil
}

func (p *pipeTransport) WriteTo([]byte, string) (time.Time, error) { return time.Now(), nil }

func (p *pipeTransport) PacketCh() <-chan *memberlist.Packet { return nil }

func (p *pipeTransport) StreamCh() <-chan net.Conn { return nil }

// DialTimeout connects to the member.
func (p *pipeTransport) DialTimeout(string, time.Duration) (net.Conn, error) {
	client, server := net.Pipe()
	go func() { p.destination.incomingStreams <- server }() // bypasses the limits of acceptStreams
	return client, nil
}

func (p *pipeTransport) Shutdown() error { return nil }
