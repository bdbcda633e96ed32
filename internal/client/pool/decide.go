package pool

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/contract/protocol"
)

// This file has all of the pool's decisions. It does no I/O, and the time is an argument.

const (
	// The pause after a failed start doubles from firstPause to longestPause. A broken worker is thus
	// started five times in the first five minutes.
	firstPause, longestPause = 10 * time.Second, 10 * time.Minute
	// longestTrial is the longest time that a worker must stay attached for its start to count as a success. See
	// state.trial.
	longestTrial = 30 * time.Second
	// The interval between listings of the allocations is listOften after a change, and grows to listSeldom while
	// nothing happens.
	listOften, listSeldom = 2 * time.Second, 30 * time.Second
	// listLag is how long a new allocation may be missing from the list.
	listLag = 10 * time.Second
	// slowHost is how long the pool waits for a host's worker to attach before it also starts a worker on the next
	// host.
	slowHost = 5 * time.Second
	// lostAfter is how long a worker may be detached before it is replaced.
	lostAfter = 30 * time.Second
	// recovery is how long the pool waits after a coordinator outage before it cancels any allocation. A new
	// leader asks for too few workers at first, and a cancelled allocation loses its place in the queue.
	recovery = 15 * time.Second
	// lull is how long pending workers are kept after demand drops. The drop is often brief, because each new
	// stage needs only a few workers at first.
	lull = 30 * time.Second
	// longestEnding is how long the pool waits to learn why an allocation is ending.
	longestEnding = time.Minute
	// maxRevoked is how many times in a row a site's allocations may be revoked without penalty. After that, the
	// pool assumes that the cluster manager revokes every worker, and counts each revocation as a failed start.
	maxRevoked = 5
)

// state is everything that the pool remembers. A new process can rebuild it, except for the pauses and a range that
// an operator has set, from one list of allocations and one answer of the coordinator.
type state struct {
	min, max int
	// trial is how long a worker must stay attached for its start to count as a success.
	trial time.Duration

	sites    []*site
	members  []*member // oldest first
	wanted   int
	attached map[string]string // the workers' names, keyed by their random suffix (see letters)

	bad []string // the hosts to avoid, with the most recently reported host last
	// unavoidable is a bad host that the cluster manager chose despite being asked to avoid it, or "".
	unavoidable string

	listedAt, changedAt, outageAt time.Time
	neededAt                      time.Time // the last time at which the pool had no more workers than were wanted
}

// site is a place where the pool starts workers: either one host, or the whole cluster manager. A failed start
// pauses only the site where it happened.
type site struct {
	host     string
	pause    time.Duration // 0 if the last start has succeeded
	failedAt time.Time
	failure  string

	revoked   int // how often allocations were revoked since a worker was last attached
	revokedAt time.Time
}

// member is an allocation that has not ended.
type member struct {
	Allocation // its ID is empty until it appears in the launcher's list
	start
	startedAt           time.Time
	runningAt           time.Time // when it was first listed as running
	endingAt            time.Time // when it was first listed as ending
	firstSeen, lastSeen time.Time // when it was first and last seen as an attached worker
	// onTrial means that the start counts as failed if the allocation ends now.
	onTrial bool
}

// start is the order to start a worker.
type start struct {
	site   *site
	forMin bool     // the worker is started to satisfy Config.Min
	avoid  []string // see Worker.Avoid
}

func newState(c Config) *state {
	// A healthy worker stays attached at least until its idle timeout, so the trial period must be shorter than
	// that timeout. Two rounds are subtracted, because the pool may notice both the attach and the exit up to one
	// round late.
	s := &state{min: c.Min, max: c.Max, trial: min(c.idleExit(false)*3/4-2*round, longestTrial)}
	for _, host := range c.Hosts {
		s.sites = append(s.sites, &site{host: host})
	}
	if len(s.sites) == 0 {
		s.sites = []*site{{}}
	}
	return s
}

