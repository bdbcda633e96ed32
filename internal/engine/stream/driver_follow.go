package stream

import (
	"context"
	"time"
)

// This file contains the driver's main loop. Ordinarily, each iteration does three things:
//
//  1. It commits the bundles that the executors have finished, as one epoch (driver_epoch.go).
//  2. It cuts newly arrived records into bundles, and sends them to the executors (driver_bundles.go).
//  3. It waits for records, for a finished bundle, or for a timer.
//
// Between the first two steps, the loop checks whether the lease should end. Running bundles don't normally delay that,
// because the queue outlives the lease, and a checkpoint covers only the bundles that have been applied.

const (
	// firstEpochGracePeriod is the extra time that a lease gets to finish its first epoch.
	firstEpochGracePeriod = time.Second
	// restartGracePeriod replaces firstEpochGracePeriod if an earlier attempt at the lease has failed. A checkpoint tells
	// the ledger that the stream is healthy, and resets its count of lost workers. If a record takes its worker down,
	// then a checkpoint that is written while that record runs would let the stream kill workers forever.
	restartGracePeriod = 5 * time.Minute
	// maxCommitDelay limits how long a finished bundle waits for later bundles, so that they can share one commit.
	maxCommitDelay = 100 * time.Millisecond
	// stopGracePeriod is how long running bundles may take to finish after a stop was requested.
	stopGracePeriod = time.Second
)

// followInput processes records until a checkpoint is due or the stream ends.
func (l *leasedDriver) followInput() (leaseOutcome, error) {
	for !l.IsFinished {
		// Commit the finished work.
		if err := l.applyDueEpoch(); err != nil {
			return streamContinues, err
		}
		if err := l.expireIdleKeys(time.Now()); err != nil {
			return streamContinues, err
		}

		// Look at the input, and report the stream's status.
		bufferedBytes, _, inputEnded, sourceErr := l.inputBuffer.PendingInput()
		newColumns, sourceErr := asSchemaChange(sourceErr)
		l.advancePastEmptyInput()
		if err := l.reportSourceLosses(); err != nil {
			return streamContinues, err
		}
		now := time.Now()
		isCaughtUp := l.pool.queue.Len() == 0 && bufferedBytes == 0
		l.rescaleAndReport(now)

		// End the lease if there is a reason to.
		if l.isRecalled() {
			l.shortenRecalledLease(isCaughtUp, now)
		}
		if l.isStopRequested() && !l.isStopping() {
			l.enqueueLastBatch(now)
			l.stopDeadline = now.Add(stopGracePeriod)
		}
		switch {
		case l.isStopping() && l.isReadyToStop(now):
			l.warnDroppedBatch(now)
			return streamEnded, nil
		case sourceErr != nil:
			return streamContinues, l.failAfterCheckpoint(func(*leasedDriver) error { return sourceErr })
		case newColumns != nil && l.canEvolveSchema(bufferedBytes):
			l.beginSchemaEvolution(newColumns)
			return streamContinues, nil
		case l.growth.isDecisionDue() && l.isQueueSettled() && !l.isStopping():
			if endsLease, err := l.decideGrowth(); endsLease || err != nil {
				return streamContinues, err
			}
		case isCaughtUp && inputEnded:
			return streamEnded, l.commitFinalResults()
		case l.isCheckpointDue(now) && !l.isStopping():
			return streamContinues, nil
		}

		// Start new work, and wait.
		if isCaughtUp {
			if err := l.runIdleTasks(); err != nil {
				return streamContinues, err
			}
		}
		nextBundleAt := l.enqueueDueBundles(time.Now())
		if l.lookupTables.needsCheckpoint {
			return streamContinues, nil // a table has been reloaded, and no bundle may read it before it is saved
		}
		if err := l.waitForWork(now, nextBundleAt, l.nextEpochAt(), l.stopDeadline); err != nil {
			return streamContinues, err
		}
	}
	return streamEnded, nil
}

// isStopping reports whether the main loop has seen a request to stop, and is letting the running bundles finish.
func (l *leasedDriver) isStopping() bool { return !l.stopDeadline.IsZero() }

