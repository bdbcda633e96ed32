package coordinator

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// A read-once result is deleted as it is read, but a part that has been sent may still be in gRPC's buffers. If the
// connection breaks, the client needs that part again. Clients don't acknowledge parts, so the stream infers delivery
// from flow control: once maxBytesInFlight further bytes have been sent, the client must have read the part. The stream
// then releases the part, which allows the ledger to delete it. The last parts are released after resumeGracePeriod
// instead.

const (
	// maxBytesInFlight is an upper bound on the bytes that have been sent to a client but not yet read by it. It covers
	// gRPC's flow-control window, which grows to 16 MiB, plus a few messages.
	maxBytesInFlight = 24 << 20
	// maxPartsInFlight limits how many sent parts are kept so that a client can resume. If the parts are tiny, more
	// parts than this may be in flight, and the client then can't resume.
	maxPartsInFlight = 100_000
	// resumeGracePeriod is how long the last parts of a read-once result are kept after they were sent, so that the
	// client can still resume.
	resumeGracePeriod = time.Minute
	// releaseGroupBytes is the approximate size of a group of parts that are released together.
	releaseGroupBytes = 1 << 20
)

// deliveryMark is a position in a result, together with the numbers of bytes and parts that were sent before that
// position.
type deliveryMark struct {
	position             model.Position
	sentBytes, sentParts int64
}

// releaseDeliveredParts is called after each part that was sent, with the position up to which the result is now sent.
// It releases the earlier parts that can no longer be in flight.
func (r *resultStream) releaseDeliveredParts(sentUpTo model.Position) {
	r.sentParts++

	// Mark only the end of each group of parts, so that tiny parts don't each cause an event.
	var last deliveryMark
	if n := len(r.unreleasedMarks); n > 0 {
		last = r.unreleasedMarks[n-1]
	}
	if r.sentBytes-last.sentBytes < releaseGroupBytes && r.sentParts-last.sentParts < maxPartsPerGroup {
		return
	}
	mark := deliveryMark{position: sentUpTo, sentBytes: r.sentBytes, sentParts: r.sentParts}
	r.unreleasedMarks = append(r.unreleasedMarks, mark)

	delivered := 0
	for delivered < len(r.unreleasedMarks) && r.isDelivered(r.unreleasedMarks[delivered]) {
		delivered++
	}
	if delivered > 0 {
		r.reportProgress(ledger.ResultConsumed{Job: r.jobID, To: r.unreleasedMarks[delivered-1].position})
		r.unreleasedMarks = r.unreleasedMarks[delivered:]
	}
}

// isDelivered reports whether so much has been sent after a mark that the parts before it count as read.
func (r *resultStream) isDelivered(mark deliveryMark) bool {
	return r.sentBytes-mark.sentBytes >= maxBytesInFlight || r.sentParts-mark.sentParts >= maxPartsInFlight
}

// scheduleReleaseOfLastParts releases the last parts of the result after resumeGracePeriod, unless a client is reading
// the result at that time.
func (r *resultStream) scheduleReleaseOfLastParts() {
	l := r.l
	consumed := ledger.ResultConsumed{Job: r.jobID, To: r.cursor.Position}
	time.AfterFunc(resumeGracePeriod, func() {
		l.enqueueUncancellable(func() {
			if job := l.ledger.State().Job(consumed.Job); job != nil && !job.HasReadingClients {
				l.applyEvent(consumed)
			}
		})
	})
}

// reportProgress passes the reader's progress to the ledger, unless the result being read has been discarded.
func (r *resultStream) reportProgress(e ledger.Event) {
	r.l.enqueueUncancellable(func() {
		if r.checkResultUnchanged() == nil {
			r.l.applyEvent(e)
		}
	})
}
