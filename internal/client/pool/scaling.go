package pool

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/base/doubling"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// This file decides when the pool starts and cancels workers. It does no I/O, and the time is an argument.
//
// The pool compares two sources: the launcher's list of allocations, and the coordinator's list of attached workers. A
// worker and its allocation are matched by the random suffix that their names share. An allocation normally goes
// through these steps:
//
//  1. The launcher accepts it (recordStart). It is now on probation.
//  2. It appears in the launcher's list, as pending and later as running (recordAllocations).
//  3. Its worker attaches, and the probation ends once the worker has stayed for probationPeriod (recordAttached).
//  4. Its worker exits when idle, and the next listing removes it.
//
// An allocation that ends while on probation is a failed start, and doubles the backoff of its launchSite. This keeps a
// broken configuration from flooding the cluster manager with workers.

const (
	// The backoff after a failed start doubles from initialStartBackoff to maxStartBackoff. A broken worker is thus
	// started five times in the first five minutes.
	initialStartBackoff, maxStartBackoff = 10 * time.Second, 10 * time.Minute
	// maxProbationPeriod is the longest time that a worker must stay attached for its start to count as a success. See
	// scalingState.probationPeriod.
	maxProbationPeriod = 30 * time.Second
	// The interval between listings of the allocations is minListInterval after a change, and grows to maxListInterval
	// while nothing happens.
	minListInterval, maxListInterval = 2 * time.Second, 30 * time.Second
	// maxListingDelay is how long a new allocation may be missing from the list.
	maxListingDelay = 10 * time.Second
	// slowHostTimeout is how long the pool waits for a host's worker to attach before it also starts a worker on the
	// next host.
	slowHostTimeout = 5 * time.Second
	// detachedTimeout is how long a worker may be detached before it is replaced.
	detachedTimeout = 30 * time.Second
	// outageGracePeriod is how long the pool waits after a coordinator outage before it cancels any allocation. A new
	// leader asks for too few workers at first, and a cancelled allocation loses its place in the queue.
	outageGracePeriod = 15 * time.Second
	// scaleDownDelay is how long pending workers are kept after demand drops. The drop is often brief, because each new
	// stage needs only a few workers at first.
	scaleDownDelay = 30 * time.Second
	// endReasonTimeout is how long the pool waits to learn why an allocation is ending.
	endReasonTimeout = time.Minute
	// maxConsecutiveRevocations is how many times in a row a site's allocations may be revoked without penalty. After
	// that, the pool assumes that the cluster manager revokes every worker, and counts each revocation as a failed
	// start.
	maxConsecutiveRevocations = 5
)

// scalingState is everything that the pool remembers. A new process can rebuild it from one list of allocations and one
// response of the coordinator, except for the backoffs and a range that an operator has set.
type scalingState struct {
	minWorkers, maxWorkers int
	// probationPeriod is how long a worker must stay attached for its start to count as a success.
	probationPeriod time.Duration

	launchSites      []*launchSite
	allocations      []*liveAllocation // oldest first
	wantedWorkers    int
	attachedBySuffix map[string]string // the workers' names, keyed by their random suffix (see randomSuffix)

	badHosts []string // the hosts to avoid, with the most recently reported host last
	// unavoidableBadHost is a bad host that the cluster manager chose despite being asked to avoid it, or "".
	unavoidableBadHost string

	update *rollingUpdate // nil unless some allocations are outdated

	listedAt, lastChangeAt, lastOutageAt time.Time
	lastFullyNeededAt                    time.Time // the last time at which the pool had no more workers than were wanted
}

// launchSite is a place where the pool starts workers: either one host, or the whole cluster manager. A failed start
// delays only the site where it happened.
type launchSite struct {
	host          string
	startBackoff  time.Duration // 0 if the last start has succeeded
	failedAt      time.Time
	failureReason string

	revocationCount int // how often allocations were revoked since a worker was last attached
	revokedAt       time.Time
}

