package queue

import (
	"cmp"
	"slices"
	"time"
)

// This file tells bad records from outages. When a step's call fails, either the record is bad or the called service is
// down. Until the queue can tell which, it holds the record back and applies no later results. These rules decide:
//
//   - A held record gets its last try after a call of the same step has succeeded in a later run. If it fails again,
//     it is bad, and the caller makes it a dead letter.
//   - If a held record succeeds, there was an outage. The failures of the other held records then don't count.
//   - After OutageFailureThreshold failures in a row, only test runs, called probes, are started, one at a time.
//     Some probes try later records, because the held records may all be bad. Other probes try held records,
//     because a later record may never arrive.
//
// Runs are numbered in the order in which they start. For example, suppose that record A fails in run 1 and is held.
// If record B succeeds in run 2, the service works, so run 3 is A's last try. If B and C fail too, probing begins.

const (
	// OutageFailureThreshold is how many records in a row must fail to suggest an outage.
	OutageFailureThreshold = 3
	// maxBadRecordStreak limits outageDetector.badRecordStreak.
	maxBadRecordStreak = 1000
	// The pause before a probe is a quarter of the time since the probing began, within these bounds.
	minProbeBackoff, maxProbeBackoff = time.Millisecond, 5 * time.Second
	// minHeldRetryBackoff is the shortest pause before a probe that retries a held record.
	minHeldRetryBackoff = time.Second
	// MaxSteps is the number of steps that fit into a StepSet.
	MaxSteps = 64
)

// StepSet is a set of steps, with one bit for each.
type StepSet uint64

func (s StepSet) contains(step int) bool { return s&(1<<step) != 0 }

// RunKind is the purpose of a run.
type RunKind int

const (
	// NormalRun is a normal run. It stops at the first record for which a call and all its retries fail.
	NormalRun RunKind = iota
	// OutageProbe is a run that tests whether an outage is over. Otherwise it behaves like NormalRun.
	OutageProbe
	// LastTry is a held record's final try. If the record fails again, it is bad.
	LastTry
)

// recordFailure describes the failed calls of an entry that holds a single record.
type recordFailure struct {
	failedStep int
	// firstFailedRun is the number of the run in which the record first failed. latestFailedRun is the number of the
	// run whose failure caused the record to be held this time.
	firstFailedRun, latestFailedRun uint64
	// newestRunWhenHeld is the highest run number at the moment when the record was held. Only runs with a higher
	// number are sure to have started after the failure.
	newestRunWhenHeld uint64
	// lastTriedRun is the number of the latest run that tried the record.
	lastTriedRun uint64
	// isHeld means that the record is waiting for another record's call to succeed. awaitsLastTry means that the record
	// is waiting for its last try.
	isHeld, awaitsLastTry bool
}

// isUnresolved reports whether the record has failed, and is either held or waiting for its last try.
func (f recordFailure) isUnresolved() bool { return f.isHeld || f.awaitsLastTry }

// outageDetector is the state with which a queue detects outages and schedules probes.
type outageDetector struct {
	lastSuccessfulRun [MaxSteps]uint64 // for each step, the number of the latest run with a successful call
	// badRecordStreak counts the consecutive records that were just dead-lettered as bad. It is added to the number of
	// failures after which probing starts. In a long series of bad records, each successful call thus confirms more of
	// them as bad than the previous one did.
	badRecordStreak int

	waitStartedAt          time.Time // when the queue began to wait for a successful call; zero if no record is held
	backoffStartedAt       time.Time // the time of the latest successful call, or of a later failed run that was not a probe
	lastProbeAt            time.Time // like backoffStartedAt, but also updated when a probe ends
	lastProbeWasHeldRecord bool
}

// Outage describes the records that are held back because their calls failed.
type Outage struct {
	// StartedAt is when the queue began to wait for a successful call.
	StartedAt time.Time
	// HeldRecords is how many records are held until a call succeeds. ConsecutiveFailures is how many of them have
	// failed since the latest successful call.
	HeldRecords, ConsecutiveFailures int
	// StepEverSucceeded means that the step that failed on the oldest held record has had at least one successful call.
	StepEverSucceeded bool
	// NothingLeftToTry means that no bundle is running, and that there is no later record left to try.
	NothingLeftToTry bool
	// IsQueueFull means that the queue has no room for more input.
	IsQueueFull bool
}

// outageScan extends Outage with the entries that the next probe could run.
type outageScan[T any] struct {
	Outage
	leastRecentlyTried *Entry[T] // the held record that was tried least recently
	newestUnstarted    *Entry[T] // the newest bundle that is waiting to run and is not held
	isProbeRunning     bool
}

