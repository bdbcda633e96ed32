package gossip

import "github.com/hashicorp/memberlist"

// memberlistDelegate supplies this member's metadata to memberlist, and receives memberlist's events. Memberlist holds
// its lock during an event, so the handlers do nothing but wake refreshMembersLoop.
type memberlistDelegate struct{ gossip *Gossip }

// NodeMeta returns this member's encoded metadata.
func (d memberlistDelegate) NodeMeta(int) []byte { return *d.gossip.encodedMetadata.Load() }

func (d memberlistDelegate) NotifyJoin(*memberlist.Node) {
	signalWithoutBlocking(d.gossip.memberChanged)
}

func (d memberlistDelegate) NotifyLeave(*memberlist.Node) {
	signalWithoutBlocking(d.gossip.memberChanged)
}

func (d memberlistDelegate) NotifyUpdate(*memberlist.Node) {
	signalWithoutBlocking(d.gossip.memberChanged)
}

// Millrace gossips nothing but metadata, so the remaining methods of memberlist.Delegate do nothing.

func (d memberlistDelegate) NotifyMsg([]byte) {}

func (d memberlistDelegate) GetBroadcasts(int, int) [][]byte { return nil }

func (d memberlistDelegate) LocalState(bool) []byte { return nil }

func (d memberlistDelegate) MergeRemoteState([]byte, bool) {}

func signalWithoutBlocking(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
