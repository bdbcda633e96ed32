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

	"github.com/millrace/millrace/internal/base/doubling"
)

const (
	minJoinBackoff     = 50 * time.Millisecond // doubles up to timingProfile.maxJoinBackoff
	maxConcurrentJoins = 16                    // addresses that are contacted at a time
)

// seedJoiner contacts each seed address (Config.SeedAddresses) at which no live member is known. An isolated member
// retries quickly. A connected member resolves the seeds again periodically, which heals network partitions and finds
// seeds that have moved.
//
// The seedJoiner also contacts dead members until gossip forgets them. After a short network partition, a member may
// not know that it was declared dead. Being contacted gives it the chance to refute that.
type seedJoiner struct {
	*Gossip
	configuredSeeds  []seedTarget
	optionalResolver BackgroundResolver           // resolves the seeds if Config.IsGossipOptional is set
	lastContactAt    map[netip.AddrPort]time.Time // only for addresses whose latest contact succeeded
	backoff          time.Duration                // the previous backoff
	hasLoggedFailure bool                         // a failed join has been logged; used only with Config.IsGossipOptional
}

// run calls runJoinRound repeatedly until ctx is done. The next round starts early if a member dies or leaves.
func (j *seedJoiner) run(ctx context.Context) {
	for ctx.Err() == nil {
		delay := j.runJoinRound(ctx)
		select {
		case <-time.After(delay):
		case <-j.memberDeparted:
		case <-j.rejoinRequested:
			j.contactMembers(ctx, j.Seeds(), contactSeeds)
		case <-ctx.Done():
		}
	}
}

// Rejoin exchanges member lists with all seeds in the background, even with those that seem alive. A seed that has
// restarted knows no member, and this member might take most of a minute to notice that its old process is gone.
func (g *Gossip) Rejoin() { signalWithoutBlocking(g.rejoinRequested) }

// runJoinRound contacts the addresses that are due, and returns the delay until the next round.
func (j *seedJoiner) runJoinRound(ctx context.Context) time.Duration {
	seeds, allResolved := j.resolveSeeds(ctx)
	j.resolvedSeeds.Store(seeds)
	j.contactMembers(ctx, j.seedsToContact(seeds), contactSeeds)
	j.contactMembers(ctx, j.sampleDeadMembers(seeds), contactDeadMembers)

	// A successful contact sets hasJoined. However, there may be no seed to contact, either because none exists or
	// because a seed is already known to be alive.
	alive := j.members.aliveByAddress()
	hasNoSeeds := allResolved && len(seeds) == 0
	anySeedAlive := slices.ContainsFunc(seeds, func(a netip.AddrPort) bool { return alive[a.String()] })
	if hasNoSeeds || anySeedAlive {
		j.hasJoined.Store(true)
	}

	connected := anyAlive(alive) || len(j.configuredSeeds) == 0
	anySeedNeedsRetry := slices.ContainsFunc(seeds, func(a netip.AddrPort) bool { return j.needsQuickRetry(a, alive) })
	reachedAllSeeds := (allResolved || j.config.IsGossipOptional) && !anySeedNeedsRetry
	switch {
	case !connected: // retry with exponential backoff
		j.backoff = doubling.Next(j.backoff, minJoinBackoff, j.timing.maxJoinBackoff)
		return jitter(j.backoff)
	case !reachedAllSeeds || len(j.members.deadAddressesToContact()) > 0:
		j.backoff = j.timing.maxJoinBackoff
		return jitter(j.backoff)
	default: // nobody is missing
		j.backoff = 0
		return jitter(j.timing.rejoinInterval)
	}
}

// anyAlive reports whether a result of memberTable.aliveByAddress contains a live member.
func anyAlive(alive map[string]bool) bool {
	return slices.Contains(slices.Collect(maps.Values(alive)), true)
}

// sampleDeadMembers returns a random sample of the dead members that this member should contact (see
// memberTable.deadAddressesToContact). It omits the seeds, which are contacted anyway.
func (j *seedJoiner) sampleDeadMembers(seeds []netip.AddrPort) []netip.AddrPort {
	dead := j.members.deadAddressesToContact()
	dead = slices.DeleteFunc(dead, func(a netip.AddrPort) bool { return slices.Contains(seeds, a) })
	rand.Shuffle(len(dead), func(i, k int) { dead[i], dead[k] = dead[k], dead[i] })
	return dead[:min(len(dead), maxConcurrentJoins)]
}

// jitter randomizes a delay, so that members don't all contact a seed at the same moment.
func jitter(d time.Duration) time.Duration { return d/2 + rand.N(d/2+1) }

