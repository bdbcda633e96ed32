package gossip

import (
	"fmt"
	"net"
	"time"

	"github.com/hashicorp/memberlist"
)

// timingProfile holds the timing of gossip and failure detection for one kind of network.
type timingProfile struct {
	memberlistConfig *memberlist.Config
	// maxJoinBackoff is the longest backoff between attempts to reach a seed.
	maxJoinBackoff time.Duration
	// rejoinInterval is how often a connected member resolves the seeds again and contacts any seed that is not in the
	// member list. This heals network partitions.
	rejoinInterval time.Duration
}

// selectTimingProfile returns the named profile. An empty name selects "local" if the advertised address is loopback,
// and otherwise "lan" for a coordinator and workerTimingProfile for a worker.
func selectTimingProfile(name string, role Role, advertised net.IP) (timingProfile, error) {
	if name == "" && advertised.IsLoopback() {
		name = "local"
	}
	if name == "" && role == Worker {
		return workerTimingProfile(), nil
	}

	switch name {
	case "local":
		return localTimingProfile(), nil
	case "lan", "":
		return lanTimingProfile(), nil
	case "wan":
		wan := memberlist.DefaultWANConfig()
		return timingProfile{memberlistConfig: wan, maxJoinBackoff: 3 * time.Second, rejoinInterval: time.Minute}, nil
	}
	return timingProfile{}, fmt.Errorf("gossip profile %q: it is lan, wan or local", name)
}

func lanTimingProfile() timingProfile {
	c := memberlist.DefaultLANConfig()
	c.TCPTimeout = 3 * time.Second
	return timingProfile{memberlistConfig: c, maxJoinBackoff: time.Second, rejoinInterval: 15 * time.Second}
}

// workerTimingProfile returns the profile "lan" with the failure detection of "wan". With fast probes, workers that are
// short of CPU suspect each other, and spreading and refuting those suspicions takes yet more CPU. Slow probes cost
// little, because a worker never acts on a suspicion, and a vanished worker's leases expire without gossip.
//
// Messages still spread at the pace of "lan", so that workers learn of a new leader quickly, and so that a worker's
// refutation reaches a coordinator before that coordinator's shorter suspicion timeout ends.
func workerTimingProfile() timingProfile {
	profile, wan := lanTimingProfile(), memberlist.DefaultWANConfig()
	profile.memberlistConfig.ProbeInterval = wan.ProbeInterval
	profile.memberlistConfig.ProbeTimeout = wan.ProbeTimeout
	profile.memberlistConfig.SuspicionMult = wan.SuspicionMult
	return profile
}

// localTimingProfile returns the profile for a cluster on one machine. Packets take microseconds there, so a member is
// slow only if it is starved of CPU. A suspect member is declared dead without waiting for other members to confirm the
// suspicion.
//
// Every probe and every round of gossip wakes an idle process, so they are no more frequent than necessary. A killed
// worker is detected by its closed port, without gossip. A frozen worker keeps its leases until it has missed three
// heartbeats, so a verdict in much less than 3 s would change nothing.
func localTimingProfile() timingProfile {
	c := memberlist.DefaultLocalConfig()
	c.ProbeInterval = 500 * time.Millisecond
	c.ProbeTimeout = 250 * time.Millisecond
	c.RetransmitMult = 4
	c.SuspicionMult = 3
	c.SuspicionMaxTimeoutMult = 1
	c.GossipInterval = 200 * time.Millisecond
	return timingProfile{memberlistConfig: c, maxJoinBackoff: 500 * time.Millisecond, rejoinInterval: 3 * time.Second}
}
