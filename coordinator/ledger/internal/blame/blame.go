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
//   - A [PlacementPenalty] only orders workers. Some worker always has the lowest penalty, so exclusion never stops a
//     job.
//   - All of this state is in the leader's memory and ends with the stage.
package blame

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

const (
	// failuresToExcludeHost is the number of failures in a row that exclude a host if no other host reproduces them.
	failuresToExcludeHost = 4
	// An excluded host receives one new batch per cooldown as a trial batch, because the cause may have been a short
	// outage. The cooldown doubles with each trial batch, within these bounds.
	minTrialBatchCooldown, maxTrialBatchCooldown = 5 * time.Second, time.Hour
	// busyHostTimeout is how long a batch waits for a better host that is busy with other work.
	busyHostTimeout = time.Minute
	// newPoolHostTimeout is how long after its first failure a stage waits for a pool to start another host.
	newPoolHostTimeout = 5 * time.Minute
)

// PlacementPenalty is a set of reasons for a batch to avoid a worker. Each reason outweighs all earlier ones together,
// so penalties can be compared as numbers, and 0 is best.
type PlacementPenalty uint8

// The reasons to avoid a worker.
const (
	// MissingFiles means that the worker has lacked the input of several batches in a row.
	MissingFiles PlacementPenalty = 1 << iota
	// FailedOnSameWorker means that the batch failed on this worker less than a lease period ago.
	FailedOnSameWorker
	// FailingHost means that the batch has failed, and so has the host's latest attempt. Avoiding such a host keeps two
	// broken hosts from confirming each other's failures.
	FailingHost
	// PersistentlyFailingHost is like FailingHost, but for several attempts in a row. It tells a broken host from a
	// healthy one that has had a bad item and is now running a long one.
	PersistentlyFailingHost
	// FailedOnSameHost means that the batch's latest failure was on this host.
	FailedOnSameHost
	// ExcludedHost means that the host is excluded from the stage, and the batch cannot be its trial batch.
	ExcludedHost
	// DiskFull means that the worker reports a full disk. The ledger adds this reason, because it applies to all jobs.
	DiskFull
)

// WorkerLocation identifies a worker and its host. Host is empty if the worker names none, and such a worker is never
// excluded.
type WorkerLocation struct {
	Worker model.WorkerID
	Host   string
}

// HostFailureTracker records one stage's failures by host. Stages count separately, because a host that can run one
// stage may be unable to run the program of the next.
type HostFailureTracker struct {
	leaseDuration         time.Duration
	isStream              bool
	failureStreaksByHost  map[string]*hostFailureStreak // present only if the host's latest attempt failed
	lastLeaseEndByHost    map[string]model.Time         // when a lease of the stage last ended on each host
	missingInputsByWorker map[model.WorkerID]int        // how many batches' input each worker has lacked since its last success
	// firstFailedHost is the host of the stage's first failure. A pool may start a second host until
	// newHostWaitDeadline.
	firstFailedHost     string
	newHostWaitDeadline model.Time
}

// NewHostFailureTracker returns the tracker for a stage without failures.
func NewHostFailureTracker(leaseDuration time.Duration, isStream bool) *HostFailureTracker {
	return &HostFailureTracker{
		leaseDuration:         leaseDuration,
		isStream:              isStream,
		failureStreaksByHost:  map[string]*hostFailureStreak{},
		lastLeaseEndByHost:    map[string]model.Time{},
		missingInputsByWorker: map[model.WorkerID]int{},
	}
}

// hostFailureStreak describes a host's failures since its last success.
type hostFailureStreak struct {
	failedAttempts         int // all failed attempts
	failuresOnlyOnThisHost int // those that no other host has reproduced
	trialBatchCooldown     time.Duration
	nextTrialBatchAt       model.Time // when the cooldown ends
}

// BatchFailures records where and when a batch has failed. The parts of a split batch share it, and nil means that the
// batch has not failed.
type BatchFailures struct {
	lastFailureLocation         WorkerLocation // of the latest failure
	firstFailedAt, lastFailedAt model.Time
	suspectHostStreak           *hostFailureStreak // the streak that includes this failure; nil once another host has reproduced it
	failedHosts                 []string           // all hosts on which the batch has failed, sorted
}

// FailedHosts returns the hosts on which the batch has failed, in alphabetical order.
func (f *BatchFailures) FailedHosts() []string {
	if f == nil {
		return nil
	}
	return f.failedHosts
}

// SoleFailureLocation returns the location of the latest failure, and whether the batch has failed on that host alone.
func (f *BatchFailures) SoleFailureLocation() (loc WorkerLocation, isOnly bool) {
	if f == nil {
		return WorkerLocation{}, false
	}
	return f.lastFailureLocation, f.suspectHostStreak != nil
}

