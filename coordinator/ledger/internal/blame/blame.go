// Package blame decides which hosts a batch should avoid, and for how long it waits for a better one. It leaves the
// number of attempts to package verdict, and the search for a better worker to the ledger.
//
// When a batch fails, either its input or its host may be at fault, and only a second host can tell which. A failure
// therefore counts against the first host on which it happens, until another host reproduces it or the first host has
// a success. A host with four such failures is excluded from the stage. Exclusion does not wait for the batches to
// succeed elsewhere, because a broken host usually fails quickly and would consume the whole queue in the meantime.
//
// Invariants:
//
//   - A batch, together with the parts into which it is split, counts against at most one host.
//   - A [Rank] only orders workers. Some worker always has the best rank, so exclusion never stops a job.
//   - All of this state is in the leader's memory and ends with the stage.
package blame

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

const (
	// excludeAfter is the number of unreproduced failures in a row that exclude a host.
	excludeAfter = 4
	// An excluded host receives one new batch per cooldown as a probe, because the cause may have been a short outage.
	// The cooldown doubles with each probe, within these bounds.
	shortestCooldown, longestCooldown = 5 * time.Second, time.Hour
	// hostWait is how long a batch waits for a better host that is busy with other work.
	hostWait = time.Minute
	// poolWait is how long after its first failure a stage waits for a pool to start another host.
	poolWait = 5 * time.Minute
)

// Rank is a set of reasons for a batch to avoid a worker. Each reason outweighs all earlier ones together, so ranks can
// be compared as numbers, and 0 is best.
type Rank uint8

// The reasons to avoid a worker.
const (
	// MissingFiles means that the worker has lacked the input of several batches in a row.
	MissingFiles Rank = 1 << iota
	// SameWorker means that the batch failed on this worker less than a lease period ago.
	SameWorker
	// FailingHost means that the batch has failed, and so has the host's latest attempt. Avoiding such a host keeps two
	// broken hosts from confirming each other's failures.
	FailingHost
	// PersistentlyFailingHost is like FailingHost, but for several attempts in a row. It tells a broken host from a
	// healthy one that has had a bad item and is now running a long one.
	PersistentlyFailingHost
	// SameHost means that the batch's latest failure was on this host.
	SameHost
	// Excluded means that the host is excluded from the stage, and the batch cannot be its probe.
	Excluded
	// DiskFull means that the worker reports a full disk. The ledger adds this reason, because it applies to all jobs.
	DiskFull
)

// Place identifies a worker and its host. Host is empty if the worker names none, and such a worker is never excluded.
type Place struct {
	Worker model.WorkerID
	Host   string
}

// Stage records one stage's failures by host. Stages count separately, because a host that can run one stage may be
// unable to run the program of the next.
type Stage struct {
	lease    time.Duration
	isStream bool
	streaks  map[string]*streak     // by host; present only if the host's latest attempt failed
	workedAt map[string]model.Time  // when a lease of the stage last ended on each host
	missing  map[model.WorkerID]int // how many batches' input each worker has lacked since its last success
	// firstHost is the host of the stage's first failure. A pool may start a second host until poolDeadline.
	firstHost    string
	poolDeadline model.Time
}

// New returns the record of a stage without failures. The argument lease is the cluster's lease period.
func New(lease time.Duration, isStream bool) *Stage {
	return &Stage{
		lease: lease, isStream: isStream,
		streaks: map[string]*streak{}, workedAt: map[string]model.Time{}, missing: map[model.WorkerID]int{},
	}
}

// streak describes a host's failures since its last success.
type streak struct {
	attempts int // all failed attempts
	failures int // those that no other host has reproduced
	cooldown time.Duration
	probeAt  model.Time // when the cooldown ends
}

// Failure records where and when a batch has failed. The parts of a split batch share it, and nil means that the batch
// has not failed.
type Failure struct {
	place         Place // of the latest failure
	first, latest model.Time
	counted       *streak  // the streak that includes this failure; nil once another host has reproduced it
	hosts         []string // all hosts on which the batch has failed, sorted
}

// Hosts returns the hosts on which the batch has failed, in alphabetical order.
func (f *Failure) Hosts() []string {
	if f == nil {
		return nil
	}
	return f.hosts
}

// OnlyAt returns the place of the latest failure, and reports whether the batch has failed on that host alone.
func (f *Failure) OnlyAt() (at Place, isOnly bool) {
	if f == nil {
		return Place{}, false
	}
	return f.place, f.counted != nil
}

