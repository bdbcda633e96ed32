package python

import (
	"time"

	"github.com/millrace/millrace/internal/engine/processor"
)

// lateRequest watches an open request. If records are waiting behind a slow call, it releases them to other
// batches.
//
// A request starts new calls only for a limited time, its window. Before each call, the process first advances
// its cursor and then checks the window. So once the window is over, the request calls no record beyond the
// cursor, no matter how the process was delayed.
type lateRequest struct {
	due        <-chan time.Time // fires when look should run again; nil if no check is pending
	windowOver bool             // the request will have stopped starting calls when due fires
}

func newLateRequest(calls *processor.Calls) (l lateRequest) {
	if wait, ever := calls.LateIn(); ever {
		l.due = time.After(wait)
	}
	return l
}

// look checks the progress of the open request, which covers the block's records up to index `end`. It either
// releases the records that the request won't reach, or schedules another check.
func (l *lateRequest) look(t *talk, b *block, end int) {
	last := end - 1
	switch n := end - b.next; {
	case n == 0:
		return
	// For a batch function, release none of this block's records. If the call fails, it is retried in halves,
	// which cover the whole block.
	case t.options.GetBatches():
		last = b.len() - 1
	// Release nothing. A crash lost the results of records beyond this request, and this batch must repeat their
	// calls.
	case b.repeats > b.next+1:
		return
	case n > 1:
		last = b.next + t.process.cursor(n)
		// Check Calling after reading the cursor, because the cursor is reset once the calls are over.
		if calling := t.process.Calling(); !calling || !l.windowOver {
			l.due = time.After(2 * window)
			l.windowOver = calling
			return
		}
	}
	at := processor.Mark{Index: t.finished + int64(last-b.next)}
	at.File, at.Offset = b.place(last)
	for _, bad := range b.unfit {
		if bad.before <= last {
			at.Index++
		}
	}
	t.attempt.Calls.ReturnRecords(at)
}