// liveAllocation is an allocation that has not ended.
type liveAllocation struct {
	Allocation // its ID is empty until it appears in the launcher's list
	startOrder
	startedAt                       time.Time
	runningAt                       time.Time // when it was first listed as running
	endingAt                        time.Time // when it was first listed as ending
	firstAttachedAt, lastAttachedAt time.Time // when it was first and last seen as an attached worker
	// isOnProbation means that the start counts as failed if the allocation ends now.
	isOnProbation bool
}

// startOrder is the order to start a worker.
type startOrder struct {
	site            *launchSite
	countsTowardMin bool     // the worker is started to satisfy Config.MinWorkers
	hostsToAvoid    []string // see Worker.HostsToAvoid
}

func newScalingState(c Config) *scalingState {
	// A healthy worker stays attached at least until its idle timeout, so the probation period must be shorter than
	// that timeout. Two report intervals are subtracted, because the pool may notice both the attach and the exit up to
	// one round late.
	probation := min(c.idleExitTimeout(false)*3/4-2*reportInterval, maxProbationPeriod)
	s := &scalingState{minWorkers: c.MinWorkers, maxWorkers: c.MaxWorkers, probationPeriod: probation}

	for _, host := range c.Hosts {
		s.launchSites = append(s.launchSites, &launchSite{host: host})
	}
	if len(s.launchSites) == 0 {
		s.launchSites = []*launchSite{{}}
	}
	return s
}

// recordResponse records the coordinator's response.
func (s *scalingState) recordResponse(now time.Time, wanted int, workers []string) {
	wanted = max(wanted, s.workersWantedForTrial(now))
	attached := make(map[string]string, len(workers))
	for _, name := range workers {
		attached[randomSuffix(name)] = name
	}

	for _, alloc := range s.allocations {
		if name := attached[randomSuffix(alloc.WorkerName)]; name != "" {
			s.recordWorkerHost(alloc, name)
			s.recordAttached(now, alloc)
		} else if s.isAttached(alloc) || alloc.State == Pending && wanted < s.wantedWorkers {
			// List the allocations again soon, because this one may have ended, or may have to be cancelled.
			s.lastChangeAt = now
		}
	}

	s.wantedWorkers = wanted
	s.attachedBySuffix = attached
	if s.expectedWorkerCount(now) <= wanted {
		s.lastFullyNeededAt = now
	}
}

// setWorkerRange adopts the range that an operator has requested. Pending workers above the new maximum are cancelled
// at the next listing instead of after scaleDownDelay, because no rise in demand could use them.
func (s *scalingState) setWorkerRange(now time.Time, minWorkers, maxWorkers int) {
	s.minWorkers, s.maxWorkers = minWorkers, maxWorkers
	s.lastChangeAt = now
	if s.expectedWorkerCount(now) > maxWorkers {
		s.lastFullyNeededAt = time.Time{}
	}
}

// randomSuffix returns the random suffix of a name. A worker and its allocation have the same suffix.
func randomSuffix(name string) string { return name[strings.LastIndexByte(name, '-')+1:] }

// workerNamePattern returns the --name for the worker of an allocation.
func workerNamePattern(allocation string) string {
	return protocol.HostPlaceholder + "-" + randomSuffix(allocation)
}

func (s *scalingState) isAttached(alloc *liveAllocation) bool {
	return s.attachedBySuffix[randomSuffix(alloc.WorkerName)] != ""
}

// setBadHosts records the hosts that the coordinator considers bad.
func (s *scalingState) setBadHosts(hosts []string) {
	s.badHosts = hosts
	if !slices.Contains(hosts, s.unavoidableBadHost) {
		s.unavoidableBadHost = ""
	}
}

// recordWorkerHost updates s.unavoidableBadHost when a worker first attaches. The worker's name contains its host, so
// it shows whether the cluster manager has avoided the latest bad host.
func (s *scalingState) recordWorkerHost(alloc *liveAllocation, name string) {
	if !alloc.firstAttachedAt.IsZero() || len(alloc.hostsToAvoid) == 0 {
		return
	}
	s.unavoidableBadHost = alloc.hostsToAvoid[len(alloc.hostsToAvoid)-1]
	if name != protocol.ExpandWorkerName(workerNamePattern(alloc.WorkerName), s.unavoidableBadHost) {
		s.unavoidableBadHost = ""
	}
}

