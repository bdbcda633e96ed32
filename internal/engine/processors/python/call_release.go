package python

import (
	"time"

	"github.com/millrace/millrace/internal/engine/processor"
)

// slowRequestMonitor watches an open request. If records are waiting behind a slow call, it releases them, which
// means that this batch will end early and other batches may process them.
//
// A record must not be released if this batch may still call the function for it. A request starts new calls only
// during requestCallWindow, and before each call, the process first advances its cursor and then checks the window.
// So once the window is over, the request calls no record beyond the cursor, no matter how the process was delayed.
//
// For example, suppose that a request has the records 0 to 99, and the call for record 7 takes minutes. The first
// check finds the process in the user's code, so the window has begun. The second check, two windows later, can
// therefore trust the cursor, and releases the records after 7.
type slowRequestMonitor struct {
	requestID        uint32
	checkTimer       <-chan time.Time // fires when releaseBlockedRecords should run; nil if it never has to
	isCallWindowOver bool             // the request will have stopped starting calls when checkTimer fires
}

func newSlowRequestMonitor(calls *processor.CallTracker, requestID uint32) (monitor slowRequestMonitor) {
	monitor.requestID = requestID
	if wait, ever := calls.TimeUntilRelease(); ever {
		monitor.checkTimer = time.After(wait)
	}
	return monitor
}

// releaseBlockedRecords checks the progress of the open request, which covers the block's records up to index `end`. It
// either releases the records that the request won't reach, or schedules another check.
func (m *slowRequestMonitor) releaseBlockedRecords(session *callSession, b *recordBlock, end int) {
	// Find the last record that this batch must keep.
	last := end - 1
	switch n := end - b.firstUnfinished; {
	case n == 0:
		return
	// For a batch function, release none of this block's records. If the call fails, it is retried in halves,
	// which cover the whole block.
	case session.callsOncePerRequest():
		last = b.len() - 1
	// Release nothing. A crash lost the results of records beyond this request, and this batch must repeat their
	// calls.
	case b.repeatedCallsEnd > b.firstUnfinished+1:
		return
	case n > 1:
		last = b.firstUnfinished + session.process.currentRecordIndex(n)
		// Check RunningRequest after reading the cursor, because the cursor is reset once the calls are over.
		if calling := session.process.RunningRequest() == m.requestID; !calling || !m.isCallWindowOver {
			m.checkTimer = time.After(2 * requestCallWindow)
			m.isCallWindowOver = calling
			return
		}
	}

	// Convert its index in the block to a position in the batch's input, which also counts bad records.
	at := processor.RecordPosition{Index: session.finishedRecordCount + int64(last-b.firstUnfinished)}
	at.File, at.Offset = b.recordPosition(last)
	for _, bad := range b.badRecords {
		if bad.nextGoodIndex <= last {
			at.Index++
		}
	}
	session.attempt.Calls.ReleaseRecordsAfter(at)
}
