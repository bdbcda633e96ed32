package stream

import (
	"fmt"
	"time"

	"github.com/millrace/millrace/internal/engine/stream/queue"
	"github.com/millrace/millrace/internal/note"
)

// Package queue decides when a failed record is bad. This file divides slices at failed records, tells the user that
// the stream waits, and ends a wait that can't succeed.

const (
	// tellAfter is how long records wait before the stream reports the wait. Most bad records are set aside sooner.
	tellAfter = 2 * time.Second
	// longestWait limits the wait for an outage to end when no later record is available as a probe.
	longestWait = 10 * time.Minute
	// unprovenWait replaces longestWait if the input has ended and the step has never succeeded. Such a step is
	// probably broken.
	unprovenWait = time.Minute
)

// holdRecord divides a slice whose run has ended at a failed record. The answer covers the records before it.
func (c *crew) holdRecord(e *entry, got *answer, now time.Time) {
	t, failed := e.Value, *got.failed
	got.failed = nil
	if e.Try == queue.Last { // the slice is a single record, held again because another record has recovered meanwhile
		failed.after, failed.bytes = 0, t.bytes
	}
	before, rest := splitPieces(t.slice.pieces, failed.after)
	record, rest := splitPieces(rest, failed.bytes)
	parts := []queue.Part[*task]{t.part(record)}
	if len(rest) > 0 && e.Try == queue.Probe { // the next probe takes the second half, to get past a run of bad records
		first, second := halves(rest, c.dialect)
		if sizeOf(first) > 0 && sizeOf(second) > 0 {
			parts, rest = append(parts, t.part(first)), second
		}
	}
	if len(rest) > 0 {
		parts = append(parts, t.part(rest))
	}
	if len(before) == 0 {
		got.made.Release()
	}
	c.queue.Hold(e, len(before) > 0, failed.step, now, parts[0], parts[1:]...)
	e.Value, c.reason = t.part(before).Value, failed.reason
	e.Value.answer = got
}

// endHopelessWait gives the held records their last try if no later record can show whether they are bad.
func (l *lease) endHopelessWait(inputEnded bool, now time.Time) {
	o := l.crew.queue.Outage()
	waited, several := now.Sub(o.Since), o.InARow >= queue.Several
	hopeless := false
	switch {
	case o.Records == 0:
	case l.ahead != nil: // a replay ends at the sink's mark
		hopeless = o.Exhausted && blocksInVain(o, now)
	case o.Full:
		hopeless = o.Exhausted && !several && waited >= longestWait
	case inputEnded && several && !o.Proven:
		hopeless = waited >= unprovenWait
	case inputEnded:
		hopeless = o.Exhausted && (!several || waited >= longestWait)
	}
	if hopeless {
		l.crew.queue.GiveUp()
	}
}

// blocksInVain reports whether held records are probably bad, so that waiting is pointless. It applies to a replay
// and to a step after groups, which have no later records to probe with. Both use a new queue, so Proven means
// that the step has just succeeded.
func blocksInVain(o queue.Outage, now time.Time) bool {
	return o.InARow < queue.Several && (o.Proven || now.Sub(o.Since) >= longestWait)
}

// waitNotice describes the wait for a successful call.
type waitNotice struct {
	since  time.Time // zero unless the user was told that the stream waits
	status string
}

// tellWait tells the user when the stream begins to wait, and when it goes on.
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
		l.show(timedNote(note.StreamGoesOn, now, "duration", now.Sub(n.since).Round(time.Second).String()))
		*n = waitNotice{}
	}
}
