package gossip

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	minJoinBackoff     = 50 * time.Millisecond // doubles up to timingProfile.maxJoinBackoff
	maxConcurrentJoins = 16                    // addresses that are contacted at a time
)

// seedJoiner contacts each seed address (Config.SeedAddresses) at which no live member is known. An isolated member retries
// quickly. A connected member resolves the seeds again periodically, which heals network partitions and finds
// seeds that have moved.
//
// The joiner also contacts dead members until gossip forgets them. After a short network partition, a member may
// not know that it was declared dead. Being contacted gives it the chance to refute that.
type seedJoiner struct {
	*Gossip
	seedTargets      []seedTarget
	lastContactAt    map[netip.AddrPort]time.Time
	backoff          time.Duration // the previous backoff
	hasLoggedFailure bool          // a failed join has been logged; used only with Config.WorksWithoutGossip
}

// run calls j.round repeatedly until ctx is done. The next round starts early if a member dies or leaves.
func (j *seedJoiner) run(ctx context.Context) {
	for ctx.Err() == nil {
		select {
		case <-time.After(j.runJoinRound(ctx)):
		case <-j.memberDeparted:
		case <-ctx.Done():
		}
	}
}

// runJoinRound contacts the addresses that are due, and returns the delay until the next round.
func (j *seedJoiner) runJoinRound(ctx context.Context) time.Duration {
	seeds, resolved := j.resolveSeeds(ctx)
	j.resolvedSeeds.Store(seeds)
	j.contactMembers(ctx, j.seedsToContact(seeds), true)
	j.contactMembers(ctx, j.sampleDeadMembers(seeds), false)
	alive := j.members.aliveByAddress()
	// A seed that is known to be alive is never contacted.
	if resolved && len(seeds) == 0 || slices.ContainsFunc(seeds, func(a netip.AddrPort) bool { return alive[a.String()] }) {
		j.hasJoined.Store(true)
	}
	connected := slices.Contains(slices.Collect(maps.Values(alive)), true) || len(j.seedTargets) == 0
	missing := slices.ContainsFunc(seeds, func(a netip.AddrPort) bool { return j.needsQuickRetry(a, alive) })
	if connected && resolved && !missing && len(j.members.deadAddressesToContact(j.config.Role)) == 0 {
		j.backoff = 0
		return jitter(j.timing.rejoinInterval)
	}
	j.backoff = min(max(2*j.backoff, minJoinBackoff), j.timing.maxJoinBackoff)
	if connected {
		j.backoff = j.timing.maxJoinBackoff
	}
	return jitter(j.backoff)
}

// sampleDeadMembers returns a random sample of the dead members that this member should contact (see
// memberTable.deadAddressesToContact). It omits the seeds, which are contacted anyway.
func (j *seedJoiner) sampleDeadMembers(seeds []netip.AddrPort) []netip.AddrPort {
	dead := slices.DeleteFunc(j.members.deadAddressesToContact(j.config.Role), func(a netip.AddrPort) bool { return slices.Contains(seeds, a) })
	rand.Shuffle(len(dead), func(i, k int) { dead[i], dead[k] = dead[k], dead[i] })
	return dead[:min(len(dead), maxConcurrentJoins)]
}

// jitter randomizes a delay, so that members don't all contact a seed at the same moment.
func jitter(d time.Duration) time.Duration { return d/2 + rand.N(d/2+1) }

// resolveSeeds returns the current addresses of the seeds, except this member's own. It also
// reports whether all names resolved.
func (j *seedJoiner) resolveSeeds(ctx context.Context) (seeds []netip.AddrPort, resolved bool) {
	resolved = true
	for _, t := range j.seedTargets {
		addrs, err := j.config.Resolver.Resolve(ctx, t.host)
		if err != nil || len(addrs) == 0 {
			resolved = false
			j.warnRateLimited("cannot resolve a member to join", "host", fmt.Sprintf("%s: %v", t.host, err))
		}
		for _, a := range addrs {
			if to := netip.AddrPortFrom(a, t.port); !slices.Contains(j.ownAddresses, to) && !slices.Contains(seeds, to) {
				seeds = append(seeds, to)
			}
		}
	}
	maps.DeleteFunc(j.lastContactAt, func(a netip.AddrPort, _ time.Time) bool { return !slices.Contains(seeds, a) })
	return seeds, resolved
}