// isReadyToStop reports whether a stopping job should write its last checkpoint now. It doesn't wait for running
// bundles during an outage, or after stopGracePeriod. The next run repeats them.
func (l *leasedDriver) isReadyToStop(now time.Time) bool {
	if l.pool.queue.Len() == 0 {
		return true
	}
	isWaitPointless := l.isWaitingOnOutage() || !now.Before(l.stopDeadline)
	return isWaitPointless && l.pool.queue.ReadyCount() == 0
}

func (d *driver) isStopRequested() bool {
	select {
	case <-d.stopRequested:
		return true
	default:
		return false
	}
}

// oldestUnappliedAt returns the arrival time of the oldest record that is not applied yet. The argument is the arrival
// time of the oldest record in the buffer.
func (d *driver) oldestUnappliedAt(buffered time.Time) time.Time {
	for b := range d.pool.queuedBundles {
		return b.chunks[0].ProducedAt
	}
	return buffered
}

// isCheckpointDue reports whether the lease should end with a checkpoint now, even if records are waiting or bundles
// are running. A lease that has work is extended a little until it has applied a bundle, so that it makes progress.
func (l *leasedDriver) isCheckpointDue(now time.Time) bool {
	switch {
	case now.Before(l.leaseEndsAt):
		return l.shouldCheckpointEarly(now)
	case l.pool.queue.Len() == 0:
		due, _ := l.nextBundleDue(now)
		isBundleDue := due.Equal(now)
		return l.hasAppliedBundle || !isBundleDue
	case l.lookupTables.isStale && l.buffersResults() && !l.isWaitingOnOutage():
		// A table has changed, and the next lease can reload it only if it starts with no buffered results. So let the
		// running bundles finish first; see refreshTablesIfDue.
		return false
	default:
		return l.hasAppliedBundle || now.Sub(l.leaseEndsAt) >= l.gracePeriod()
	}
}

// gracePeriod returns how long the lease is extended while its first bundle is still running.
func (l *leasedDriver) gracePeriod() time.Duration {
	mayKillWorkerAgain := l.attempt.AttemptNumber > 1 && l.pool.queue.IsRunningLocally()
	if mayKillWorkerAgain && !l.isWaitingOnOutage() && !l.isRecalled() {
		return restartGracePeriod
	}
	return firstEpochGracePeriod
}

// isRecalled reports whether the coordinator waits for the lease's checkpoint, because the job is paused.
func (l *leasedDriver) isRecalled() bool {
	return l.attempt.IsRecalled != nil && l.attempt.IsRecalled()
}

// shortenRecalledLease ends the lease after stopGracePeriod, or at once if all its results are committed.
func (l *leasedDriver) shortenRecalledLease(isCaughtUp bool, now time.Time) {
	end := now.Add(stopGracePeriod)
	if isCaughtUp && !l.buffersResults() {
		end = now
	}
	if end.Before(l.leaseEndsAt) {
		l.leaseEndsAt = end
	}
}

// waitForWork blocks until a record arrives, a bundle finishes, a stop is requested, or the earliest non-zero time in
// times is reached. It also returns for periodic work, such as status reports. The argument now is the time of the
// caller's last check.
func (l *leasedDriver) waitForWork(now time.Time, times ...time.Time) error {
	// Wake up twice per latency target, so that windows that close by the wall clock meet the target too.
	pollInterval := min(max(l.epochTuner.LatencyTarget/2, 10*time.Millisecond), statusInterval)
	wakeAt := now.Add(pollInterval)
	if l.leaseEndsAt.After(now) {
		times = append(times, l.leaseEndsAt)
	}
	for _, at := range append(times, l.pool.queue.NextWakeupAt(now)) {
		if !at.IsZero() && at.Before(wakeAt) {
			wakeAt = at
		}
	}

	// Ignore the events that the caller can't act on, because they would make it spin.
	inputAvailable := l.inputBuffer.InputAvailable()
	if !l.pool.queue.HasCapacity(now) {
		inputAvailable = nil
	}
	stopRequested := l.stopRequested
	if l.isStopping() || l.replayTarget != nil {
		stopRequested = nil
	}

	select {
	case <-time.After(time.Until(wakeAt)):
	case <-l.pool.eventPosted:
	case <-inputAvailable:
	case <-stopRequested:
	case <-l.ctx.Done():
	}
	return context.Cause(l.ctx)
}
