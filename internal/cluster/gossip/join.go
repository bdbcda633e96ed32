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
	firstRetry         = 50 * time.Millisecond // doubles up to profile.maxRetry
	maxConcurrentJoins = 16                    // addresses that are contacted at a time
)

// joiner contacts each seed address (Config.Join) at which no live member is known. An isolated member retries
// quickly. A connected member resolves the seeds again periodically, which heals network partitions and finds
// seeds that have moved.
//
// The joiner also contacts dead members until gossip forgets them. After a short network partition, a member may
// not know that it was declared dead. Being contacted gives it the chance to refute that.
type joiner struct {
	*Gossip
	targets  []target
	answered map[netip.AddrPort]time.Time
	pause    time.Duration // the previous backoff
	noted    bool          // a failed join has been logged; used only with Config.Optional
}

// target is a parsed entry of Config.Join.
type target struct {
	host string
	port uint16
}

// parseTargets parses Config.Join and returns all errors in it.
func parseTargets(join []string) ([]target, error) {
	var targets []target
	var errs []error
	for _, j := range join {
		host, port, err := splitAddress(j)
		switch {
		case err != nil:
			errs = append(errs, fmt.Errorf("join %w", err))
		case host == "" || port == 0:
			errs = append(errs, fmt.Errorf("join %q: it needs a host, and a port that is not 0", j))
		}
		targets = append(targets, target{host, port})
	}
	return targets, errors.Join(errs...)
}

// run calls j.round repeatedly until ctx is done. The next round starts early if a member dies or leaves.
func (j *joiner) run(ctx context.Context) {
	for ctx.Err() == nil {
		select {
		case <-time.After(j.round(ctx)):
		case <-j.ended:
		case <-ctx.Done():
		}
	}
}

// round contacts the addresses that are due, and returns the delay until the next round.
func (j *joiner) round(ctx context.Context) time.Duration {
	seeds, resolved := j.resolveSeeds(ctx)
	j.seeds.Store(seeds)
	j.contactAll(ctx, j.due(seeds), true)
	j.contactAll(ctx, j.deadToContact(seeds), false)
	alive := j.table.aliveByAddress()
	// A seed that is known to be alive is never contacted.
	if resolved && len(seeds) == 0 || slices.ContainsFunc(seeds, func(a netip.AddrPort) bool { return alive[a.String()] }) {
		j.joined.Store(true)
	}
	connected := slices.Contains(slices.Collect(maps.Values(alive)), true) || len(j.targets) == 0
	missing := slices.ContainsFunc(seeds, func(a netip.AddrPort) bool { return j.missing(a, alive) })
	if connected && resolved && !missing && len(j.table.deadAddresses(j.config.Role)) == 0 {
		j.pause = 0
		return jitter(j.profile.rejoin)
	}
	j.pause = min(max(2*j.pause, firstRetry), j.profile.maxRetry)
	if connected {
		j.pause = j.profile.maxRetry
	}
	return jitter(j.pause)
}

// deadToContact returns a random sample of the dead members that this member should contact (see
// table.deadAddresses). It omits the seeds, which are contacted anyway.
func (j *joiner) deadToContact(seeds []netip.AddrPort) []netip.AddrPort {
	dead := slices.DeleteFunc(j.table.deadAddresses(j.config.Role), func(a netip.AddrPort) bool { return slices.Contains(seeds, a) })
	rand.Shuffle(len(dead), func(i, k int) { dead[i], dead[k] = dead[k], dead[i] })
	return dead[:min(len(dead), maxConcurrentJoins)]
}

// jitter randomizes a delay, so that members don't all contact a seed at the same moment.
func jitter(d time.Duration) time.Duration { return d/2 + rand.N(d/2+1) }

// resolveSeeds returns the current addresses of the seeds, except this member's own. It also
// reports whether all names resolved.
func (j *joiner) resolveSeeds(ctx context.Context) (seeds []netip.AddrPort, resolved bool) {
	resolved = true
	for _, t := range j.targets {
		addrs, err := j.config.Resolve.Resolve(ctx, t.host)
		if err != nil || len(addrs) == 0 {
			resolved = false
			j.warn("cannot resolve a member to join", "host", fmt.Sprintf("%s: %v", t.host, err))
		}
		for _, a := range addrs {
			if to := netip.AddrPortFrom(a, t.port); !slices.Contains(j.own, to) && !slices.Contains(seeds, to) {
				seeds = append(seeds, to)
			}
		}
	}
	maps.DeleteFunc(j.answered, func(a netip.AddrPort, _ time.Time) bool { return !slices.Contains(seeds, a) })
	return seeds, resolved
}

// due returns the seeds to contact now, which are the seed addresses without a known live member. It skips a seed
// that answered recently, because a seed behind NAT is alive although its seed address never appears in the member
// list.
func (j *joiner) due(seeds []netip.AddrPort) []netip.AddrPort {
	alive := j.table.aliveByAddress()
	alone := !slices.Contains(slices.Collect(maps.Values(alive)), true)
	return slices.DeleteFunc(slices.Clone(seeds), func(a netip.AddrPort) bool {
		recent := time.Since(j.answered[a]) < j.profile.rejoin
		return alive[a.String()] || recent && !alone && !j.missing(a, alive)
	})
}

// missing reports whether a seed needs a quick retry. That is the case if the seed didn't answer. It is also the
// case if the member list still shows the seed as dead or left, because another exchange of lists corrects that.
func (j *joiner) missing(a netip.AddrPort, alive map[string]bool) bool {
	isAlive, known := alive[a.String()]
	_, answered := j.answered[a]
	return !isAlive && (known || !answered)
}

// contactAll exchanges member lists with the given addresses, several at a time. If they are seeds, it logs the
// failures.
func (j *joiner) contactAll(ctx context.Context, due []netip.AddrPort, areSeeds bool) {
	errs := make([]error, len(due))
	var group errgroup.Group
	group.SetLimit(maxConcurrentJoins)
	for i, a := range due {
		group.Go(func() error {
			errs[i] = j.pushPull(a)
			if areSeeds && errs[i] == nil {
				j.joined.Store(true)
			}
			return nil
		})
	}
	group.Wait() //nolint:errcheck // errs has the errors
	for i, err := range errs {
		if err == nil {
			j.answered[due[i]] = time.Now()
			continue
		}
		delete(j.answered, due[i])
		if areSeeds && ctx.Err() == nil {
			j.warnFailed(due[i], err)
		}
	}
}

func (j *joiner) warnFailed(a netip.AddrPort, err error) {
	if why := explainKeyError(err.Error()); why != "" {
		j.warn(why, "from", a.Addr().String())
		return
	}
	switch member := fmt.Sprintf("%s: %s", a, explainJoinError(a.String(), err.Error())); {
	case !j.config.Optional:
		j.warn("cannot join", "member", member)
	case !j.noted:
		j.noted = true
		j.log.Info("gossip gets no answer; the worker can do without it", "member", member)
	}
}
