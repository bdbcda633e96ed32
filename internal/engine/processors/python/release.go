package python

import (
	"time"

	"github.com/millrace/millrace/internal/engine/processor"
)

// lateRequest releases the records that are waiting behind a slow call in an open request.
//
// The process advances its cursor before it checks whether its window is over. So once the window is over, this
// request calls no record beyond the cursor, no matter how the process was delayed.
type lateRequest struct {
	due        <-chan time.Time // fires when look must run next; nil if it need not
	windowOver bool             // the window will be over when due fires
}

func newLateRequest(calls *processor.Calls) (l lateRequest) {
	if wait, ever := calls.LateIn(); ever {
		l.due = time.After(wait)
	}
	return l
}

// look checks on the open request, which covers the block's records before end. It either releases the records
// that this request won't reach, or schedules another look.
func (l *lateRequest) look(t *talk, b *block, end int) {
	last := end - 1
	switch n := end - b.next; {
	case n == 0:
		return
	// Keep the whole block: if the call fails, its halves are called up to the block's end.
	case t.options.GetBatches():
		last = b.len() - 1
	// Release nothing: the calls that were lost in a crash must be repeated beyond this request.
	case b.repeats > b.next+1:
		return
	case n > 1:
		last = b.next + t.process.cursor(n)
		// Check Calling after reading the cursor, because the cursor is reset once the calls are over.
		if calling := t.process.Calling(); !calling || !l.windowOver {
			l.due, l.windowOver = time.After(2*window), calling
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
	t.attempt.Calls.Release(at)
}
