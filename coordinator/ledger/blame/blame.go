// Package blame ranks workers for a batch by the failures of their hosts. It knows nothing of leases, pools or the fleet.
//
// A failure belongs to the item, the host or the job, and only a second host can tell which:
//
//   - If the batch succeeds on another host, the failure was the first host's. After four such failures in a row, that
//     host is barred from the job.
//   - If it fails there too, the failure is the item's.
//
// Blame is in the leader's memory, and decides only where a batch runs. No result depends on it.
package blame

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

const (
	// barAfter is the number of failures in a row that bar a host, if they have succeeded elsewhere. Before its first
	// success, as many failures of any kind put a host on hold.
	barAfter = 4
	// A host that is on hold or barred rests, and then gets new batches as a probe, because the cause may have been an
	// outage. Each failed probe doubles the rest, within these bounds. A success ends the hold or the bar.
	shortestRest, longestRest = 5 * time.Second, time.Hour
	// otherHostWait is how long a stage waits for a pool's next host, or for any other host while it isn't hopeful.
	otherHostWait = 5 * time.Minute
	// earlyWait is how long a batch with further attempts waits for another host.
	earlyWait = time.Minute
)

// Standing is a set of reasons to prefer other workers. Each outweighs all earlier ones together, and 0 is best.
type Standing uint8

// The reasons.
const (
	OnlyFailed Standing = 1 << iota // the batch has failed before, and the host has only had failures
	OnHold                          // the host or worker has only had failures, which await other hosts
	SameWorker                      // the batch has just failed on this worker
	SameHost                        // the batch has just failed on this host
	Barred                          // the host is barred from the job
	DiskFull                        // the worker's own check fails
)

// Place is a worker and its host, which may be empty.
type Place struct {
	Worker plan.WorkerID
	Host   string
}

// Job holds the hosts that are barred from a job. Its zero value is empty.
type Job struct{ barred map[string]*host }

// Bars reports whether a host is barred from the job.
func (j *Job) Bars(name string) bool { return j.barred[name] != nil }

// Stage holds a stage's successes and failures by host. Each stage has its own, because a host that can run one stage
// may lack the program of the next.
type Stage struct {
	Job      *Job
	RunsOnce bool // the stage has no retries
	// Lease and Patience are the shortest and the longest wait for another host.
	Lease, Patience time.Duration

	hosts       map[string]*host
	firstFailed *host     // the host of the stage's first failure, or nil
	hasGoodHost bool      // a batch has succeeded
	lostAt      plan.Time // when a batch last lost its worker
	// missing counts the batches whose input a worker has lacked since its last success.
	missing map[plan.WorkerID]int
}

// host has a host's successes and failures in one stage.
type host struct {
	name     string
	proven   bool // a batch has succeeded here, since the host was last barred or full
	failed   bool
	failures int // the failures since the last success that no other host has shown
	strikes  int // those of them that have succeeded elsewhere
	// waitsSince is the start of otherHostWait.
	waitsSince plan.Time
	// rest is the length of the host's latest rest, which ends at restsUntil.
	rest       time.Duration
	restsUntil plan.Time
}

// Failure says where a batch has failed last. The parts of a split batch share it. Nil stands for no failure.
type Failure struct {
	worker     plan.WorkerID
	host       *host // nil if the worker names no host
	at         plan.Time
	wasProven  bool          // the host's state at that time
	waitsSince plan.Time     // likewise
	onOneHost  bool          // no other host has seen the batch fail
	left       plan.Position // the positions that have not yet succeeded elsewhere
}

// Only returns the place of the failure, if no other host has seen the batch fail.
func (f *Failure) Only() (at Place, is bool) {
	if f == nil || !f.onOneHost {
		return Place{}, false
	}
	at.Worker = f.worker
	if f.host != nil {
		at.Host = f.host.name
	}
	return at, true
}

// Moment is the time, and whether a batch of the stage is running.
type Moment struct {
	Now     plan.Time
	Running bool
}

// isHopeful reports whether a batch of the stage has succeeded or is running. Otherwise the job itself may be at fault.
func (s *Stage) isHopeful(m Moment) bool { return s.hasGoodHost || m.Running }

// waitEnds returns the end of a wait for another host that has begun at the given time. A lost worker renews the wait,
// because it may have been that host.
func (s *Stage) waitEnds(since plan.Time) plan.Time { return max(since, s.lostAt).Add(otherHostWait) }

// hostOf returns the record of a host, or nil for an empty name.
func (s *Stage) hostOf(name string) *host {
	if name == "" {
		return nil
	}
	if s.hosts == nil {
		s.hosts = map[string]*host{}
	}
	if s.hosts[name] == nil {
		s.hosts[name] = &host{name: name}
	}
	return s.hosts[name]
}

// Lost notes that a batch has lost its worker.
func (s *Stage) Lost(now plan.Time) { s.lostAt = now }

// Missed notes that a worker has lacked a batch's input.
func (s *Stage) Missed(worker plan.WorkerID) {
	if s.missing == nil {
		s.missing = map[plan.WorkerID]int{}
	}
	s.missing[worker]++
}

// Failed notes a failed attempt at a batch of the given size. It returns the batch's new last failure, and whether the
// host begins a rest.
func (s *Stage) Failed(m Moment, at Place, before *Failure, size plan.Position, wasFull bool) (f *Failure, rests bool) {
	h := s.hostOf(at.Host)
	if before != nil && before.host == h {
		f = before
		f.worker = at.Worker
		f.at = m.Now
	} else {
		before.acquit()
		f = &Failure{worker: at.Worker, host: h, at: m.Now, onOneHost: before == nil, left: size}
	}
	if h == nil {
		return f, false
	}
	if wasFull {
		h.proven = false
	}
	rests = before == nil && s.Suspect(m, at.Host)
	f.wasProven = h.proven
	f.waitsSince = h.waitsSince
	return f, rests
}