// Outage describes the records that are held back because their calls failed. It returns the zero value if there
// are none.
func (q *Queue[T]) Outage() Outage { return q.scanOutage().Outage }

// scanOutage summarizes the held records and the candidates for a probe. It changes nothing.
func (q *Queue[T]) scanOutage() (s outageScan[T]) {
	if q.waitStartedAt.IsZero() {
		return s
	}

	isAnyRunning := false
	for _, e := range q.entries {
		isRunning := !e.isDone && len(e.activeRuns) > 0
		isAnyRunning = isAnyRunning || isRunning
		s.isProbeRunning = s.isProbeRunning || isRunning && e.RunKind == OutageProbe
		switch {
		case e.isDone:
		case e.isHeld:
			s.addHeldRecord(e, q.lastSuccessfulRun[e.failedStep])
		case !isRunning:
			s.newestUnstarted = e
		}
	}
	if s.HeldRecords == 0 {
		return outageScan[T]{}
	}

	s.StartedAt = q.waitStartedAt
	s.IsQueueFull = q.queuedBytes >= MaxQueuedBytes
	s.NothingLeftToTry = !isAnyRunning && s.newestUnstarted == nil && (!q.HasMoreInput || s.IsQueueFull)
	return s
}

// addHeldRecord counts a held record. The argument lastSuccessfulRun refers to the step that failed on the record.
func (s *outageScan[T]) addHeldRecord(e *Entry[T], lastSuccessfulRun uint64) {
	s.HeldRecords++
	if s.HeldRecords == 1 {
		s.StepEverSucceeded = lastSuccessfulRun > 0
	}
	if e.latestFailedRun >= lastSuccessfulRun {
		s.ConsecutiveFailures++
	}
	if s.leastRecentlyTried == nil || e.lastTriedRun < s.leastRecentlyTried.lastTriedRun {
		s.leastRecentlyTried = e
	}
}

// isSuspendedByOutage reports whether so many records have failed in a row that normal runs are suspended.
func (q *Queue[T]) isSuspendedByOutage(outage outageScan[T]) bool {
	return outage.ConsecutiveFailures >= OutageFailureThreshold+q.badRecordStreak
}

// nextOutageProbe returns the entry to probe next and the time to do so. The time is zero if no probe is planned.
//
// A nil entry with a nonzero time means that the caller should first cut a new bundle for the probe. New input is
// preferred because it is the least likely to have the same defect as the held records.
func (q *Queue[T]) nextOutageProbe(outage outageScan[T]) (e *Entry[T], at time.Time) {
	if outage.HeldRecords == 0 || outage.isProbeRunning {
		return nil, at
	}

	backoff := min(max(q.lastProbeAt.Sub(q.backoffStartedAt)/4, minProbeBackoff), maxProbeBackoff)
	canAddBundle := q.HasMoreInput && !outage.IsQueueFull
	hasLaterRecord := canAddBundle || outage.newestUnstarted != nil
	// Later records need a probe only if they can't run normally.
	areNormalRunsBlocked := q.isSuspendedByOutage(outage) || len(q.entries) >= MaxEntries
	// Once the backoff is long enough, probes alternate between held and later records.
	isHeldRecordsTurn := backoff >= minHeldRetryBackoff && !q.lastProbeWasHeldRecord
	// AddBundle marks a bundle that was admitted only to serve as a probe.
	hasProbeBundle := outage.newestUnstarted != nil && outage.newestUnstarted.RunKind == OutageProbe

	switch {
	case !areNormalRunsBlocked, !hasLaterRecord, isHeldRecordsTurn:
		return outage.leastRecentlyTried, q.lastProbeAt.Add(max(backoff, minHeldRetryBackoff))
	case canAddBundle && !hasProbeBundle:
		return nil, q.lastProbeAt.Add(backoff)
	}
	return outage.newestUnstarted, q.lastProbeAt.Add(backoff)
}

// scheduleLastTries marks the held records that are due for their last try. Normally a record is due once a call has
// succeeded in a run that started after the record failed. If nothing is left to probe with, a success in a run that
// overlapped the failure is enough. Without this exception, the last results of a burst of input would be delayed until
// the next burst.
func (q *Queue[T]) scheduleLastTries() {
	outage := q.scanOutage()
	if outage.HeldRecords == 0 {
		q.waitStartedAt = time.Time{}
		return
	}

	overlapCounts := outage.NothingLeftToTry && outage.ConsecutiveFailures < OutageFailureThreshold
	for _, e := range q.entries {
		lastSuccess := q.lastSuccessfulRun[e.failedStep]
		stepWorks := lastSuccess > e.newestRunWhenHeld || overlapCounts && lastSuccess > e.firstFailedRun
		if e.isHeld && !e.isDone && stepWorks {
			e.isHeld = false
			e.awaitsLastTry = true
		}
	}
}

