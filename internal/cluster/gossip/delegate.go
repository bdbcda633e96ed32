package gossip

import "github.com/hashicorp/memberlist"

// memberlistDelegate supplies this member's metadata to memberlist, and receives memberlist's events. Memberlist holds
// its lock during an event, so the handlers do nothing but wake refreshMembersLoop.
type memberlistDelegate struct{ gossip *Gossip }

// NodeMeta returns this member's encoded metadata.
func (d memberlistDelegate) NodeMeta(int) []byte { return *d.gossip.encodedMetadata.Load() }

func (d memberlistDelegate) NotifyJoin(n *memberlist.Node) { d.requestRefreshIfFollowed(n) }

func (d memberlistDelegate) NotifyLeave(n *memberlist.Node) { d.requestRefreshIfFollowed(n) }

func (d memberlistDelegate) NotifyUpdate(n *memberlist.Node) { d.requestRefreshIfFollowed(n) }

// requestRefreshIfFollowed wakes refreshMembersLoop if this process follows the node. It also does so if the node's
// metadata is invalid, because the refresh warns about that.
func (d memberlistDelegate) requestRefreshIfFollowed(n *memberlist.Node) {
	if m, err := memberFromNode(n); err != nil || d.gossip.followsMember(m) {
		signalWithoutBlocking(d.gossip.memberChanged)
	}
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
