package stream

import (
	"time"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/autotune"
)

// An epoch consists of the finished bundles at the front of the queue, which the driver applies and commits together:
//
//  1. popFinishedBundles collects their output, and advances the input positions and the event times past them.
//  2. The output goes into the state or the stateful function. Without either, it already is the results.
//  3. The windows that are over are closed, which adds their results.
//  4. commitEpoch commits the results together with the new positions.
//
// Bundles may finish in any order, but are applied in the order in which they were cut. Therefore the positions always
// mark a prefix of the input, all of which has been applied.

// nextEpochAt returns when to apply the finished bundles at the front of the queue, or zero if there are none. While
// later bundles are still running, the epoch waits for a small part of the latency target, to share its commit.
func (l *leasedDriver) nextEpochAt() time.Time {
	switch l.pool.queue.ReadyCount() {
	case 0:
		return time.Time{}
	case l.pool.queue.Len():
		return l.epochStartedAt // a time in the past: there is nothing to wait for
	}
	return l.epochStartedAt.Add(min(l.epochTuner.LatencyTarget/10, maxCommitDelay))
}

// applyDueEpoch receives the executors' results, and applies them if an epoch is due.
func (l *leasedDriver) applyDueEpoch() error {
	l.pool.runPostedEvents()
	if l.isUnordered() {
		if err := l.commitOutOfOrder(); err != nil {
			return err
		}
	}
	now := time.Now()
	if due := l.nextEpochAt(); due.IsZero() || due.After(now) {
		return nil
	}
	if isDistributed(l.plan) { // keep the executors busy during the commit
		l.enqueueDueBundles(now)
	}
	l.epochStartedAt = now
	return l.applyEpoch()
}

// epoch is a series of consecutive finished bundles that are applied and committed together.
type epoch struct {
	output                       sink.EpochResults // the steps' output, not yet added to the state or the results
	recordsArrivedAt, enqueuedAt time.Time         // when the first bundle's records arrived, and when that bundle was cut from them

	recordCount, inputBytes, lateCount, nullTimeCount int64
}

// popFinishedBundles moves the finished bundles at the front of the queue into an epoch. If it reaches a window close
// or a failed bundle, it removes and returns that entry too. Otherwise last is nil.
func (l *leasedDriver) popFinishedBundles(e *epoch) (last *queueEntry, err error) {
	for {
		l.checkNextResultForGrowth()
		last = l.pool.queue.PopReady()
		if last == nil || last.IsWindowClose || last.Value.err != nil {
			return last, nil
		}

		task := last.Value
		result := task.result
		// An earlier run has already written this bundle's results, so drop the new results.
		if l.wasWrittenOutOfOrder(task.bundle) {
			result.output.Release()
			result.badRecords = nil
		}
		// A bad record that the job doesn't allow fails its bundle, so that the lease's late records are delivered first.
		if len(result.badRecords) > 0 && !task.bundle.maySkipBadRecords && l.deadLetterCount.Load() > 0 {
			result.output.Release()
			task.err = processor.Fatal("%s", result.badRecords[0].Reason)
			return last, nil
		}
		e.output.MoveFrom(&result.output)
		if err := l.checkInitialFailures(result); err != nil {
			return nil, err
		}
		l.reorderDeadLetters(task.bundle.chunks, result)
		if err := l.reportBundleResult(result); err != nil {
			return nil, err
		}
		if err := l.reportLateRecords(result); err != nil {
			return nil, err
		}

		if e.enqueuedAt.IsZero() { // the epoch's first bundle
			e.recordsArrivedAt = task.bundle.chunks[0].ProducedAt.Add(l.minRecordAge)
			e.enqueuedAt = task.enqueuedAt
		}
		e.recordCount += result.recordCount
		e.inputBytes += result.inputBytes
		e.lateCount += result.lateCount
		e.nullTimeCount += result.nullTimeCount
		batches := l.batching.CountBatches(result.recordCount)
		l.recentActivity.batchMeter.addBundle(result.recordCount, batches, task.enqueuedAt, result.stepTime)

		l.advancePositions(task.bundle.chunks)
		if err := l.applySkippedInput(); err != nil {
			return nil, err
		}
		for _, chunk := range task.bundle.chunks {
			if maxTime, ok := result.maxEventTimes[chunk.Fragment]; ok {
				l.watermarks.RecordEventTime(chunk.Fragment, maxTime)
				l.watermarks.RecordWriteTime(maxTime, chunk.WrittenAt)
			}
		}
		if result.hasPassedRecord {
			l.hasProcessedRecord.Store(true)
		}
		l.hasAppliedBundle = true
		l.totalStepTime += result.stepTime
	}
}