// resolveSeeds returns the current addresses of the seeds, except this member's own. It also
// reports whether all names resolved, and removes every other address from lastContactAt.
func (j *seedJoiner) resolveSeeds(ctx context.Context) (seeds []netip.AddrPort, allResolved bool) {
	allResolved = true
	for _, t := range j.configuredSeeds {
		addrs := j.resolveSeedHost(ctx, t.host)
		if len(addrs) == 0 {
			allResolved = false
		}
		for _, a := range addrs {
			seed := netip.AddrPortFrom(a, t.port)
			if !slices.Contains(j.ownAddresses, seed) && !slices.Contains(seeds, seed) {
				seeds = append(seeds, seed)
			}
		}
	}

	maps.DeleteFunc(j.lastContactAt, func(a netip.AddrPort, _ time.Time) bool { return !slices.Contains(seeds, a) })
	return seeds, allResolved
}

// resolveSeedHost returns the addresses of a seed's host. If gossip is optional, the seeds come from a token, whose
// host name may never resolve on this network. That name then causes neither a delay nor a warning.
func (j *seedJoiner) resolveSeedHost(ctx context.Context, host string) []netip.Addr {
	if j.config.IsGossipOptional {
		return j.optionalResolver.LatestAddresses(host)
	}

	addrs, err := j.config.Resolver.Resolve(ctx, host)
	if err != nil || len(addrs) == 0 {
		j.warnRateLimited("cannot resolve a member to join", "host", fmt.Sprintf("%s: %v", host, err))
	}
	return addrs
}

// seedsToContact returns the seeds to contact now, which are the seed addresses without a known live member. It skips a
// seed that answered recently, because a seed behind NAT is alive although its seed address never appears in the member
// list.
func (j *seedJoiner) seedsToContact(seeds []netip.AddrPort) []netip.AddrPort {
	alive := j.members.aliveByAddress()
	connected := anyAlive(alive)
	return slices.DeleteFunc(slices.Clone(seeds), func(a netip.AddrPort) bool {
		answeredRecently := time.Since(j.lastContactAt[a]) < j.timing.rejoinInterval
		canWait := connected && answeredRecently && !j.needsQuickRetry(a, alive)
		return alive[a.String()] || canWait
	})
}

// needsQuickRetry reports whether a seed needs a quick retry. That is the case if the seed didn't answer. It is also
// the case if the member list still shows the seed as dead or left, because another exchange of lists corrects that.
func (j *seedJoiner) needsQuickRetry(a netip.AddrPort, alive map[string]bool) bool {
	isAlive, known := alive[a.String()]
	_, answered := j.lastContactAt[a]
	return !isAlive && (known || !answered)
}

// contactReason says why addresses are being contacted.
type contactReason int

const (
	contactSeeds       contactReason = iota // a success counts as joining the cluster, and a failure is logged
	contactDeadMembers                      // a failure is expected
)

// contactMembers exchanges member lists with the given addresses, several at a time, and records which have answered.
func (j *seedJoiner) contactMembers(ctx context.Context, addresses []netip.AddrPort, kind contactReason) {
	errs := make([]error, len(addresses))
	var group errgroup.Group
	group.SetLimit(maxConcurrentJoins)
	for i, a := range addresses {
		group.Go(func() error {
			errs[i] = j.exchangeMemberLists(a)
			if kind == contactSeeds && errs[i] == nil {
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
		if kind == contactSeeds && ctx.Err() == nil {
			j.logJoinFailure(addresses[i], err)
		}
	}
}

func (j *seedJoiner) logJoinFailure(a netip.AddrPort, err error) {
	if advice, ok := explainKeyError(err.Error()); ok {
		j.warnRateLimited(advice, "from", a.Addr().String())
		return
	}

	member := fmt.Sprintf("%s: %s", a, explainJoinError(a.String(), err.Error()))
	switch {
	case !j.config.IsGossipOptional:
		j.warnRateLimited("cannot join", "member", member)
	case !j.hasLoggedFailure:
		j.hasLoggedFailure = true
		j.logger.Info("gossip gets no answer; the worker can do without it", "member", member)
	}
}

// seedTarget is a parsed entry of Config.SeedAddresses.
type seedTarget struct {
	host string
	port uint16
}

// parseSeedTargets parses Config.SeedAddresses and returns all errors in it.
func parseSeedTargets(addresses []string) ([]seedTarget, error) {
	var targets []seedTarget
	var errs []error
	for _, address := range addresses {
		host, port, err := splitAddress(address)
		switch {
		case err != nil:
			errs = append(errs, fmt.Errorf("join %w", err))
		case host == "" || port == 0:
			errs = append(errs, fmt.Errorf("join %q: it needs a host, and a port that is not 0", address))
		}
		targets = append(targets, seedTarget{host: host, port: port})
	}
	return targets, errors.Join(errs...)
}
