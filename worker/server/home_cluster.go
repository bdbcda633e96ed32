package server

import (
	"cmp"
	"math/rand/v2"
	"net/netip"
	"slices"
	"time"

	"github.com/millrace/millrace/internal/cluster/gossip"
)

// The member lists of two clusters mix when one reuses a gossip address of the other, so a coordinator that gossip
// reports may belong to another cluster. A worker therefore remembers the name of its cluster's log, and expects that
// log when it attaches. The leader of another log refuses the session, and the worker keeps its leases.
//
// However, a coordinator that restarts with an empty store also has another log, and must get its workers back. So the
// worker waives this check at its home addresses: those that it was given, those at which it has attached, and
// that of the leader to which one of these redirects it. Because these addresses can be reused too, the check stays in
// force while gossip reports a live leader of the worker's log elsewhere.
//
// The exported methods in this file implement agent.AttachPolicy. The others require the caller to hold c.mu.

// HomeCluster is what a worker remembers about its cluster. It is zero until the worker has attached.
type HomeCluster struct {
	// Log is the name of the cluster's log.
	Log gossip.LogName
	// Addresses are the coordinators' addresses at which the worker has attached, with the latest last.
	Addresses []string
}

// maxHomeAddresses limits HomeCluster.Addresses, since a coordinator in a container may move at every restart. The
// limit is low because each unreachable address delays a dial by a quarter of a second.
const maxHomeAddresses = 4

// ExpectedLogName returns the log that the coordinator at a remote address must lead, or nil if any log will do.
func (c *coordinatorFinder) ExpectedLogName(remote string) []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	homeLog := c.homeClusterLogName()
	if homeLog == (gossip.LogName{}) || c.maySwitchClusterVia(remote) {
		return nil
	}
	return homeLog[:]
}

// RecordRedirect makes the leader's address a home address, if the redirect came from a coordinator that may move the
// worker to another cluster.
func (c *coordinatorFinder) RecordRedirect(remote, leader string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.maySwitchClusterVia(remote) {
		c.leaderAddressFromRedirect = leader
	}
}

// RecordAttach makes the log the worker's home log, and the remote address its latest home address.
func (c *coordinatorFinder) RecordAttach(remote string, log []byte, term uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()

	// Remember a host name rather than its IP address. Move it to the end, and drop the oldest addresses.
	address := cmp.Or(c.dialedHostByRemoteAddr[remote], remote)
	addresses := slices.DeleteFunc(slices.Clone(c.homeCluster.Addresses), func(a string) bool { return a == address })
	addresses = append(addresses, address)
	addresses = addresses[max(0, len(addresses)-maxHomeAddresses):]

	c.homeCluster = HomeCluster{Addresses: addresses}
	copy(c.homeCluster.Log[:], log)
	c.leaderAddressFromRedirect = ""
	if c.onHomeClusterChanged != nil {
		c.onHomeClusterChanged(c.homeCluster)
	}
	time.AfterFunc(minRejoinDelay+rand.N(maxRejoinDelay-minRejoinDelay), func() { c.rejoinIfLeaderHasRestarted(term) })
}

// maySwitchClusterVia reports whether the coordinator at a remote address may move the worker to another cluster.
func (c *coordinatorFinder) maySwitchClusterVia(remote string) bool {
	isRemote := func(address string) bool { return address == remote || address == c.dialedHostByRemoteAddr[remote] }
	for _, m := range c.gossipMembers {
		leadsHomeLog := isLiveLeader(m) && m.LeaderLogName == c.homeCluster.Log
		if leadsHomeLog && !slices.ContainsFunc(m.GRPCAddresses, isRemote) {
			return false
		}
	}
	return slices.ContainsFunc(c.homeClusterAddresses(), isRemote)
}

// homeClusterAddresses returns the worker's home addresses, possibly with duplicates.
func (c *coordinatorFinder) homeClusterAddresses() []string {
	addresses := slices.Concat(c.homeCluster.Addresses, c.tokenAddresses())
	if c.leaderAddressFromRedirect != "" {
		addresses = append(addresses, c.leaderAddressFromRedirect)
	}
	for _, m := range c.gossipMembers {
		addresses = append(addresses, c.addressesViaJoinHosts(m)...)
		if c.isJoinOrRedirectTarget(m) {
			addresses = append(addresses, m.GRPCAddresses...)
		}
	}
	return addresses
}

// isJoinOrRedirectTarget reports whether Config.Join, or a redirect from a home address, names a coordinator.
func (c *coordinatorFinder) isJoinOrRedirectTarget(m gossip.Member) bool {
	address, _ := netip.ParseAddrPort(m.GossipAddress)
	return slices.Contains(c.joinAddresses(), address) || slices.Contains(m.GRPCAddresses, c.leaderAddressFromRedirect)
}

// homeClusterLogName returns the log of the worker's cluster. Before the first attach, this is the log of the leader
// that the worker has joined, or zero if there is none.
func (c *coordinatorFinder) homeClusterLogName() gossip.LogName {
	if c.homeCluster.Log == (gossip.LogName{}) {
		for _, m := range c.membersByPreference() {
			if m.LeaderTerm > 0 && c.isJoinOrRedirectTarget(m) {
				return m.LeaderLogName
			}
		}
	}
	return c.homeCluster.Log
}

func isLiveLeader(m gossip.Member) bool { return m.LeaderTerm > 0 && m.State != gossip.Dead }

// leadsOtherCluster reports whether a member leads a log other than homeLog. It is false while homeLog is unknown.
func leadsOtherCluster(m gossip.Member, homeLog gossip.LogName) bool {
	return m.LeaderTerm > 0 && homeLog != gossip.LogName{} && m.LeaderLogName != homeLog
}
