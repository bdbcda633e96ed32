package stream

import (
	"fmt"
	"time"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/stream/queue"
)

// When a call to a user's program or function fails, either the record is bad or the called service is down. An outage
// must not dead-letter good records, so package queue holds a failed record back until it can tell:
//
//   - During a suspected outage, it runs one bundle at a time as a probe of the service.
//   - Once another call of the step succeeds, the held record gets its last try, and is dead-lettered if that fails.
//
// This file splits bundles at failed records, reports the wait, and ends a wait that no later record can decide.

const (
	// outageNoticeDelay is how long a wait goes unreported. Most bad records are dead-lettered sooner.
	outageNoticeDelay = 2 * time.Second
	// maxOutageWait limits the wait for an outage to end when no later record can test the service.
	maxOutageWait = 10 * time.Minute
	// maxWaitForFirstSuccess replaces maxOutageWait if the input has ended and the step has never succeeded. Such a
	// step is probably broken.
	maxWaitForFirstSuccess = time.Minute
)

// holdFailedRecord splits a bundle whose run stopped at a failed record, so that the record can be held for a retry.
// The result covers only the records before the failed record.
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
	// Bisect the remaining records, so that the next probe can get past a series of bad ones.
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

	// The original entry keeps the finished records, if there are any.
	if len(before) == 0 {
		result.output.Release()
	}
	p.queue.HoldFailedRecord(e, len(before) > 0, failed.stepIndex, now, parts[0], parts[1:]...)
	e.Value = t.subtask(before).Value
	p.lastHeldError = failed.reason
	e.Value.result = result
}

// forceLastTriesIfStuck gives the held records their last try if no later record can show whether the service is down.
// The more the failures look like an outage, the longer it waits first.
func (l *leasedDriver) forceLastTriesIfStuck(inputEnded bool, now time.Time) {
	outage := l.pool.queue.Outage()
	if outage.HeldRecords == 0 {
		return
	}
	waited := now.Sub(outage.StartedAt)
	isLikelyOutage := outage.ConsecutiveFailures >= queue.OutageFailureThreshold

	isStuck := false
	switch {
	case l.replayTarget != nil:
		// A replay stops at the sink's committed offsets, so no later records will come.
		isStuck = outage.NothingLeftToTry && areHeldRecordsLikelyBad(outage, now)
	case outage.IsQueueFull:
		// No later record fits into the queue. A likely outage is waited out for however long it lasts.
		isStuck = outage.NothingLeftToTry && !isLikelyOutage && waited >= maxOutageWait
	case inputEnded && isLikelyOutage && !outage.StepEverSucceeded:
		isStuck = waited >= maxWaitForFirstSuccess
	case inputEnded:
		// The job has to end, so isolated failures are decided at once, and even an outage has a time limit.
		isStuck = outage.NothingLeftToTry && (!isLikelyOutage || waited >= maxOutageWait)
	}
	if isStuck {
		l.pool.queue.ForceLastTries()
	}
}

// areHeldRecordsLikelyBad reports whether held records are probably bad, so that waiting for an outage to end is
// pointless. It is used in a replay and for steps after a GROUP BY, where no later records are available as a test.
// Both cases use a new queue, so StepEverSucceeded means that the step has succeeded only moments ago.
func areHeldRecordsLikelyBad(o queue.Outage, now time.Time) bool {
	isLikelyOutage := o.ConsecutiveFailures >= queue.OutageFailureThreshold
	return !isLikelyOutage && (o.StepEverSucceeded || now.Sub(o.StartedAt) >= maxOutageWait)
}

// outageNotice is what has been reported about the stream's wait for an outage to end.
type outageNotice struct {
	waitStartedAt time.Time // zero unless the wait was reported
	statusText    string
}

// isWaitingOnOutage reports whether records have been held for long enough that the status reports a wait.
func (d *driver) isWaitingOnOutage() bool { return d.outageNotice.statusText != "" }

// updateOutageNotice notifies the user when the stream begins to wait for an outage to end, and when it resumes.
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
		n.statusText = fmt.Sprintf("it has waited for %s and keeps trying, because %s: %s",
			now.Sub(n.waitStartedAt).Round(time.Second), failed, reason)
	case !n.waitStartedAt.IsZero():
		l.logNote(newTimestampedNote(note.StreamContinues, now, "duration", now.Sub(n.waitStartedAt).Round(time.Second).String()))
		*n = outageNotice{}
	}
}
