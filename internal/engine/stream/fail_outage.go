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
	// tellAfter is how long records wait before the stream reports the wait. Most bad records are dead-lettered sooner.
	tellAfter = 2 * time.Second
	// longestWait limits the wait for an outage to end when there is no later record with which to test the
	// service.
	longestWait = 10 * time.Minute
	// unprovenWait replaces longestWait if the input has ended and the step has never succeeded. Such a step is
	// probably broken.
	unprovenWait = time.Minute
)

// holdRecord splits a bundle whose run stopped at a failed record, so that the record can be held for a retry. The
// answer covers only the records before the failed record.
func (c *crew) holdRecord(e *entry, got *answer, now time.Time) {
	t := e.Value
	failed := *got.failed
	got.failed = nil
	// On its last try, a bundle is a single record. The record is held again here because another record has
	// recovered meanwhile.
	if e.Try == queue.Last {
		failed.after = 0
		failed.bytes = t.bytes
	}
	before, rest := splitPieces(t.bundle.pieces, failed.after)
	record, rest := splitPieces(rest, failed.bytes)
	parts := []queue.Part[*task]{t.part(record)}
	// Bisect the remaining records, so that the next probe can use the second half and get past a series of bad
	// records.
	if len(rest) > 0 && e.Try == queue.Probe {
		first, second := halves(rest, c.dialect)
		if sizeOf(first) > 0 && sizeOf(second) > 0 {
			parts = append(parts, t.part(first))
			rest = second
		}
	}
	if len(rest) > 0 {
		parts = append(parts, t.part(rest))
	}
	if len(before) == 0 {
		got.made.Release()
	}
	c.queue.Hold(e, len(before) > 0, failed.step, now, parts[0], parts[1:]...)
	e.Value = t.part(before).Value
	c.reason = failed.reason
	e.Value.answer = got
}

// endUndecidableWait stops waiting for an outage to end if no later record can show whether the held records are bad.
// The held records then get their last try.
func (l *lease) endUndecidableWait(inputEnded bool, now time.Time) {
	o := l.crew.queue.Outage()
	waited := now.Sub(o.Since)
	several := o.InARow >= queue.Several
	pastBadRecordCutoff := false
	switch {
	case o.Records == 0:
	case l.catchUpTo != nil: // a replay stops at the sink's committed offsets, so no later records will come
		pastBadRecordCutoff = o.Exhausted && blocksInVain(o, now)
	case o.Full:
		pastBadRecordCutoff = o.Exhausted && !several && waited >= longestWait
	case inputEnded && several && !o.Proven:
		pastBadRecordCutoff = waited >= unprovenWait
	case inputEnded:
		pastBadRecordCutoff = o.Exhausted && (!several || waited >= longestWait)
	}
	if pastBadRecordCutoff {
		l.crew.queue.GiveUp()
	}
}

// blocksInVain reports whether held records are probably bad, so that waiting for an outage to end is pointless.
// It is used in a replay and for steps after a GROUP BY, where no later records are available as a test. Both
// cases use a new queue, so o.Proven means that the step has succeeded only moments ago.
func blocksInVain(o queue.Outage, now time.Time) bool {
	return o.InARow < queue.Several && (o.Proven || now.Sub(o.Since) >= longestWait)
}

// waitNotice is what the user has been told about the stream's wait for an outage to end.
type waitNotice struct {
	since  time.Time // zero unless the user was told that the stream waits
	status string
}

// tellWait tells the user when the stream begins to wait for an outage to end, and when it resumes.
func (l *lease) tellWait(o queue.Outage, reason string, now time.Time) {
	n := &l.notice
	switch waits := o.Records > 0 && now.Sub(o.Since) >= tellAfter; {
	case waits:
		failed := "the call for a record has failed"
		if o.Records > 1 {
			failed = fmt.Sprintf("the calls for %d records have failed", o.Records)
		}
		if n.since.IsZero() {
			n.since = o.Since
			l.show(timedNote(note.StreamWaits, now, "cause", failed, "error", reason))
		}
		n.status = fmt.Sprintf("it has waited for %s and keeps trying, because %s: %s", now.Sub(n.since).Round(time.Second), failed, reason)
	case !n.since.IsZero():
		l.show(timedNote(note.StreamContinues, now, "duration", now.Sub(n.since).Round(time.Second).String()))
		*n = waitNotice{}
	}
}
