package queue

import (
	"slices"
	"time"
)

// This file assigns bundles to executors. The local executor runs on the driver's slot, and remote executors run on
// other slots. A run is one execution of a bundle. It ends when the caller passes it to RecordResult or ReleaseBundle.
//
// With Queue.Speculate, a run that takes twice as long as expected becomes a straggler. A bundle whose runs are all
// stragglers is assigned again, and the first result counts.

// MaxBundlesPerExecutor is how many bundles may be assigned to a remote executor at once: one bundle runs while the
// next is in transit. The driver's own executor gets only one bundle at a time. Queue.MaxConcurrentBundles overrides
// both limits.
const MaxBundlesPerExecutor = 2

// ExecutorID identifies an executor in one queue. It is never 0.
type ExecutorID uint64

type executor[T any] struct {
	id      ExecutorID
	isLocal bool // the executor runs on the driver's slot
	hasLeft bool // RemoveExecutor was called, so the executor gets no more bundles
	// inFlight lists the bundles that this executor has not finished yet, including bundles that another executor has
	// finished first.
	inFlight []*Entry[T]
}

// bundleRun is one execution of a bundle on one executor.
type bundleRun struct {
	executorID  ExecutorID
	isLocal     bool
	stragglerAt time.Time // when the run starts to count as a straggler
}

// AddExecutor adds an executor. Set isLocal if the executor runs on the driver's slot.
func (q *Queue[T]) AddExecutor(isLocal bool) ExecutorID {
	q.lastExecutorID++
	q.executors = append(q.executors, &executor[T]{id: q.lastExecutorID, isLocal: isLocal})
	return q.lastExecutorID
}

// SlotCount returns the number of slots that take bundles, including the driver's.
func (q *Queue[T]) SlotCount() int {
	n := 1
	for _, x := range q.executors {
		if !x.isLocal && !x.hasLeft {
			n++
		}
	}
	return n
}

// IsDrained reports whether the queue is empty, and nothing runs on the driver's slot.
func (q *Queue[T]) IsDrained() bool { return len(q.entries) == 0 && !q.IsRunningLocally() }

// IsRunningLocally reports whether a bundle runs on the driver's slot.
func (q *Queue[T]) IsRunningLocally() bool {
	return slices.ContainsFunc(q.executors, func(x *executor[T]) bool { return x.isLocal && len(x.inFlight) > 0 })
}

// RemoveExecutor stops assigning bundles to an executor. The caller must still call RecordResult or ReleaseBundle for
// each bundle that the executor has.
func (q *Queue[T]) RemoveExecutor(id ExecutorID) {
	q.updateExecutor(id, func(x *executor[T]) { x.hasLeft = true })
}

// ReleaseBundle takes a bundle back from an executor. The bundle runs again unless it already has a result.
func (q *Queue[T]) ReleaseBundle(id ExecutorID, entryID EntryID) {
	q.updateExecutor(id, func(x *executor[T]) {
		if i := slices.IndexFunc(x.inFlight, func(e *Entry[T]) bool { return e.ID == entryID }); i >= 0 {
			e := x.inFlight[i]
			e.activeRuns = slices.DeleteFunc(e.activeRuns, func(r bundleRun) bool { return r.executorID == id })
			x.inFlight = slices.Delete(x.inFlight, i, i+1)
		}
	})
}

// updateExecutor applies a change to an executor. It then removes the executor if it has left and has no unfinished
// bundles.
func (q *Queue[T]) updateExecutor(id ExecutorID, change func(*executor[T])) {
	i := slices.IndexFunc(q.executors, func(x *executor[T]) bool { return x.id == id })
	if i < 0 {
		return
	}
	x := q.executors[i]
	change(x)
	if x.hasLeft && len(x.inFlight) == 0 {
		q.executors = slices.Delete(q.executors, i, i+1)
	}
}

// Assignment orders an executor to run a bundle.
type Assignment[T any] struct {
	Executor ExecutorID
	Bundle   *Entry[T]
}