// answered records the coordinator's answer.
func (s *state) answered(now time.Time, wanted int, workers []string) {
	attached := make(map[string]string, len(workers))
	for _, name := range workers {
		attached[letters(name)] = name
	}
	for _, m := range s.members {
		if name := attached[letters(m.Worker)]; name != "" {
			s.placed(m, name)
			s.seen(now, m)
		} else if s.isAttached(m) || m.State == Pending && wanted < s.wanted {
			// List the allocations again soon, because this one may have ended, or may have to be cancelled.
			s.changedAt = now
		}
	}
	s.wanted = wanted
	s.attached = attached
	if s.supply(now) <= wanted {
		s.neededAt = now
	}
}

// scaled adopts the range that an operator has requested. Pending workers above the new maximum are cancelled at the
// next listing instead of after a lull, because no rise in demand could use them.
func (s *state) scaled(now time.Time, least, most int) {
	s.min, s.max = least, most
	s.changedAt = now
	if s.supply(now) > most {
		s.neededAt = time.Time{}
	}
}

// letters returns the random suffix of a name. A worker and its allocation have the same suffix.
func letters(name string) string { return name[strings.LastIndexByte(name, '-')+1:] }

// namePattern returns the --name for the worker of an allocation.
func namePattern(allocation string) string {
	return protocol.HostPlaceholder + "-" + letters(allocation)
}

func (s *state) isAttached(m *member) bool { return s.attached[letters(m.Worker)] != "" }

// avoid records the hosts that the coordinator considers bad.
func (s *state) avoid(hosts []string) {
	s.bad = hosts
	if !slices.Contains(hosts, s.unavoidable) {
		s.unavoidable = ""
	}
}

// placed updates s.unavoidable when a worker first attaches. The worker's name contains its host, so it shows
// whether the cluster manager has avoided the latest bad host.
func (s *state) placed(m *member, name string) {
	if !m.firstSeen.IsZero() || len(m.avoid) == 0 {
		return
	}
	s.unavoidable = m.avoid[len(m.avoid)-1]
	if name != protocol.WorkerName(namePattern(m.Worker), s.unavoidable) {
		s.unavoidable = ""
	}
}

// usableHosts returns the hosts on which the pool can start a worker now, for the field Pool.usable_hosts of its
// report.
func (s *state) usableHosts(now time.Time) (hosts []string) {
	for _, t := range s.sites {
		if !t.isPaused(now) && len(hosts) < protocol.MaxUsableHosts {
			hosts = append(hosts, cmp.Or(t.host, s.unavoidable))
		}
	}
	return hosts
}

// excuse records that a worker's exit must not count as a failed start.
func (s *state) excuse(worker string) {
	for _, m := range s.members {
		m.onTrial = m.onTrial && letters(m.Worker) != letters(worker)
	}
}

// seen records that a worker is attached. Once the worker has stayed attached for the trial period, its site's
// pause is reset, provided that the worker was started after the site's last failure.
func (s *state) seen(now time.Time, m *member) {
	m.State = Running
	m.firstSeen = cmp.Or(m.firstSeen, now)
	m.lastSeen = now
	m.site.revoked = 0
	if now.Sub(m.firstSeen) < s.trial {
		return
	}
	m.onTrial = false
	if m.startedAt.After(m.site.failedAt) {
		m.site.pause = 0
	}
}

// unanswered records an outage of the coordinator. Workers that exit because of the outage don't count as failed
// starts.
func (s *state) unanswered(now time.Time) {
	s.outageAt, s.changedAt = now, now
	for _, m := range s.members {
		m.onTrial = false
	}
}

// listIsDue reports whether the allocations should be listed.
func (s *state) listIsDue(now time.Time) bool {
	every := min(max(now.Sub(s.changedAt)/4, listOften), listSeldom)
	return now.Sub(s.listedAt) >= every
}