// seedsToContact returns the seeds to contact now, which are the seed addresses without a known live member. It skips a seed
// that answered recently, because a seed behind NAT is alive although its seed address never appears in the member
// list.
func (j *seedJoiner) seedsToContact(seeds []netip.AddrPort) []netip.AddrPort {
	alive := j.members.aliveByAddress()
	alone := !slices.Contains(slices.Collect(maps.Values(alive)), true)
	return slices.DeleteFunc(slices.Clone(seeds), func(a netip.AddrPort) bool {
		recent := time.Since(j.lastContactAt[a]) < j.timing.rejoinInterval
		return alive[a.String()] || recent && !alone && !j.needsQuickRetry(a, alive)
	})
}

// needsQuickRetry reports whether a seed needs a quick retry. That is the case if the seed didn't answer. It is also the
// case if the member list still shows the seed as dead or left, because another exchange of lists corrects that.
func (j *seedJoiner) needsQuickRetry(a netip.AddrPort, alive map[string]bool) bool {
	isAlive, known := alive[a.String()]
	_, answered := j.lastContactAt[a]
	return !isAlive && (known || !answered)
}

// contactMembers exchanges member lists with the given addresses, several at a time. If they are seeds, it logs the
// failures.
func (j *seedJoiner) contactMembers(ctx context.Context, addresses []netip.AddrPort, areSeeds bool) {
	errs := make([]error, len(addresses))
	var group errgroup.Group
	group.SetLimit(maxConcurrentJoins)
	for i, a := range addresses {
		group.Go(func() error {
			errs[i] = j.exchangeMemberLists(a)
			if areSeeds && errs[i] == nil {
				j.hasJoined.Store(true)
			}
			return nil
		})
	}
	group.Wait() //nolint:errcheck // errs has the errors
	for i, err := range errs {
		if err == nil {
			j.lastContactAt[addresses[i]] = time.Now()
			continue
		}
		delete(j.lastContactAt, addresses[i])
		if areSeeds && ctx.Err() == nil {
			j.logJoinFailure(addresses[i], err)
		}
	}
}

func (j *seedJoiner) logJoinFailure(a netip.AddrPort, err error) {
	if why := explainKeyError(err.Error()); why != "" {
		j.warnRateLimited(why, "from", a.Addr().String())
		return
	}
	switch member := fmt.Sprintf("%s: %s", a, explainJoinError(a.String(), err.Error())); {
	case !j.config.WorksWithoutGossip:
		j.warnRateLimited("cannot join", "member", member)
	case !j.hasLoggedFailure:
		j.hasLoggedFailure = true
		j.log.Info("gossip gets no answer; the worker can do without it", "member", member)
	}
}

// seedTarget is a parsed entry of Config.SeedAddresses.
type seedTarget struct {
	host string
	port uint16
}

// parseSeedTargets parses Config.SeedAddresses and returns all errors in it.
func parseSeedTargets(join []string) ([]seedTarget, error) {
	var targets []seedTarget
	var errs []error
	for _, j := range join {
		host, port, err := splitAddress(j)
		switch {
		case err != nil:
			errs = append(errs, fmt.Errorf("join %w", err))
		case host == "" || port == 0:
			errs = append(errs, fmt.Errorf("join %q: it needs a host, and a port that is not 0", j))
		}
		targets = append(targets, seedTarget{host, port})
	}
	return targets, errors.Join(errs...)
}
