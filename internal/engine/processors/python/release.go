package python

import (
	"time"

	"github.com/millrace/millrace/internal/engine/processor"
)

// lateRequest releases the records behind the slow call of an open request.
//
// The process moves its cursor before it checks whether its window is over. So after the window, no record
// beyond the cursor gets a call from this request, however the process was delayed.
type lateRequest struct {
	due        <-chan time.Time // of the next look; nil if there is none
	windowOver bool             // by the time of that look
}

func newLateRequest(calls *processor.Calls) (l lateRequest) {
	if wait, ever := calls.LateIn(); ever {
		l.due = time.After(wait)
	}
	return l
}

// look releases the records behind the request for those before end, or sets the time for another look.
func (l *lateRequest) look(t *talk, b *block, end int) {
	last := end - 1
	switch n := end - b.next; {
	case n == 0:
		return
	case t.options.GetBatches(): // the halves of a failed call go on to the block's end
		last = b.len() - 1
	case b.repeats > b.next+1: // the calls that a crash has lost go on beyond this request
		return
	case n > 1:
		last = b.next + t.process.cursor(n)
		if calling := t.process.Calling(); !calling || !l.windowOver { // read second: the cursor is reset after the calls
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