// ForceLastTries gives the held records their last try, although no call has succeeded.
func (q *Queue[T]) ForceLastTries() {
	for _, e := range q.entries {
		e.awaitsLastTry = e.awaitsLastTry || e.isHeld
		e.isHeld = false
	}
}

// RecordSucceededSteps records which steps had a successful call in an entry's run. Call it for an entry that
// RecordResult has just returned.
func (q *Queue[T]) RecordSucceededSteps(e *Entry[T], steps StepSet, now time.Time) {
	for step := range q.lastSuccessfulRun {
		if steps.contains(step) {
			q.lastSuccessfulRun[step] = max(q.lastSuccessfulRun[step], e.latestRun)
		}
	}

	// In a last try, a success counts only if it was in the step that had failed.
	recovered := e.isUnresolved() && steps.contains(e.failedStep)
	e.hadSuccessfulCall = recovered || steps != 0 && !e.awaitsLastTry
	if e.RunKind == OutageProbe {
		q.lastProbeAt = now
		q.lastProbeWasHeldRecord = e.isHeld
	}
	if q.waitStartedAt.IsZero() && !e.awaitsLastTry {
		return
	}

	// Restart the wait for the other failed records whose step has just worked.
	for _, other := range q.entries {
		if other.isDone || !other.isUnresolved() || !steps.contains(other.failedStep) {
			continue
		}
		q.resetOutageTimers(now)
		// A held record has succeeded, so there was an outage. Forget the other record's failure.
		if recovered {
			other.isHeld = false
			other.awaitsLastTry = false
		}
	}
}

// resetOutageTimers restarts the timers for the wait for a successful call and for the pauses between probes.
func (d *outageDetector) resetOutageTimers(now time.Time) {
	d.waitStartedAt = now
	d.backoffStartedAt = now
	d.lastProbeAt = now
}

// IsLastTry reports whether a failed run was the record's last try, which makes the record bad. If it returns false,
// the caller must pass the record to HoldFailedRecord.
func (e *Entry[T]) IsLastTry() bool { return e.RunKind == LastTry && e.awaitsLastTry }

// ShouldSkipRetries reports whether an entry should run without retrying failed calls. This is true for a probe. It is
// also true during a series of bad records, where the pauses before retries would add up.
func (q *Queue[T]) ShouldSkipRetries(e *Entry[T]) bool {
	return e.RunKind == OutageProbe || q.badRecordStreak >= OutageFailureThreshold
}

// HasStepSucceeded reports whether a step has ever had a successful call.
func (q *Queue[T]) HasStepSucceeded(step int) bool { return q.lastSuccessfulRun[step] > 0 }

// BundlePart holds some of the records of a bundle.
type BundlePart[T any] struct {
	Value T
	Bytes int64
}

// HoldFailedRecord splits a bundle because a step has failed on one of its records. Call it for an entry that
// RecordResult has just returned. The failed record becomes a held entry, and the records after it become new entries
// that still have to run. The original entry keeps the records before the failed one, and is removed from the queue
// unless keep is true.
func (q *Queue[T]) HoldFailedRecord(e *Entry[T], keep bool, step int, now time.Time, record BundlePart[T], after ...BundlePart[T]) {
	added := q.newEntriesForParts(e, append([]BundlePart[T]{record}, after...))

	// Move the failure to the record's new entry. If the same step has failed on it again, its state is kept.
	failure := e.recordFailure
	if !failure.isUnresolved() || failure.failedStep != step {
		failure = recordFailure{
			failedStep: step, isHeld: true,
			firstFailedRun: failure.firstFailedRun, latestFailedRun: e.latestRun, newestRunWhenHeld: q.startedRunCount,
		}
	}
	failure.firstFailedRun = cmp.Or(failure.firstFailedRun, e.latestRun)
	failure.lastTriedRun = e.latestRun
	added[0].recordFailure = failure
	e.recordFailure = recordFailure{}

	at := slices.Index(q.entries, e)
	q.entries = slices.Insert(q.entries, at+1, added...)
	if !keep {
		q.entries = slices.Delete(q.entries, at, at+1)
		q.queuedBytes -= e.sizeBytes
	}

	// The first held record starts the wait. A later failure only restarts the backoff, unless it was a probe's.
	if q.waitStartedAt.IsZero() {
		q.resetOutageTimers(now)
	} else if e.RunKind != OutageProbe {
		q.backoffStartedAt = now
		q.lastProbeAt = now
	}
}