// listed updates the state from the launcher's list of allocations. It also adopts the allocations that an earlier
// process of this pool has started.
func (s *state) listed(now time.Time, list []Allocation) {
	if s.listedAt.IsZero() && slices.ContainsFunc(list, func(a Allocation) bool { return a.State == Pending }) {
		// Treat this like an outage, because the coordinator may have restarted together with the pool.
		s.unanswered(now)
	}
	s.listedAt = now
	unknown := make(map[string]Allocation, len(list))
	for _, a := range list {
		unknown[a.Worker] = a
	}
	for _, m := range s.members {
		if a, ok := unknown[m.Worker]; ok {
			m.Allocation = a
		} else if m.ID != "" || now.Sub(m.startedAt) >= listLag {
			m.State = Ended
			m.Reason = ""
		}
		delete(unknown, m.Worker)
		if m.State == Running {
			m.runningAt = cmp.Or(m.runningAt, now)
		}
		m.judgeEnd(now)
	}
	s.members = slices.DeleteFunc(s.members, func(m *member) bool { return m.State == Ended })
	for _, a := range list {
		if _, ok := unknown[a.Worker]; ok && a.State < Ending {
			s.members = append(s.members, &member{Allocation: a, start: start{site: s.siteOfAdopted(), forMin: s.lacksMin()}})
			delete(unknown, a.Worker)
		}
	}
}

// judgeEnd records a failed start if the allocation has ended by itself before its worker was attached for
// state.trial.
func (m *member) judgeEnd(now time.Time) {
	if m.State == Ending {
		m.endingAt = cmp.Or(m.endingAt, now)
		if !m.onTrial || now.Sub(m.endingAt) >= longestEnding {
			m.State = Ended
		}
	}
	if m.State != Ended || !m.onTrial {
		return
	}
	// Count allocations that were revoked together only once, because one scancel may end many of them.
	if m.Revoked && !m.startedAt.Before(m.site.revokedAt) {
		m.site.revoked++
		m.site.revokedAt = now
	}
	if !m.Revoked || m.site.revoked > maxRevoked {
		m.site.failed(now, m.startedAt, cmp.Or(m.Reason, "it ended without a message"))
	}
}

// siteOfAdopted returns the site for an allocation that an earlier process has started. If there are several
// hosts, the real site is unknown. It then returns a dummy site, so that the allocation blocks no host.
func (s *state) siteOfAdopted() *site {
	if len(s.sites) > 1 {
		return &site{}
	}
	return s.sites[0]
}

// failed records a failed start. Workers that were started together lengthen the pause only once.
func (t *site) failed(now, startedAt time.Time, reason string) {
	t.failure = reason
	if startedAt.After(t.failedAt) {
		t.failedAt = now
		t.pause = min(max(2*t.pause, firstPause), longestPause)
	}
}

// started records that the launcher has accepted a worker.
func (s *state) started(now time.Time, order start, worker string) {
	s.changedAt = now
	s.members = append(s.members, &member{Allocation: Allocation{Worker: worker}, start: order, startedAt: now, onTrial: true})
}

// cancelled forgets an allocation. If the allocation has started after all, the next listing restores it.
func (s *state) cancelled(a Allocation) {
	s.members = slices.DeleteFunc(s.members, func(m *member) bool { return m.Worker == a.Worker })
}

// nextStart decides whether to start one more worker, and where. It prefers hosts that are not bad, then the host
// that was reported as bad longest ago. Ties go to the site that has failed least.
func (s *state) nextStart(now time.Time) (_ start, ok bool) {
	all := len(s.attached) + s.count(func(m *member) bool { return !s.isAttached(m) })
	if s.supply(now) >= s.wanted || all >= s.max {
		return start{}, false
	}
	isBetter := func(a, b *site) bool {
		return cmp.Or(cmp.Compare(slices.Index(s.bad, a.host), slices.Index(s.bad, b.host)), cmp.Compare(a.pause, b.pause)) < 0
	}
	var best *site
	for _, t := range s.sites {
		if (best == nil || isBetter(t, best)) && s.isOpen(now, t) {
			best = t
		}
	}
	return start{best, s.lacksMin(), s.bad}, best != nil
}