// usableHosts returns the hosts on which the pool can start a worker now, for the field Pool.usable_hosts of its
// report.
func (s *scalingState) usableHosts(now time.Time) (hosts []string) {
	for _, site := range s.launchSites {
		if !site.isBackingOff(now) && len(hosts) < protocol.MaxReportedUsableHosts {
			hosts = append(hosts, cmp.Or(site.host, s.unavoidableBadHost))
		}
	}
	return hosts
}

// endProbation records that a worker's exit must not count as a failed start.
func (s *scalingState) endProbation(worker string) {
	for _, alloc := range s.allocations {
		alloc.isOnProbation = alloc.isOnProbation && randomSuffix(alloc.WorkerName) != randomSuffix(worker)
	}
}

// recordAttached records that a worker is attached. Once the worker has stayed attached for the probation period, its
// site's backoff is reset, provided that the worker was started after the site's last failure.
func (s *scalingState) recordAttached(now time.Time, alloc *liveAllocation) {
	alloc.State = Running
	alloc.firstAttachedAt = cmp.Or(alloc.firstAttachedAt, now)
	alloc.lastAttachedAt = now
	alloc.site.revocationCount = 0

	if now.Sub(alloc.firstAttachedAt) < s.probationPeriod {
		return
	}
	alloc.isOnProbation = false
	if alloc.startedAt.After(alloc.site.failedAt) {
		alloc.site.startBackoff = 0
	}
}

// recordOutage records an outage of the coordinator. Workers that exit because of the outage don't count as failed
// starts.
func (s *scalingState) recordOutage(now time.Time) {
	s.lastOutageAt, s.lastChangeAt = now, now
	for _, alloc := range s.allocations {
		alloc.isOnProbation = false
	}
}

// isListingDue reports whether the allocations should be listed. The interval is a quarter of the time since the last
// change, within its limits: after a quiet minute, for example, it is 15 seconds.
func (s *scalingState) isListingDue(now time.Time) bool {
	every := min(max(now.Sub(s.lastChangeAt)/4, minListInterval), maxListInterval)
	return now.Sub(s.listedAt) >= every
}

// recordAllocations updates the state from the launcher's list of allocations. It also adopts the allocations that an
// earlier process of this pool has started.
func (s *scalingState) recordAllocations(now time.Time, list []Allocation) {
	if s.listedAt.IsZero() && slices.ContainsFunc(list, func(listed Allocation) bool { return listed.State == Pending }) {
		// Treat this like an outage, because the coordinator may have restarted together with the pool.
		s.recordOutage(now)
	}
	s.listedAt = now

	// Update the known allocations. One that isn't listed has ended, unless it is too new to have appeared yet.
	unknown := make(map[string]Allocation, len(list))
	for _, listed := range list {
		unknown[listed.WorkerName] = listed
	}
	for _, alloc := range s.allocations {
		if listed, ok := unknown[alloc.WorkerName]; ok {
			alloc.Allocation = listed
		} else if alloc.ID != "" || now.Sub(alloc.startedAt) >= maxListingDelay {
			alloc.State = Ended
			alloc.Reason = ""
		}
		delete(unknown, alloc.WorkerName)
		if alloc.State == Running {
			alloc.runningAt = cmp.Or(alloc.runningAt, now)
		}
		alloc.recordIfStartFailed(now)
	}
	s.allocations = slices.DeleteFunc(s.allocations, func(alloc *liveAllocation) bool { return alloc.State == Ended })

	// Adopt the live allocations that remain unknown.
	for _, listed := range list {
		if _, ok := unknown[listed.WorkerName]; ok && listed.State < Ending {
			order := startOrder{site: s.siteForAdoptedAllocation(), countsTowardMin: s.isBelowMin()}
			s.allocations = append(s.allocations, &liveAllocation{Allocation: listed, startOrder: order})
			delete(unknown, listed.WorkerName)
		}
	}
}

