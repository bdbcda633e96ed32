package stream

import (
	"fmt"
	"maps"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// replayReadTimeout is how long a replay waits for the source to deliver records again. The time counts only once the source
// has announced its fragments.
const replayReadTimeout = time.Minute

// replayToCommittedOffsets replays the input between the checkpoint and the sink's committed offsets, without writing results. It closes windows at
// the same positions as the first run did, so that the same records are late. If the lease ends first, the next lease
// continues the replay.
func (l *leasedDriver) replayToCommittedOffsets() error {
	if l.replayTarget == nil {
		return nil
	}
	closes := append(slices.Clip(l.replayTarget.WindowCloses), windowClose{Epoch: l.replayTarget.Epoch, Positions: l.replayTarget.Positions, ClosedBefore: l.replayTarget.WindowsClosedBefore})
	for l.Epoch < l.replayTarget.Epoch {
		_, _, ended, err := l.inputBuffer.PendingInput()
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
		if l.hasAppliedBundle && !l.isRebuildingState() && !now.Before(l.leaseEndsAt) {
			return nil
		}
		if !l.inputBuffer.AreFragmentsAnnounced() { // no fragment counts as gone while the source is still listing them
			l.epochStartedAt = now
		}
		missing := l.enqueueReplayBundles(closes, now)
		if gone := ended || now.Sub(l.epochStartedAt) >= replayReadTimeout; gone && l.pool.queue.Len() == 0 && len(missing) > 0 {
			err = l.skipUnreadableInput(missing)
			l.epochStartedAt = now
		} else if l.pool.queue.ReadyCount() == 0 {
			err = l.waitForWork(now)
		}
		if err != nil {
			return err
		}
	}
	l.progress = l.replayTarget.progress
	l.closeHistory = l.replayTarget.WindowCloses
	l.olderCheckpointEpoch = l.replayTarget.ClosesAfterEpoch
	l.state.hasPendingGroups = l.state.hasPendingGroups && l.replayTarget.HasPendingGroups
	l.replayTarget = nil
	return nil
}

// isRebuildingState reports whether the driver is rebuilding the state of an earlier job. This happens only in a job's
// first lease.
func (d *driver) isRebuildingState() bool {
	return d.isPreparingTakeover() || d.replacedJobProgress != nil
}

// enqueueReplayBundles queues the bundles of a replay and the window closes that the first run recorded, as long as executors
// have room. If the source has not delivered enough records yet, it returns the positions that the source must
// still reach.
func (l *leasedDriver) enqueueReplayBundles(closes []windowClose, now time.Time) (missing sources.Positions) {
	l.pool.queue.HasMoreInput = l.hasMoreReplayInput(closes)
	l.forceLastTriesIfStuck(false, now)
	for l.pool.dispatchBundles(now) {
		closes = closesAfterEpoch(closes, max(l.Epoch, l.lastQueuedClose.Epoch))
		if len(closes) == 0 || l.lastQueuedClose.IsTableRefresh && l.lastQueuedClose.Epoch > l.Epoch {
			return nil
		}
		next := closes[0]
		missing = l.unreachedPositions(next.Positions)
		if len(missing) > 0 {
			if maxBytes, _ := l.nextBundleLimits(true); !l.enqueueBundle(l.takeBundleInput(maxBytes, time.Now(), next.Positions), now) {
				return missing
			}
			continue
		}
		if next.IsTableRefresh && !l.pool.queue.IsDrained() { // wait for the queue to drain: tables may change only while no bundle reads them
			return nil
		}
		l.pool.queue.AddWindowClose(&queueTask{replayedClose: &next}, next.ClosedBefore)
		l.lastQueuedClose = next
	}
	return nil
}

// hasMoreReplayInput reports whether enqueueReplayBundles can cut another bundle without waiting for the queue to drain.
func (l *leasedDriver) hasMoreReplayInput(closes []windowClose) bool {
	if size, _, _, _ := l.inputBuffer.PendingInput(); size == 0 || l.lastQueuedClose.IsTableRefresh && l.lastQueuedClose.Epoch > l.Epoch { //nolint:errcheck // replayToCommittedOffsets handles it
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

// replayEpoch applies the answered bundles at the front of the queue to the state, without writing results.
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

// skipUnreadableInput advances the positions past records that can't be read again. It fails unless the job allows such gaps.
func (d *driver) skipUnreadableInput(missing sources.Positions) error {
	for name, at := range missing {
		if !d.maySkipFragment(name) {
			return fmt.Errorf("%s can't be read again from %d to %d, which open windows and groups need; if it is gone, on_gap: skip (--on-gap) continues without it", name, d.Positions[name], at)
		}
		d.Positions[name] = at
	}
	return nil
}

// maySkipFragment reports whether a replay may leave out a fragment that is gone, such as a log file that was rotated and
// compressed. This is always allowed if the job replaces another job, or builds a different state than the earlier
// job did.
func (d *driver) maySkipFragment(fragment string) bool {
	idleSince, known := d.inputBuffer.IdleSinceByFragment()[fragment]
	maySkip := d.isRebuildingState() || d.job.GetSpec().GetSource().GetOnGap() == pb.Gap_GAP_SKIP
	return maySkip && (!known || !idleSince.IsZero())
}