// acquit takes a failure back from its host, because another host has seen the batch fail too.
func (f *Failure) acquit() {
	if f != nil && f.onOneHost && f.host != nil {
		f.host.failures = max(f.host.failures-1, 0)
		f.onOneHost = false
	}
}

// Suspect counts a failure that only this host has seen, and reports whether the host begins a rest.
func (s *Stage) Suspect(m Moment, name string) (rests bool) {
	h := s.hostOf(name)
	if !h.failed || s.isHopeful(m) {
		h.waitsSince = m.Now
	}
	if s.firstFailed == nil {
		s.firstFailed = h
	}
	h.failed = true
	h.failures++
	return (s.RunsOnce || h.failures >= barAfter) && !h.proven && h.beginRest(m.Now)
}

// beginRest starts a host's next rest, unless it is resting.
func (h *host) beginRest(now plan.Time) bool {
	if now < h.restsUntil {
		return false
	}
	h.rest = min(max(2*h.rest, shortestRest), longestRest)
	h.restsUntil = now.Add(h.rest)
	return true
}

// Succeeded notes a finished batch. It reports whether the host had failed before, and names another host that begins a rest.
func (s *Stage) Succeeded(now plan.Time, at Place, f *Failure, size plan.Position) (hadFailed bool, rests string) {
	s.hasGoodHost = true
	delete(s.missing, at.Worker)
	h := s.hostOf(at.Host)
	if h == nil {
		return false, ""
	}
	hadFailed = h.failed
	delete(s.Job.barred, h.name)
	*h = host{name: h.name, proven: true}
	if f == nil || f.host == nil || f.host == h {
		return hadFailed, ""
	}
	// Half of a split batch proves nothing, because the other half may have the bad record.
	f.left -= size
	if f.left == 0 && s.Job.strike(f.host, now) {
		rests = f.host.name
	}
	return hadFailed, rests
}

// strike counts a failure that was the host's fault, and reports whether the host begins a rest.
func (j *Job) strike(h *host, now plan.Time) (rests bool) {
	h.strikes++
	if h.strikes != barAfter {
		return false
	}
	if j.barred == nil {
		j.barred = map[string]*host{}
	}
	h.proven = false
	j.barred[h.name] = h
	return h.beginRest(now)
}

// Standing returns the reasons to prefer other workers for a batch. The flag matters is true for a last try, and for
// a batch that runs alone.
func (s *Stage) Standing(m Moment, at Place, f *Failure, matters bool) (reasons Standing) {
	if bar := s.Job.barred[at.Host]; bar != nil && m.Now < bar.restsUntil {
		reasons |= Barred
	}
	h := s.hosts[at.Host]
	hasOnlyFailed := h != nil && h.failed && !h.proven
	if s.missing[at.Worker] >= barAfter || hasOnlyFailed && s.isOnHold(h, m.Now) {
		reasons |= OnHold
	}
	if f == nil {
		return reasons
	}
	if f.worker == at.Worker && m.Now < f.at.Add(s.Lease) {
		reasons |= SameWorker
	}
	if f.host == nil || m.Now >= s.awaitsHostUntil(m, f, matters) {
		return reasons
	}
	if f.host == h {
		reasons |= SameHost
	}
	// If nothing succeeds or runs, any second host will do, so that a bad job fails soon.
	if isChoosy := s.isHopeful(m) || m.Now < f.at.Add(shortestRest); isChoosy && hasOnlyFailed {
		reasons |= OnlyFailed
	}
	return reasons
}

// isOnHold reports whether a host without a success gets no new batches for now.
func (s *Stage) isOnHold(h *host, now plan.Time) bool {
	// A probe could cost an item its only start.
	if s.RunsOnce {
		return s.hasGoodHost || now < s.waitEnds(h.waitsSince)
	}
	return h.failures >= barAfter && now < h.restsUntil
}

// awaitsHostUntil returns until when a failed batch waits for a slot on another host.
func (s *Stage) awaitsHostUntil(m Moment, f *Failure, matters bool) plan.Time {
	switch {
	case f.wasProven:
		return f.at.Add(s.Lease)
	case !f.onOneHost, !matters:
		return f.at.Add(earlyWait)
	case s.isHopeful(m):
		return f.at.Add(s.Patience)
	}
	return max(s.waitEnds(f.waitsSince), f.at.Add(shortestRest))
}

// IsWorthReplacing reports whether a pool should bring another host than this one. Until a batch has succeeded, only
// the first failing host is replaced, so that a bad job doesn't start machine after machine.
func (s *Stage) IsWorthReplacing(name string, now plan.Time) bool {
	h := s.hosts[name]
	if h == nil || h.proven {
		return false
	}
	hasWaitedEnough := h.failed && now >= s.waitEnds(h.waitsSince)
	isFirst := s.firstFailed == nil || s.firstFailed == h
	return !hasWaitedEnough && (isFirst || s.hasGoodHost)
}

// IsInDoubt reports whether a failure on this host would be the batch's first on any host, and could be the host's fault.
func (s *Stage) IsInDoubt(name string, f *Failure) bool {
	h := s.hostOf(name)
	failedElsewhere := f != nil && (!f.onOneHost || f.host != h)
	return h != nil && !h.proven && !failedElsewhere
}