// recordIfStartFailed records a failed start if the allocation has ended by itself before its worker was attached for
// scalingState.probationPeriod.
func (a *liveAllocation) recordIfStartFailed(now time.Time) {
	// The reason for an end matters only during probation, so only then is it worth waiting for.
	if a.State == Ending {
		a.endingAt = cmp.Or(a.endingAt, now)
		if !a.isOnProbation || now.Sub(a.endingAt) >= endReasonTimeout {
			a.State = Ended
		}
	}

	if a.State != Ended || !a.isOnProbation {
		return
	}

	// Count allocations that were revoked together only once, because one scancel may end many of them.
	if a.WasRevoked && !a.startedAt.Before(a.site.revokedAt) {
		a.site.revocationCount++
		a.site.revokedAt = now
	}
	if !a.WasRevoked || a.site.revocationCount > maxConsecutiveRevocations {
		a.site.recordFailedStart(now, a.startedAt, cmp.Or(a.Reason, "it ended without a message"))
	}
}

// siteForAdoptedAllocation returns the site for an allocation that an earlier process has started. If there are several
// hosts, the real site is unknown. It then returns a dummy site, so that the allocation blocks no host.
func (s *scalingState) siteForAdoptedAllocation() *launchSite {
	if len(s.launchSites) > 1 {
		return &launchSite{}
	}
	return s.launchSites[0]
}

// recordFailedStart records a failed start. Workers that were started together lengthen the backoff only once.
func (site *launchSite) recordFailedStart(now, startedAt time.Time, reason string) {
	site.failureReason = reason
	if startedAt.After(site.failedAt) {
		site.failedAt = now
		site.startBackoff = doubling.Next(site.startBackoff, initialStartBackoff, maxStartBackoff)
	}
}

// recordStart records that the launcher has accepted a worker.
func (s *scalingState) recordStart(now time.Time, order startOrder, worker string) {
	s.lastChangeAt = now
	s.allocations = append(s.allocations, &liveAllocation{
		Allocation: Allocation{WorkerName: worker}, startOrder: order, startedAt: now, isOnProbation: true,
	})
}

// removeAllocation forgets an allocation. If the allocation has started after all, the next listing restores it.
func (s *scalingState) removeAllocation(a Allocation) {
	s.allocations = slices.DeleteFunc(s.allocations, func(alloc *liveAllocation) bool { return alloc.WorkerName == a.WorkerName })
}

// nextStart decides whether to start one more worker, and where. It prefers hosts that are not bad, then the host
// that was reported as bad longest ago. Ties go to the site that has failed least.
func (s *scalingState) nextStart(now time.Time) (_ startOrder, ok bool) {
	all := len(s.attachedBySuffix) + s.countAllocations(func(alloc *liveAllocation) bool { return !s.isAttached(alloc) })
	if s.expectedWorkerCount(now) >= s.wantedWorkers || all >= s.maxWorkers {
		return startOrder{}, false
	}

	isBetter := func(a, b *launchSite) bool {
		// Index returns -1 for a host that isn't bad, so such hosts come first.
		byBadness := cmp.Compare(slices.Index(s.badHosts, a.host), slices.Index(s.badHosts, b.host))
		return cmp.Or(byBadness, cmp.Compare(a.startBackoff, b.startBackoff)) < 0
	}
	var best *launchSite
	for _, site := range s.launchSites {
		if (best == nil || isBetter(site, best)) && s.canStartAt(now, site) {
			best = site
		}
	}
	return startOrder{site: best, countsTowardMin: s.isBelowMin(), hostsToAvoid: s.badHosts}, best != nil
}

func (site *launchSite) isBackingOff(now time.Time) bool {
	return now.Sub(site.failedAt) < site.startBackoff
}

// canStartAt reports whether a site can take one more worker.
func (s *scalingState) canStartAt(now time.Time, site *launchSite) bool {
	switch {
	case site.isBackingOff(now):
		return false
	case site.host != "": // a host takes one worker
		return s.countAllocations(func(alloc *liveAllocation) bool { return alloc.site == site }) == 0
	case site.startBackoff > 0: // after a failure, start one worker at a time until a start succeeds
		return s.countAllocations(func(alloc *liveAllocation) bool { return alloc.startedAt.After(site.failedAt) }) == 0
	}

	// Start a single worker first. Start the others only after the coordinator has listed that worker as attached
	// twice. Once is not enough, because a coordinator may accept a worker and then refuse it.
	wasSeenTwice := func(alloc *liveAllocation) bool { return alloc.lastAttachedAt.After(alloc.firstAttachedAt) }
	return len(s.allocations) == 0 || s.countAllocations(wasSeenTwice) > 0
}

