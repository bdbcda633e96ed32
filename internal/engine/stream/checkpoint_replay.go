package stream

import (
	"fmt"
	"maps"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// After a crash, the sink may contain results from beyond the last checkpoint. A replay brings the state up to the
// sink's committed offsets, by processing the input in between again without writing results.
//
// Whether a record is late depends on when its window was closed, so a replay can't use the watermark. Instead it
// follows the history of closes in the offsets. For example, if the history says that the windows before 12:00 were
// closed at position 500, the replay queues bundles up to exactly 500, then that close, and then the bundles up to the
// next entry. An entry may also be a refresh of the lookup tables, for which the queue must drain first.

// replayReadTimeout is how long a replay waits for the source to deliver records again. The time counts only once the
// source has announced its fragments.
const replayReadTimeout = time.Minute

// replayToCommittedOffsets runs the replay, if one is needed, and clears replayTarget when it is complete. If the lease
// ends first, the next lease continues the replay.
func (l *leasedDriver) replayToCommittedOffsets() error {
	target := l.replayTarget
	if target == nil {
		return nil
	}
	end := windowClose{Epoch: target.Epoch, Positions: target.Positions, ClosedBefore: target.WindowsClosedBefore}
	closes := append(slices.Clip(target.WindowCloses), end)

	for l.Epoch < target.Epoch {
		_, _, inputEnded, err := l.inputBuffer.PendingInput()
		if err != nil {
			return err
		}
		l.pool.runPostedEvents()
		now := time.Now()
		l.rescaleAndReport(now)

		if l.pool.queue.ReadyCount() > 0 {
			if err := l.replayEpoch(); err != nil {
				return err
			}
			l.epochStartedAt = now
			continue
		}
		// A checkpoint would include the recovered dead letters, which the rest of the replay would then repeat.
		mayPause := l.hasAppliedBundle && !l.isRebuildingState() && len(l.deadLetterLog.recovered) == 0
		if mayPause && !now.Before(l.leaseEndsAt) {
			return nil // save the partial replay in a checkpoint
		}

		// The read timeout counts from epochStartedAt, and doesn't run while the source is still listing fragments.
		if !l.inputBuffer.AreFragmentsAnnounced() {
			l.epochStartedAt = now
		}
		missing := l.enqueueReplayBundles(closes, now)
		isSourceExhausted := inputEnded || now.Sub(l.epochStartedAt) >= replayReadTimeout
		if isSourceExhausted && l.pool.queue.Len() == 0 && len(missing) > 0 {
			err = l.skipUnreadableInput(missing)
			l.epochStartedAt = now
		} else if l.pool.queue.ReadyCount() == 0 {
			err = l.waitForWork(now)
		}
		if err != nil {
			return err
		}
	}

	l.progress = target.progress
	l.closeHistory = target.WindowCloses
	if !target.ReadsExactly { // the next offsets will have the mark, but may be replayed from the same checkpoint
		end.EndsLenientInput = true
		l.closeHistory = append(slices.Clip(l.closeHistory), end)
	}
	l.olderCheckpointEpoch = target.ClosesAfterEpoch
	l.state.hasPendingGroups = l.state.hasPendingGroups && target.HasPendingGroups
	l.replayTarget = nil
	return nil
}

// isReplayLenient reports whether the next bundle repeats input that a driver without progress.ReadsExactly has read.
func (d *driver) isReplayLenient() bool {
	if d.replayTarget == nil {
		return false
	}
	ahead := closesAfterEpoch(d.replayTarget.WindowCloses, max(d.Epoch, d.lastQueuedClose.Epoch))
	return !d.replayTarget.ReadsExactly || slices.ContainsFunc(ahead, func(c windowClose) bool { return c.EndsLenientInput })
}

// isRebuildingState reports whether the driver is rebuilding an earlier job's state, in this job's first lease.
func (d *driver) isRebuildingState() bool {
	return d.isPreparingTakeover() || d.replacedJobProgress != nil
}

// enqueueReplayBundles queues the bundles of a replay and the window closes that the first run recorded, as long as
// executors have capacity. If records are lacking, it returns the positions that the source must still reach.
func (l *leasedDriver) enqueueReplayBundles(closes []windowClose, now time.Time) (missing sources.Positions) {
	l.pool.queue.HasMoreInput = l.hasMoreReplayInput(closes)
	l.forceLastTriesIfStuck(false, now)

	for {
		if hasCapacity := l.pool.dispatchBundles(now); !hasCapacity {
			return nil
		}
		closes = closesAfterEpoch(closes, max(l.Epoch, l.lastQueuedClose.Epoch))
		if len(closes) == 0 || l.isTableRefreshQueued() {
			return nil
		}

		// Queue the input up to the next close, and then the close itself.
		next := closes[0]
		missing = l.unreachedPositions(next.Positions)
		if len(missing) > 0 {
			maxBytes, _ := l.nextBundleLimits(true)
			chunks := l.takeBundleInput(maxBytes, time.Now(), next.Positions)
			if enqueued := l.enqueueBundle(chunks, now); !enqueued {
				return missing
			}
			continue
		}
		if next.IsTableRefresh && !l.pool.queue.IsDrained() {
			return nil // tables may change only while no bundle reads them
		}
		l.pool.queue.AddWindowClose(&queueTask{replayedClose: &next}, next.ClosedBefore)
		l.lastQueuedClose = next
	}
}

// isTableRefreshQueued reports whether the replay has queued a table refresh that is not applied yet. No bundle may be
// cut until then, because it would read the old snapshots.
func (d *driver) isTableRefreshQueued() bool {
	return d.lastQueuedClose.IsTableRefresh && d.lastQueuedClose.Epoch > d.Epoch
}

// hasMoreReplayInput reports whether enqueueReplayBundles can cut another bundle before the queue has drained.
func (l *leasedDriver) hasMoreReplayInput(closes []windowClose) bool {
	size, _, _, _ := l.inputBuffer.PendingInput() //nolint:errcheck // replayToCommittedOffsets handles it
	if size == 0 || l.isTableRefreshQueued() {
		return false
	}
	for _, next := range closesAfterEpoch(closes, max(l.Epoch, l.lastQueuedClose.Epoch)) {
		if more := len(l.unreachedPositions(next.Positions)) > 0; more || next.IsTableRefresh {
			return more
		}
	}
	return false
}

// unreachedPositions returns those of the target positions in until that the bundles cut so far have not reached.
func (d *driver) unreachedPositions(until sources.Positions) sources.Positions {
	missing := maps.Clone(until)
	maps.DeleteFunc(missing, func(fragment string, at int64) bool { return d.Positions[fragment] >= at })
	for b := range d.pool.queuedBundles {
		for _, chunk := range b.chunks {
			if chunk.To >= missing[chunk.Fragment] {
				delete(missing, chunk.Fragment)
			}
		}
	}
	return missing
}

// replayEpoch applies the finished bundles at the front of the queue to the state, without writing results.
func (l *leasedDriver) replayEpoch() error {
	e := &epoch{}
	defer e.output.Release()
	last, err := l.popFinishedBundles(e)
	if err != nil {
		return err
	}
	if err := l.addRowsToState(e.output.Records); err != nil {
		return err
	}
	l.reportEpochCounts(e)
	if last == nil || !last.IsWindowClose {
		return l.reportBundleFailure(last)
	}

	recorded := last.Value.replayedClose
	if recorded.ClosedBefore > l.WindowsClosedBefore {
		if err := l.state.dropWindowsBefore(l.ctx, int64(recorded.ClosedBefore)); err != nil {
			return err
		}
		l.WindowsClosedBefore = recorded.ClosedBefore
	}
	if recorded.IsTableRefresh { // the tables changed at this point of the first run
		l.lookupTables.refresh(l.ctx, l.attempt)
	}
	l.Epoch = recorded.Epoch
	return nil
}

// skipUnreadableInput advances the positions past records that can't be read again, or fails if gaps are forbidden.
func (d *driver) skipUnreadableInput(missing sources.Positions) error {
	for name, at := range missing {
		if !d.maySkipFragment(name) {
			return fmt.Errorf("%s can't be read again from %d to %d, and these records are needed to rebuild the open windows and groups; if it is gone, on_gap: skip (--on-gap) continues without it", name, d.Positions[name], at)
		}
		d.Positions[name] = at
	}
	return nil
}

// maySkipFragment reports whether a replay may leave out a fragment that is gone, such as a log file that was rotated
// and compressed. This is always allowed if the job replaces another job, or builds a different state than the earlier
// job did.
func (d *driver) maySkipFragment(fragment string) bool {
	idleSince, known := d.inputBuffer.IdleSinceByFragment()[fragment]
	maySkip := d.isRebuildingState() || d.job.GetSpec().GetSource().GetOnGap() == pb.Gap_GAP_SKIP
	hasNothingToRead := !known || !idleSince.IsZero()
	return maySkip && hasNothingToRead
}