// AssignBundles assigns the bundles that need to run to executors, oldest bundle first.
func (q *Queue[T]) AssignBundles(now time.Time) (assignments []Assignment[T]) {
	q.scheduleLastTries()
	outage := q.scanOutage()
	probe, probeAt := q.nextOutageProbe(outage)
	// If the probe needs a new bundle that the caller has not supplied in time, probe a held record instead.
	isNewBundleOverdue := probe == nil && !probeAt.IsZero() && now.Sub(probeAt) > maxProbeBackoff
	if isNewBundleOverdue {
		probe = outage.leastRecentlyTried
	}

	resultBytes := q.expectedResultBytes()
	isProgressing := q.ReadyCount() > 0 // or an entry before the current one is running
	for i, e := range q.entries {
		isProgressing = isProgressing || i > 0 && q.entries[i-1].isRunning()
		isOnSchedule := func(r bundleRun) bool { return !q.isStraggler(r, now) }
		if e.isDone || slices.ContainsFunc(e.activeRuns, isOnSchedule) {
			continue
		}

		kind := NormalRun
		switch {
		case e.awaitsLastTry:
			kind = LastTry
		case e == probe && !probeAt.After(now):
			kind = OutageProbe
		case e.isHeld, q.isSuspendedByOutage(outage):
			continue
		case isProgressing && q.MaxResultBytes > 0 && resultBytes >= q.MaxResultBytes:
			continue
		}

		x := q.chooseExecutor(e, now)
		if x == nil {
			continue
		}

		// Only a fresh run gets a new run number and RunKind. A speculative copy of a straggler shares both with the
		// original run.
		if len(e.activeRuns) == 0 {
			q.startedRunCount++
			e.RunKind = kind
			e.latestRun = q.startedRunCount
			resultBytes += q.lastResultBytes
		}
		x.inFlight = append(x.inFlight, e)
		e.activeRuns = append(e.activeRuns, bundleRun{executorID: x.id, isLocal: x.isLocal, stragglerAt: q.stragglerDeadline(x, e, now)})
		assignments = append(assignments, Assignment[T]{Executor: x.id, Bundle: e})
	}
	return assignments
}

// expectedResultBytes estimates the size of the queue's results at the time when the running bundles have finished.
func (q *Queue[T]) expectedResultBytes() (bytes int64) {
	for _, e := range q.entries {
		bytes += e.resultBytes
		if e.isRunning() {
			bytes += q.lastResultBytes
		}
	}
	return bytes
}

func (e *Entry[T]) isRunning() bool { return !e.isDone && len(e.activeRuns) > 0 }

// stragglerDeadline returns when the run of e, which was just added to x.inFlight, becomes a straggler. An executor
// runs its bundles one after another, so the earlier ones count too, unless bundles run concurrently.
func (q *Queue[T]) stragglerDeadline(x *executor[T], e *Entry[T], now time.Time) time.Time {
	if q.MaxConcurrentBundles > 1 {
		return now.Add(2 * e.expectedDuration)
	}
	deadline := now
	for _, bundle := range x.inFlight {
		deadline = deadline.Add(2 * bundle.expectedDuration)
	}
	return deadline
}

func (q *Queue[T]) isStraggler(r bundleRun, now time.Time) bool {
	return q.Speculate && !now.Before(r.stragglerAt)
}

// chooseExecutor returns the least loaded executor that is allowed to run e, or nil if there is none.
func (q *Queue[T]) chooseExecutor(e *Entry[T], now time.Time) (best *executor[T]) {
	totalInFlight := 0
	for _, x := range q.executors {
		totalInFlight += len(x.inFlight)
		isLessLoaded := best == nil || len(x.inFlight) < len(best.inFlight)
		if isLessLoaded && q.canAcceptBundle(x, now) && x.mayStartRun(e) {
			best = x
		}
	}

	if q.MaxConcurrentBundles > 1 && totalInFlight >= q.MaxConcurrentBundles {
		return nil
	}
	return best
}

// canAcceptBundle reports whether an executor has room for another bundle and is not stuck on a straggler.
func (q *Queue[T]) canAcceptBundle(x *executor[T], now time.Time) bool {
	switch {
	case x.hasLeft:
		return false
	case len(x.inFlight) == 0, q.MaxConcurrentBundles > 1:
		return true
	case len(x.inFlight) >= MaxBundlesPerExecutor, q.NoPrefetch:
		return false
	}

	// A remote executor may prefetch a second bundle, unless its current run is a straggler.
	isStragglerHere := func(r bundleRun) bool { return r.executorID == x.id && q.isStraggler(r, now) }
	return !x.isLocal && !slices.ContainsFunc(x.inFlight[0].activeRuns, isStragglerHere)
}

// mayStartRun reports whether x may start another run of e. A bundle normally has at most two runs at once. Both may
// be on a frozen worker, so the driver's own executor may add a third.
func (x *executor[T]) mayStartRun(e *Entry[T]) bool {
	// A remote executor must not run the same bundle twice, because its two replies would be indistinguishable.
	if !x.isLocal && slices.ContainsFunc(e.activeRuns, func(r bundleRun) bool { return r.executorID == x.id }) {
		return false
	}
	return len(e.activeRuns) < 2 || x.isLocal && !slices.ContainsFunc(e.activeRuns, func(r bundleRun) bool { return r.isLocal })
}

// NextWakeupAt returns the next time at which a probe is due or a bundle becomes a straggler. It returns the zero time
// if neither lies in the future.
func (q *Queue[T]) NextWakeupAt(now time.Time) (next time.Time) {
	if _, at := q.nextOutageProbe(q.scanOutage()); at.After(now) {
		next = at
	}
	if !q.Speculate {
		return next
	}

	for _, e := range q.entries {
		for _, r := range e.activeRuns {
			if r.stragglerAt.After(now) && (next.IsZero() || r.stragglerAt.Before(next)) {
				next = r.stragglerAt
			}
		}
	}
	return next
}