// surplusAllocations returns the pending allocations to cancel, newest first. Call it right after recordAllocations.
func (s *scalingState) surplusAllocations(now time.Time) (cancel []Allocation) {
	demandMayRise := s.wantedWorkers > 0 && now.Sub(s.lastFullyNeededAt) < scaleDownDelay
	if demandMayRise || now.Sub(s.lastOutageAt) < outageGracePeriod {
		return nil
	}

	extra := s.expectedWorkerCount(now) - s.wantedWorkers
	for _, alloc := range slices.Backward(s.allocations) {
		canCancel := alloc.State == Pending && alloc.ID != "" && !s.isAttached(alloc)
		if canCancel && len(cancel) < extra {
			cancel = append(cancel, alloc.Allocation)
		}
	}
	return cancel
}

// expectedWorkerCount counts the workers that are attached, or can be expected to attach.
func (s *scalingState) expectedWorkerCount(now time.Time) int {
	return len(s.attachedBySuffix) + s.countAllocations(func(alloc *liveAllocation) bool {
		switch {
		case s.isAttached(alloc):
			return false // already counted
		case !alloc.lastAttachedAt.IsZero(): // it has detached, and may come back
			return now.Sub(alloc.lastAttachedAt) < detachedTimeout
		}
		// A cluster manager's queue may take any time, whereas a host's worker should attach promptly.
		return alloc.site.host == "" || now.Sub(alloc.startedAt) < slowHostTimeout
	})
}

// pendingCount counts the workers that have not attached yet.
func (s *scalingState) pendingCount() int {
	return s.countAllocations(func(alloc *liveAllocation) bool { return alloc.firstAttachedAt.IsZero() && !s.isAttached(alloc) })
}

func (s *scalingState) isBelowMin() bool {
	return s.countAllocations(func(alloc *liveAllocation) bool { return alloc.countsTowardMin }) < s.minWorkers
}

func (s *scalingState) countAllocations(matches func(*liveAllocation) bool) (n int) {
	for _, alloc := range s.allocations {
		if matches(alloc) {
			n++
		}
	}
	return n
}

// waitReason explains why workers don't start. It says why the oldest pending allocation is waiting, and adds the
// messages about failed starts and outdated workers.
func (s *scalingState) waitReason(now time.Time) string {
	var reasons []string
	if i := slices.IndexFunc(s.allocations, func(alloc *liveAllocation) bool { return alloc.State == Pending && alloc.Reason != "" }); i >= 0 {
		reasons = append(reasons, s.allocations[i].Reason)
	}
	reasons = append(reasons, s.startFailureMessages(now)...)
	if n := s.outdatedCount(); n > 0 {
		reasons = append(reasons, fmt.Sprintf("outdated workers left to replace: %d", n))
	}
	return strings.Join(reasons, "; ")
}

// startFailureMessages returns a message for each site whose last start has failed. It also reports a worker that runs
// but has not reached the coordinator.
func (s *scalingState) startFailureMessages(now time.Time) (reasons []string) {
	isSilent := func(alloc *liveAllocation) bool {
		return alloc.firstAttachedAt.IsZero() && now.Sub(cmp.Or(alloc.runningAt, now)) >= detachedTimeout
	}
	if i := slices.IndexFunc(s.allocations, isSilent); i >= 0 {
		reasons = append(reasons, s.allocations[i].WorkerName+" runs, but has not reached the coordinator: check --advertise and the firewall")
	}

	for _, site := range s.launchSites {
		if site.startBackoff > 0 {
			reasons = append(reasons, fmt.Sprintf("%s failed to start (pause %s): %s", cmp.Or(site.host, "a worker"), site.startBackoff, site.failureReason))
		}
	}
	return reasons
}
