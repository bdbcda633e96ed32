package coordinator

import (
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// deliveryMark is a position in a result, together with the numbers of bytes and parts that were sent before that
// position.
type deliveryMark struct {
	position             model.Position
	sentBytes, sentParts int64
}

// releaseDeliveredParts is called after a part was sent. It lets the ledger delete the earlier parts that can no longer
// be in flight, because the client must have read them.
func (r *resultStream) releaseDeliveredParts(to model.Position) {
	r.sentParts++
	last := deliveryMark{}
	if n := len(r.unreleasedMarks); n > 0 {
		last = r.unreleasedMarks[n-1]
	}
	if r.sentBytes-last.sentBytes < releaseGroupBytes && r.sentParts-last.sentParts < maxPartsPerGroup {
		return
	}
	r.unreleasedMarks = append(r.unreleasedMarks, deliveryMark{to, r.sentBytes, r.sentParts})
	n := 0
	for n < len(r.unreleasedMarks) && (r.sentBytes-r.unreleasedMarks[n].sentBytes >= maxBytesInFlight || r.sentParts-r.unreleasedMarks[n].sentParts >= maxPartsInFlight) {
		n++
	}
	if n > 0 {
		r.reportProgress(ledger.ResultConsumed{Job: r.jobID, To: r.unreleasedMarks[n-1].position})
		r.unreleasedMarks = r.unreleasedMarks[n:]
	}
}

// releaseRemainingParts deletes the remaining parts of a read-once result, unless the client has resumed reading meanwhile.
func (l *leader) releaseRemainingParts(all ledger.ResultConsumed) {
	if sj := l.ledger.State().Job(all.Job); sj != nil && !sj.HasReaders {
		l.applyEvent(all)
	}
}

// reportProgress passes the reader's progress to the ledger, unless the result being read has been discarded.
func (r *resultStream) reportProgress(e ledger.Event) {
	r.l.enqueueUncancellable(func() {
		if r.checkResultUnchanged() == nil {
			r.l.applyEvent(e)
		}
	})
}
