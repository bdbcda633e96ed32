package stream

import (
	"cmp"
	"context"
	"time"
)

const (
	// firstEpochGracePeriod is the extra time that a lease gets to finish its first epoch.
	firstEpochGracePeriod = time.Second
	// maxCommitDelay limits how long an answer waits for later answers so that they can share one commit.
	maxCommitDelay = 100 * time.Millisecond
	// stopGracePeriod is how long running bundles may take to finish after the job was told to stop.
	stopGracePeriod = time.Second
)

// followInput processes records until the lease is over or the input has ended.
func (l *leasedDriver) followInput() (ended bool, err error) {
	for !l.IsFinished {
		if err := l.applyDueEpoch(); err != nil {
			return false, err
		}
		if err := l.expireIdleKeys(time.Now()); err != nil {
			return false, err
		}
		size, _, ended, failure := l.inputBuffer.PendingInput()
		needed, failure := asSchemaChange(failure)
		l.advancePastEmptyInput()
		if err := l.reportSourceLosses(); err != nil {
			return false, err
		}
		now := time.Now()
		empty := l.pool.queue.Len() == 0
		l.rescaleAndReport(now)
		switch {
		case l.advanceShutdown(now):
			l.warnDroppedBatch(now)
			return true, nil
		case failure != nil:
			return false, failure
		case needed != nil && l.canEvolveSchema(size):
			l.beginSchemaEvolution(needed)
			return false, nil
		case empty && ended && size == 0:
			return true, l.commitFinalResults()
		case l.isCheckpointDue(now) && l.stopDeadline.IsZero():
			return false, nil
		case empty && size == 0:
			if err := l.runIdleTasks(); err != nil {
				return false, err
			}
		}
		next := l.enqueueDueBundles(time.Now())
		if l.lookupTables.needsCheckpoint {
			return false, nil
		}
		if err := l.waitForWork(now, next, l.nextEpochAt(), l.stopDeadline); err != nil {
			return false, err
		}
	}
	return true, nil
}

// advanceShutdown reports whether a job that was told to stop should write its last checkpoint now. Any unfinished bundles
// are repeated by the next run.
func (l *leasedDriver) advanceShutdown(now time.Time) bool {
	if !l.isStopRequested() {
		return false
	}
	if l.stopDeadline.IsZero() {
		l.enqueueLastBatch(now)
	}
	l.stopDeadline = cmp.Or(l.stopDeadline, now.Add(stopGracePeriod))
	// Waiting for bundles is pointless during an outage, or once stopGracePeriod is over.
	q := l.pool.queue
	waitsInVain := l.outageNotice.statusText != "" || !now.Before(l.stopDeadline)
	return q.Len() == 0 || q.ReadyCount() == 0 && waitsInVain
}

// isStopRequested reports whether the job has been told to stop.
func (d *driver) isStopRequested() bool {
	select {
	case <-d.stopRequested:
		return true
	default:
		return false
	}
}

// oldestUnappliedAt returns the arrival time of the oldest record that is not applied yet. The argument is the arrival time
// of the oldest record in the buffer.
func (d *driver) oldestUnappliedAt(buffered time.Time) time.Time {
	for b := range d.pool.queuedBundles {
		return b.chunks[0].ProducedAt
	}
	return buffered
}

// isCheckpointDue reports whether the lease should end with a checkpoint now, even if records are waiting or bundles
// are running.
func (l *leasedDriver) isCheckpointDue(now time.Time) bool {
	switch {
	case now.Before(l.leaseEndsAt):
		return l.shouldCheckpointEarly(now)
	case l.pool.queue.Len() == 0:
		due, _ := l.nextBundleDue(now)
		return l.hasAppliedBundle || !due.Equal(now)
	// A table has changed, and the next lease can reload it only if it starts with no gathered results. So let the
	// running bundles finish first; see refreshTablesIfDue.
	case l.lookupTables.isStale && l.buffersResults() && l.outageNotice.statusText == "":
		return false
	}
	return l.hasAppliedBundle || now.Sub(l.leaseEndsAt) >= firstEpochGracePeriod
}

// waitForWork blocks until one of these happens: a record or an answer arrives, the earliest non-zero time in times is
// reached, or the lease's next periodic check is due. The argument now is the time of the caller's last check.
func (l *leasedDriver) waitForWork(now time.Time, times ...time.Time) error {
	next := now.Add(min(max(l.epochTuner.LatencyTarget/2, 10*time.Millisecond), statusInterval))
	if l.leaseEndsAt.After(now) {
		times = append(times, l.leaseEndsAt)
	}
	for _, at := range append(times, l.pool.queue.NextWakeupAt(now)) {
		if !at.IsZero() && at.Before(next) {
			next = at
		}
	}
	records := l.inputBuffer.InputAvailable()
	halt := l.stopRequested
	if !l.pool.queue.HasCapacity(now) {
		records = nil
	}
	if !l.stopDeadline.IsZero() || l.replayTarget != nil {
		halt = nil
	}
	select {
	case <-time.After(time.Until(next)):
	case <-l.pool.eventPosted:
	case <-records:
	case <-halt:
	case <-l.ctx.Done():
	}
	return context.Cause(l.ctx)
}