// reportBundleResult reports a bundle's notes and custom counters, and dead-letters its bad records.
func (l *leasedDriver) reportBundleResult(result *bundleResult) error {
	for _, n := range result.notes {
		l.attempt.EmitNote(n)
	}
	for name, delta := range result.userCounters {
		l.attempt.AddToCounter(name, delta)
	}
	for _, record := range result.badRecords {
		if err := l.attempt.SkipBadRecord(record); err != nil {
			return err
		}
	}
	return nil
}

// reportBundleFailure returns the error, if any, of the queue entry that ended an epoch. The entry may be nil.
func (l *leasedDriver) reportBundleFailure(last *queueEntry) error {
	if last == nil || last.IsWindowClose {
		return nil
	}
	if err := l.reportBundleResult(last.Value.result); err != nil {
		return err
	}
	return last.Value.err
}

// reportEpochCounts reports the records that an epoch has read.
func (l *leasedDriver) reportEpochCounts(e *epoch) {
	l.attempt.ReportRead(e.recordCount, e.inputBytes)
	if e.nullTimeCount > 0 {
		l.lossReporter.recordNullTimes(e.nullTimeCount, time.Now())
	}
	if e.lateCount > 0 {
		l.attempt.AddToCounter("late", e.lateCount)
		l.lateRecordCount += e.lateCount
	}
}

// applyEpoch applies the finished bundles at the front of the queue, and commits their results.
func (l *leasedDriver) applyEpoch() error {
	e := &epoch{}
	defer e.output.Release()
	last, err := l.popFinishedBundles(e)
	if err != nil {
		return err
	}

	l.Epoch++
	switch {
	case l.statefulFunc != nil:
		err = l.applyStatefulEpoch(e)
	case l.state != nil:
		err = l.applyRowsToState(e.output.Records)
	default:
		l.pendingResults.MoveFrom(&e.output)
	}
	if err != nil {
		return err
	}

	// If a bundle has failed, commit the bundles before it, but close no window, because its records are missing.
	if last != nil && last.Value.err != nil {
		if err := l.commitEpoch(e); err != nil {
			return err
		}
		return l.failAfterCheckpoint(func(l *leasedDriver) error { return l.reportBundleFailure(last) })
	}

	if last != nil { // a queued window close
		if err := l.closeWindowsBefore(int64(last.WindowBound), closeAllWindows); err != nil {
			return err
		}
	}
	l.updateIdleFragments()
	if l.plan.GetWindow() != nil {
		if err := l.closeExpiredWindows(); err != nil {
			return err
		}
	}
	return l.commitEpoch(e)
}

// commitEpoch commits an epoch's results, and records the epoch's timing.
func (l *leasedDriver) commitEpoch(e *epoch) error {
	defer l.slotScaler.recordEpochTime(l.epochStartedAt, time.Now())
	if err := l.commitResults(); err != nil {
		return err
	}
	if e.enqueuedAt.IsZero() {
		return nil // the epoch has no bundles, so there is nothing to measure
	}
	l.reportEpochCounts(e)
	done := time.Now()
	l.lastEpochLatency = done.Sub(e.recordsArrivedAt)
	l.recordsSinceStatus += e.recordCount
	l.bundleSizer.RecordCommitTime(done.Sub(l.epochStartedAt))
	l.recentActivity.addEpoch(l.lastEpochLatency)
	l.recentActivity.batchMeter.addDriverTime(done.Sub(l.epochStartedAt))
	l.epochTuner.RecordEpoch(autotune.EpochSample{
		Records: e.recordCount, Bytes: e.inputBytes, Latency: l.lastEpochLatency,
		CollectTime: e.enqueuedAt.Sub(e.recordsArrivedAt), ProcessingTime: done.Sub(e.enqueuedAt),
	})
	return nil
}