// RecordFailure records a failed attempt. It receives the batch's earlier failures, which may be nil, and returns the
// updated ones.
func (t *HostFailureTracker) RecordFailure(now model.Time, loc WorkerLocation, f *BatchFailures) *BatchFailures {
	if loc.Host == "" {
		return &BatchFailures{lastFailureLocation: loc, firstFailedAt: now, lastFailedAt: now}
	}

	if t.firstFailedHost == "" {
		t.firstFailedHost = loc.Host
		t.newHostWaitDeadline = now.Add(newPoolHostTimeout)
	}
	streak := t.failureStreaksByHost[loc.Host]
	if streak == nil {
		streak = &hostFailureStreak{trialBatchCooldown: minTrialBatchCooldown}
		t.failureStreaksByHost[loc.Host] = streak
	}
	streak.failedAttempts++

	// The batch's first failure counts against this host.
	if f == nil {
		streak.failuresOnlyOnThisHost++
		if streak.failuresOnlyOnThisHost == failuresToExcludeHost {
			streak.nextTrialBatchAt = now.Add(streak.trialBatchCooldown)
		}
		return &BatchFailures{
			lastFailureLocation: loc,
			firstFailedAt:       now,
			lastFailedAt:        now,
			suspectHostStreak:   streak,
			failedHosts:         []string{loc.Host},
		}
	}

	// Another failure on the same host says nothing about the cause.
	if f.lastFailureLocation.Host == loc.Host {
		f.lastFailureLocation = loc
		f.lastFailedAt = now
		return f
	}

	// A second host has reproduced the failure, so it no longer counts against the first.
	if f.suspectHostStreak != nil {
		f.suspectHostStreak.failuresOnlyOnThisHost--
		f.suspectHostStreak = nil
	}
	hosts := append(slices.Clone(f.failedHosts), loc.Host)
	slices.Sort(hosts)
	return &BatchFailures{lastFailureLocation: loc, firstFailedAt: f.firstFailedAt, lastFailedAt: now, failedHosts: slices.Compact(hosts)}
}

// RecordSuccess records a finished batch, which clears its host's failures. It reports whether the host had any.
func (t *HostFailureTracker) RecordSuccess(loc WorkerLocation) (wasFailing bool) {
	wasFailing = t.failureStreaksByHost[loc.Host] != nil
	delete(t.failureStreaksByHost, loc.Host)
	delete(t.missingInputsByWorker, loc.Worker)
	return wasFailing
}

// RecordMissingInput records that a worker has lacked a batch's input.
func (t *HostFailureTracker) RecordMissingInput(worker model.WorkerID) {
	t.missingInputsByWorker[worker]++
}

// RecordLease records a new lease on a host. If the host was due for a trial batch, its next cooldown begins. A lease
// on a second host ends the wait for a pool, so that a job that fails everywhere does not start one machine after
// another.
func (t *HostFailureTracker) RecordLease(now model.Time, host string) {
	if host != t.firstFailedHost {
		t.newHostWaitDeadline = 0
	}
	if streak := t.failureStreaksByHost[host]; t.IsHostExcluded(host) && now >= streak.nextTrialBatchAt {
		streak.trialBatchCooldown = min(2*streak.trialBatchCooldown, maxTrialBatchCooldown)
		streak.nextTrialBatchAt = now.Add(streak.trialBatchCooldown)
	}
}

// RecordLeaseEnd records that a running lease has ended on a host, with any result.
func (t *HostFailureTracker) RecordLeaseEnd(now model.Time, host string) {
	t.lastLeaseEndByHost[host] = now
}

// IsHostExcluded reports whether a host is excluded from the stage.
func (t *HostFailureTracker) IsHostExcluded(host string) bool {
	streak := t.failureStreaksByHost[host]
	return streak != nil && streak.failuresOnlyOnThisHost >= failuresToExcludeHost
}

// PlacementPenalty returns the reasons for a batch to avoid a worker. If the batch has never failed, f is nil.
func (t *HostFailureTracker) PlacementPenalty(now model.Time, loc WorkerLocation, f *BatchFailures) (penalty PlacementPenalty) {
	if t.missingInputsByWorker[loc.Worker] >= failuresToExcludeHost {
		penalty |= MissingFiles
	}
	// Only a new batch can be a trial batch, because a failed batch may have just one attempt left.
	if t.IsHostExcluded(loc.Host) && (f != nil || now < t.failureStreaksByHost[loc.Host].nextTrialBatchAt) {
		penalty |= ExcludedHost
	}
	if f == nil {
		return penalty
	}

	if f.lastFailureLocation.Worker == loc.Worker && now < f.lastFailedAt.Add(t.leaseDuration) {
		penalty |= FailedOnSameWorker
	}
	if streak := t.failureStreaksByHost[loc.Host]; streak != nil {
		penalty |= FailingHost
		if streak.failedAttempts >= failuresToExcludeHost {
			penalty |= PersistentlyFailingHost
		}
	}
	if loc.Host != "" && f.lastFailureLocation.Host == loc.Host {
		penalty |= FailedOnSameHost
	}
	return penalty
}

// ShouldWaitForBusyHost reports whether a batch waits for a better host that has no room for it. The argument isWorking
// specifies whether that host is running a lease, usually of this stage, whose slot is worth any wait. The
// batch's own waiting time starts at its first failure, so that retries and bisection do not multiply it.
func (t *HostFailureTracker) ShouldWaitForBusyHost(now model.Time, host string, isWorking bool, f *BatchFailures) bool {
	if t.isStream {
		return t.mayStreamWaitForBetterHost(now, f)
	}
	workedAt, hasWorked := t.lastLeaseEndByHost[host]
	workedRecently := hasWorked && now < workedAt.Add(busyHostTimeout)
	failedRecently := f != nil && now < f.firstFailedAt.Add(busyHostTimeout)
	return isWorking || workedRecently || failedRecently
}

// MayWaitForPoolToAddHost reports whether a batch may wait for a pool to start another host.
func (t *HostFailureTracker) MayWaitForPoolToAddHost(now model.Time, f *BatchFailures) bool {
	if t.isStream && !t.mayStreamWaitForBetterHost(now, f) {
		return false
	}
	hasFailed := t.firstFailedHost != ""
	return !hasFailed || now < t.newHostWaitDeadline
}

// mayStreamWaitForBetterHost limits the wait of a stream's batch to one lease period, because the whole stream waits
// with it.
func (t *HostFailureTracker) mayStreamWaitForBetterHost(now model.Time, f *BatchFailures) bool {
	return f != nil && now < f.lastFailedAt.Add(t.leaseDuration)
}
