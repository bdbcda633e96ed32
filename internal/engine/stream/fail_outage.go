package stream

import (
	"fmt"
	"time"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/stream/queue"
)

// When a call fails, the cause may be a bad record or an outage. Package queue decides which. This file divides
// bundles at failed records, tells the user that the stream is waiting, and ends a wait that can't succeed.

const (
	// outageNoticeDelay is how long records wait before the stream reports the wait. Most bad records are dead-lettered sooner.
	outageNoticeDelay = 2 * time.Second
	// maxOutageWait limits the wait for an outage to end when there is no later record with which to test the
	// service.
	maxOutageWait = 10 * time.Minute
	// maxWaitForFirstSuccess replaces maxOutageWait if the input has ended and the step has never succeeded. Such a step is
	// probably broken.
	maxWaitForFirstSuccess = time.Minute
)

// holdFailedRecord splits a bundle whose run stopped at a failed record, so that the record can be held for a retry. The
// answer covers only the records before the failed record.
func (p *executorPool) holdFailedRecord(e *queueEntry, result *bundleResult, now time.Time) {
	t := e.Value
	failed := *result.failedRecord
	result.failedRecord = nil
	// On its last try, a bundle is a single record. The record is held again here because another record has
	// recovered meanwhile.
	if e.RunKind == queue.LastTry {
		failed.offset = 0
		failed.length = t.inputBytes
	}
	before, rest := splitChunksAt(t.bundle.chunks, failed.offset)
	record, rest := splitChunksAt(rest, failed.length)
	parts := []queue.BundlePart[*queueTask]{t.subtask(record)}
	// Bisect the remaining records, so that the next probe can use the second half and get past a series of bad
	// records.
	if len(rest) > 0 && e.RunKind == queue.OutageProbe {
		first, second := bisectChunks(rest, p.dialect)
		if totalChunkBytes(first) > 0 && totalChunkBytes(second) > 0 {
			parts = append(parts, t.subtask(first))
			rest = second
		}
	}
	if len(rest) > 0 {
		parts = append(parts, t.subtask(rest))
	}
	if len(before) == 0 {
		result.output.Release()
	}
	p.queue.HoldFailedRecord(e, len(before) > 0, failed.stepIndex, now, parts[0], parts[1:]...)
	e.Value = t.subtask(before).Value
	p.lastHeldError = failed.reason
	e.Value.result = result
}

// forceLastTriesIfStuck stops waiting for an outage to end if no later record can show whether the held records are bad.
// The held records then get their last try.
func (l *leasedDriver) forceLastTriesIfStuck(inputEnded bool, now time.Time) {
	outage := l.pool.queue.Outage()
	waited := now.Sub(outage.StartedAt)
	isLikelyOutage := outage.ConsecutiveFailures >= queue.OutageFailureThreshold
	isStuck := false
	switch {
	case outage.HeldRecords == 0:
	case l.replayTarget != nil: // a replay stops at the sink's committed offsets, so no later records will come
		isStuck = outage.NothingLeftToTry && areHeldRecordsLikelyBad(outage, now)
	case outage.IsQueueFull:
		isStuck = outage.NothingLeftToTry && !isLikelyOutage && waited >= maxOutageWait
	case inputEnded && isLikelyOutage && !outage.StepEverSucceeded:
		isStuck = waited >= maxWaitForFirstSuccess
	case inputEnded:
		isStuck = outage.NothingLeftToTry && (!isLikelyOutage || waited >= maxOutageWait)
	}
	if isStuck {
		l.pool.queue.ForceLastTries()
	}
}

// areHeldRecordsLikelyBad reports whether held records are probably bad, so that waiting for an outage to end is pointless.
// It is used in a replay and for steps after a GROUP BY, where no later records are available as a test. Both
// cases use a new queue, so o.Proven means that the step has succeeded only moments ago.
func areHeldRecordsLikelyBad(o queue.Outage, now time.Time) bool {
	return o.ConsecutiveFailures < queue.OutageFailureThreshold && (o.StepEverSucceeded || now.Sub(o.StartedAt) >= maxOutageWait)
}

// outageNotice is what the user has been told about the stream's wait for an outage to end.
type outageNotice struct {
	waitStartedAt time.Time // zero unless the user was told that the stream waits
	statusText    string
}

// updateOutageNotice tells the user when the stream begins to wait for an outage to end, and when it resumes.
func (l *leasedDriver) updateOutageNotice(o queue.Outage, reason string, now time.Time) {
	n := &l.outageNotice
	switch waits := o.HeldRecords > 0 && now.Sub(o.StartedAt) >= outageNoticeDelay; {
	case waits:
		failed := "the call for a record has failed"
		if o.HeldRecords > 1 {
			failed = fmt.Sprintf("the calls for %d records have failed", o.HeldRecords)
		}
		if n.waitStartedAt.IsZero() {
			n.waitStartedAt = o.StartedAt
			l.logNote(newTimestampedNote(note.StreamWaits, now, "cause", failed, "error", reason))
		}
		n.statusText = fmt.Sprintf("it has waited for %s and keeps trying, because %s: %s", now.Sub(n.waitStartedAt).Round(time.Second), failed, reason)
	case !n.waitStartedAt.IsZero():
		l.logNote(newTimestampedNote(note.StreamContinues, now, "duration", now.Sub(n.waitStartedAt).Round(time.Second).String()))
		*n = outageNotice{}
	}
}