// Failed records a failed attempt. It takes the batch's earlier Failure, which may be nil, and returns the new one.
func (s *Stage) Failed(now model.Time, at Place, f *Failure) *Failure {
	if at.Host == "" {
		return &Failure{place: at, first: now, latest: now}
	}
	if s.firstHost == "" {
		s.firstHost = at.Host
		s.poolDeadline = now.Add(poolWait)
	}
	host := s.streaks[at.Host]
	if host == nil {
		host = &streak{cooldown: shortestCooldown}
		s.streaks[at.Host] = host
	}
	host.attempts++
	switch {
	case f == nil:
		host.failures++
		if host.failures == excludeAfter {
			host.probeAt = now.Add(host.cooldown)
		}
		return &Failure{place: at, first: now, latest: now, counted: host, hosts: []string{at.Host}}
	case f.place.Host == at.Host:
		f.place = at
		f.latest = now
		return f
	case f.counted != nil:
		f.counted.failures--
		f.counted = nil
	}
	hosts := append(slices.Clone(f.hosts), at.Host)
	slices.Sort(hosts)
	return &Failure{place: at, first: f.first, latest: now, hosts: slices.Compact(hosts)}
}

// Succeeded records a finished batch, which clears its host's failures. It reports whether the host had any.
func (s *Stage) Succeeded(at Place) (wasFailing bool) {
	wasFailing = s.streaks[at.Host] != nil
	delete(s.streaks, at.Host)
	delete(s.missing, at.Worker)
	return wasFailing
}

// Missed records that a worker has lacked a batch's input.
func (s *Stage) Missed(worker model.WorkerID) { s.missing[worker]++ }

// Leased records a new lease on a host. If the host was due for a probe, its next cooldown begins. A lease on a second
// host ends the wait for a pool, so that a job that fails everywhere does not start one machine after another.
func (s *Stage) Leased(now model.Time, host string) {
	if host != s.firstHost {
		s.poolDeadline = 0
	}
	if h := s.streaks[host]; s.Excludes(host) && now >= h.probeAt {
		h.cooldown = min(2*h.cooldown, longestCooldown)
		h.probeAt = now.Add(h.cooldown)
	}
}

// Worked records that a running lease has ended on a host, with any result.
func (s *Stage) Worked(now model.Time, host string) { s.workedAt[host] = now }

// Excludes reports whether a host is excluded from the stage.
func (s *Stage) Excludes(host string) bool {
	h := s.streaks[host]
	return h != nil && h.failures >= excludeAfter
}

// Rank returns the reasons for a batch to avoid a worker.
func (s *Stage) Rank(now model.Time, at Place, f *Failure) (rank Rank) {
	if s.missing[at.Worker] >= excludeAfter {
		rank |= MissingFiles
	}
	// Only a new batch can be a probe, because a failed batch may have just one attempt left.
	if s.Excludes(at.Host) && (f != nil || now < s.streaks[at.Host].probeAt) {
		rank |= Excluded
	}
	if f == nil {
		return rank
	}
	if f.place.Worker == at.Worker && now < f.latest.Add(s.lease) {
		rank |= SameWorker
	}
	if host := s.streaks[at.Host]; host != nil {
		rank |= FailingHost
		if host.attempts >= excludeAfter {
			rank |= PersistentlyFailingHost
		}
	}
	if at.Host != "" && f.place.Host == at.Host {
		rank |= SameHost
	}
	return rank
}

// AwaitsBusyHost reports whether a batch waits for a better host that has no room for it. The argument isWorking
// specifies whether that host is running a lease, usually of this stage, whose slot is worth any wait. The
// batch's own waiting time starts at its first failure, so that retries and bisection do not multiply it.
func (s *Stage) AwaitsBusyHost(now model.Time, host string, isWorking bool, f *Failure) bool {
	if s.isStream {
		return s.streamWaits(now, f)
	}
	workedAt, hasWorked := s.workedAt[host]
	workedRecently := hasWorked && now < workedAt.Add(hostWait)
	failedRecently := f != nil && now < f.first.Add(hostWait)
	return isWorking || workedRecently || failedRecently
}

// AwaitsPool reports whether a batch may wait for a pool to start another host.
func (s *Stage) AwaitsPool(now model.Time, f *Failure) bool {
	if s.isStream && !s.streamWaits(now, f) {
		return false
	}
	hasFailed := s.firstHost != ""
	return !hasFailed || now < s.poolDeadline
}

// streamWaits limits the wait of a stream's batch to one lease period, because the whole stream waits with it.
func (s *Stage) streamWaits(now model.Time, f *Failure) bool {
	return f != nil && now < f.latest.Add(s.lease)
}
