package stream

import (
	"maps"
	"slices"
	"time"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides when the driver cuts a bundle, the unit of input that an executor processes, and how large it is.
// Small bundles give a low latency, and large ones a low cost per record. So a bundle is due as soon as the buffer
// holds enough bytes to fill it, or when its oldest record has waited for an interval. Package autotune chooses both
// values from the timings of earlier bundles, unless the job specifies them (driver_batch.go).

// isDistributed reports whether a stream's input is cut into small bundles and spread over many executors. This is not
// done for plain SQL, which is cheaper to run in large epochs on the driver's own slot.
func isDistributed(plan *workpb.StreamStep) bool {
	return slices.ContainsFunc(plan.GetRows(), func(s *workpb.Step) bool {
		return s.GetSql() == nil && s.GetRead() == nil && s.GetEncode() == nil
	})
}

// firstBundleBytes returns the size of a stream's first bundle. Usually that bundle is a single record, because a
// call may be slow. A program that reads a whole batch, such as sort, gets a few lines together, because its
// result depends on where the batch ends.
func firstBundleBytes(plan *workpb.StreamStep) int64 {
	readsBatches := func(s *workpb.Step) bool { return s.GetCommand() != nil && !s.GetCommand().GetEach() }
	if slices.ContainsFunc(plan.GetRows(), readsBatches) {
		return 1 << 10
	}
	return 1
}

// nextBundleLimits returns how many bytes the next bundle may have, and how long a record may wait for the bundle to
// fill. A bundle always has at least one record, so a limit of one byte means exactly one record.
func (d *driver) nextBundleLimits(behind bool) (bytes int64, interval time.Duration) {
	if d.needsSingleRecordBundles() {
		return 1, 0
	}
	if isDistributed(d.plan) {
		bytes = min(d.bundleSizer.NextBundleBytes(behind), d.statefulFunc.maxEpochBytes())
		return bytes, min(d.epochTuner.Interval(), d.bundleSizer.MaxFillWait())
	}
	return min(d.epochTuner.MaxEpochBytes(), d.statefulFunc.maxEpochBytes()), d.epochTuner.Interval()
}

// nextBundleDue returns when the next bundle should be cut, and the tuned size for it. The time is exactly now if the
// bundle is due or overdue, and zero if no record is waiting.
func (d *driver) nextBundleDue(now time.Time) (due time.Time, maxBytes int64) {
	size, since, ended, _ := d.inputBuffer.PendingInput() //nolint:errcheck // the caller's loop handles it
	if size == 0 {
		return due, 0
	}
	due = since.Add(d.minRecordAge)
	isBehind := now.Sub(due) > d.epochTuner.LatencyTarget
	maxBytes, interval := d.nextBundleLimits(isBehind)
	isComplete := size >= maxBytes || (ended && d.minRecordAge == 0)
	if d.usesExplicitBatches() {
		first, complete := d.inputBuffer.NextBatchTimes(d.minRecordAge)
		due, _ = d.batching.BatchDueAt(first, complete, &d.bundleSizer)
	} else if !isComplete {
		due = due.Add(interval)
	}
	if due.Before(now) {
		return now, maxBytes
	}
	return due, maxBytes
}

// enqueueDueBundles cuts and dispatches the bundles that are due, as long as executors have capacity. It returns when
// the next bundle is due, or the zero time if the driver must wait for an event, such as a record or a finished bundle.
func (l *leasedDriver) enqueueDueBundles(now time.Time) time.Time {
	backlogBytes := l.backlogBundleBytes()
	for {
		hasCapacity := l.dispatchBundles(now)
		if !hasCapacity || l.isStopRequested() || l.isStatefulEpochFull() || l.growth.isDecisionDue() {
			return time.Time{}
		}
		due, maxBytes := l.nextBundleDue(now)
		if !due.Equal(now) {
			return due
		}
		if tables := l.refreshTablesIfDue(now); tables != tablesReady {
			return time.Time{}
		}
		if enqueued := l.enqueueNewInput(max(maxBytes, backlogBytes), now); !enqueued {
			return time.Time{}
		}
	}
}

// dispatchBundles sends queued bundles to the executors, and reports whether they have capacity for another. It first
// updates the queue's view of the input, on which the handling of an outage depends. Replays don't use it.
func (l *leasedDriver) dispatchBundles(now time.Time) (hasCapacity bool) {
	_, _, ended, failure := l.inputBuffer.PendingInput() // ignore a failure here: the caller's loop handles it
	due, _ := l.nextBundleDue(now)
	l.pool.queue.HasMoreInput = due.Equal(now) || (ended && !due.IsZero())
	l.forceLastTriesIfStuck(ended && failure == nil, now)
	return l.pool.dispatchBundles(now)
}

// backlogBundleBytes returns the bundle size at which the waiting bytes would be divided evenly among the slots. It
// returns 0 if the stream's bundles may not be enlarged.
func (d *driver) backlogBundleBytes() int64 {
	if !isDistributed(d.plan) || d.minRecordAge > 0 || d.needsSingleRecordBundles() {
		return 0
	}
	size, _, _, _ := d.inputBuffer.PendingInput() //nolint:errcheck // the caller's loop handles it
	parallelism := max(d.pool.queue.SlotCount(), d.pool.queue.MaxConcurrentBundles)
	return d.bundleSizer.BundleBytesForBacklog(size / int64(parallelism))
}

// enqueueBundle adds chunks of input to the queue as one bundle. It returns false if there are no chunks.
func (l *leasedDriver) enqueueBundle(chunks []sources.Chunk, now time.Time) bool {
	chunks, refusedRecords := l.admitInput(chunks)
	if len(chunks) == 0 {
		return false
	}
	t := &queueTask{enqueuedAt: now, inputBytes: totalChunkBytes(chunks), refusedRecords: refusedRecords}
	entry := l.pool.queue.AddBundle(t, t.inputBytes, l.averageBundle.estimateDuration(t.inputBytes))
	t.bundle = &bundle{
		chunks:             chunks,
		lateBefore:         max(entry.WindowBound, l.WindowsClosedBefore), // includes the closes that are still queued
		minWindowStart:     l.MinWindowStart,
		tableSnapshots:     maps.Clone(l.lookupTables.snapshots),
		maySkipBadRecords:  l.attempt.MaySkipBadRecords,
		blameCrashOnRecord: l.blamesCrashOnRecord(),
		anyRecordPassed:    l.hasProcessedRecord.Load(),
		isLenient:          l.isReplayLenient(),
	}
	return true
}

// advancePastEmptyInput advances the positions over input that has no records. No bundle is cut for such input, so
// without this step its fragments would never count as idle.
func (d *driver) advancePastEmptyInput() {
	if d.pool.queue.Len() == 0 {
		d.advancePositions(d.inputBuffer.TakeEmptyChunks())
		d.inputBuffer.SetProcessed(d.Positions)
	}
}

// recordBundleTiming updates the driver's speed estimates with the time that the steps took for a bundle.
func (d *driver) recordBundleTiming(bytes int64, took time.Duration) {
	d.bundleSizer.RecordBundle(bytes, took)
	d.slotScaler.recordBundleWork(bytes, took)
	d.averageBundle.addSample(bytes, took)
}

// bundleAverage is the exponential moving average of the size and duration of recent bundles.
type bundleAverage struct{ bytes, seconds float64 }

func (a *bundleAverage) addSample(bytes int64, took time.Duration) {
	weight := 0.2
	if a.bytes == 0 {
		weight = 1 // the first sample
	}
	a.bytes += weight * (float64(bytes) - a.bytes)
	a.seconds += weight * (took.Seconds() - a.seconds)
}

// estimateDuration estimates the time from sending a bundle until its result arrives. The time grows in proportion for
// a bundle above the average size, but doesn't shrink for a smaller one. Overestimating is safer, because a bundle that
// seems to be a straggler is run a second time.
func (a *bundleAverage) estimateDuration(bytes int64) time.Duration {
	const unknown, transport = time.Second, 20 * time.Millisecond
	if a.bytes == 0 {
		return unknown
	}
	return transport + time.Duration(a.seconds*max(float64(bytes)/a.bytes, 1)*float64(time.Second))
}

// blamesCrashOnRecord reports whether a crash of a step should be blamed on a record. That is the case if this lease is
// already a retry, or if no retry is possible.
func (l *leasedDriver) blamesCrashOnRecord() bool {
	spec := l.job.GetSpec()
	retries := jobspec.NewLimitsByStep(spec).CombinedForBatch(l.job.GetStage()).Retries
	noRetries := retries != nil && *retries == 0
	return l.attempt.AttemptNumber > 1 || noRetries || l.readsPipe
}