func (t *site) isPaused(now time.Time) bool { return now.Sub(t.failedAt) < t.pause }

// isOpen reports whether a site can take one more worker.
func (s *state) isOpen(now time.Time, t *site) bool {
	switch {
	case t.isPaused(now):
		return false
	case t.host != "":
		return s.count(func(m *member) bool { return m.site == t }) == 0
	case t.pause > 0: // after a failure, start one worker at a time until a start succeeds
		return s.count(func(m *member) bool { return m.startedAt.After(t.failedAt) }) == 0
	}
	// Start a single worker first. Start the others only after the coordinator has listed that worker as attached
	// twice. Once is not enough, because a coordinator may accept a worker and then refuse it.
	return len(s.members) == 0 || s.count(func(m *member) bool { return m.lastSeen.After(m.firstSeen) }) > 0
}

// surplus returns the pending allocations to cancel, newest first. Call it right after listed.
func (s *state) surplus(now time.Time) (cancel []Allocation) {
	mayRise := s.wanted > 0 && now.Sub(s.neededAt) < lull
	if mayRise || now.Sub(s.outageAt) < recovery {
		return nil
	}
	extra := s.supply(now) - s.wanted
	for _, m := range slices.Backward(s.members) {
		canCancel := m.State == Pending && m.ID != "" && !s.isAttached(m)
		if canCancel && len(cancel) < extra {
			cancel = append(cancel, m.Allocation)
		}
	}
	return cancel
}

// supply counts the workers that are attached, or can be expected to attach.
func (s *state) supply(now time.Time) int {
	return len(s.attached) + s.count(func(m *member) bool {
		switch {
		case s.isAttached(m):
			return false
		case !m.lastSeen.IsZero():
			return now.Sub(m.lastSeen) < lostAfter
		}
		return m.site.host == "" || now.Sub(m.startedAt) < slowHost
	})
}

// pending counts the workers that have not attached yet.
func (s *state) pending() int {
	return s.count(func(m *member) bool { return m.firstSeen.IsZero() && !s.isAttached(m) })
}

func (s *state) lacksMin() bool { return s.count(func(m *member) bool { return m.forMin }) < s.min }

func (s *state) count(matches func(*member) bool) (n int) {
	for _, m := range s.members {
		if matches(m) {
			n++
		}
	}
	return n
}

// reason explains why workers don't start. It says why the oldest pending allocation is waiting, and adds the
// messages from failures.
func (s *state) reason(now time.Time) string {
	var reasons []string
	if i := slices.IndexFunc(s.members, func(m *member) bool { return m.State == Pending && m.Reason != "" }); i >= 0 {
		reasons = append(reasons, s.members[i].Reason)
	}
	return strings.Join(append(reasons, s.failures(now)...), "; ")
}

// failures returns a message for each site whose last start has failed. It also reports a worker that runs but has
// not reached the coordinator.
func (s *state) failures(now time.Time) (reasons []string) {
	isSilent := func(m *member) bool { return m.firstSeen.IsZero() && now.Sub(cmp.Or(m.runningAt, now)) >= lostAfter }
	if i := slices.IndexFunc(s.members, isSilent); i >= 0 {
		reasons = append(reasons, s.members[i].Worker+" runs, but has not reached the coordinator: check --advertise and the firewall")
	}
	for _, t := range s.sites {
		if t.pause > 0 {
			reasons = append(reasons, fmt.Sprintf("%s failed to start (pause %s): %s", cmp.Or(t.host, "a worker"), t.pause, t.failure))
		}
	}
	return reasons
}
