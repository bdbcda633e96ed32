package server

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/millrace/millrace/coordinator/log"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/cluster/gossip"
)

const (
	// peerDiscoveryTimeout is how long a coordinator with an empty store looks for another coordinator before it leads.
	peerDiscoveryTimeout      = 3 * time.Second
	peerDiscoveryPollInterval = 20 * time.Millisecond
)

// checkStoreMatchesCluster returns an error if this coordinator has an empty store, but joins a cluster that has a
// leader. The two then have different stores, so both would lead. Call it after gossip has started, but before the
// coordinator runs, because the coordinator would begin a log in the empty store.
func (s *Server) checkStoreMatchesCluster(ctx context.Context) error {
	isStoreEmpty := func() bool {
		exists, err := log.Exists(ctx, s.store)
		return err == nil && !exists
	}
	if len(s.config.JoinAddrs) == 0 || !isStoreEmpty() {
		return nil
	}

	for _, m := range s.discoverOtherCoordinators(ctx) {
		// Check the store again, because a leader with the same store may have begun the log meanwhile.
		if isLeader := m.LeaderTerm > 0; isLeader && isStoreEmpty() {
			return fmt.Errorf("the coordinator at %s leads this cluster, but the store %s is empty, so it is not the cluster's: "+
				"give the leader's --store; or leave out --join to start another cluster",
				strings.Join(m.GRPCAddresses, ","), location.Redacted(s.config.StoreURL))
		}
	}
	return nil
}

// discoverOtherCoordinators waits until gossip knows another live coordinator, and returns all of them. It returns nil
// after peerDiscoveryTimeout.
func (s *Server) discoverOtherCoordinators(ctx context.Context) (others []gossip.Member) {
	ctx, cancel := context.WithTimeout(ctx, peerDiscoveryTimeout)
	defer cancel()

	for len(others) == 0 {
		if err := sleep.For(ctx, peerDiscoveryPollInterval); err != nil {
			return nil
		}

		for _, m := range s.gossip.Members() {
			isLiveCoordinator := m.Role == gossip.Coordinator && m.State == gossip.Alive
			if isLiveCoordinator && m.Name != s.gossipID.name {
				others = append(others, m)
			}
		}
	}
	return others
}
