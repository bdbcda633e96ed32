package calls

import (
	"cmp"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/callspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// targetBundleTime is how long a bundle should take if its items run one after another. It is long enough to hide the
	// cost of a message, and short enough that the next user's turn comes soon.
	targetBundleTime = 25 * time.Millisecond
	// maxUnsentItems limits the items in one message, as callspec.MaxBytes limits their data. A stream whose message is
	// full receives no bundles, so a worker that reads slowly can't hoard them.
	maxUnsentItems = 10 * callspec.MaxItems
)

// bundle is a group of items that were sent together. It is in flight until its stream holds none of them.
type bundle struct {
	stream          *Stream
	sentAt          model.Time
	size, heldCount int
	isTypical       bool // its duration says how long the function takes
}

// sendBundles sends a function's waiting items for as long as a stream can take some.
func (r *Router) sendBundles(f *function) {
	for e := f.waitingQueues.Front(); e != nil && f.availableStreams.Len() > 0; {
		q := e.Value.(*queue)
		e = e.Next()
		if sent := r.trySendBundle(q); sent {
			q.endTurn()
			e = f.waitingQueues.Front()
		}
	}
}

// trySendBundle sends one bundle from a queue. Lost items come first, because they have waited longest.
func (r *Router) trySendBundle(q *queue) (sent bool) {
	if q.user.isAtQuota() {
		return false
	}

	for _, level := range [...]isolation{exclusive, isolated, separate, shared} {
		first := q.waiting[level].first
		if first == nil {
			continue
		}
		s := q.findStream(first)
		if s == nil {
			continue
		}

		if w := s.offer.worker; level == exclusive && w.bundleCount > 0 {
			if q.reservedWorker == nil {
				q.reservedWorker, w.reservedBy = w, q
			}
			continue
		}
		r.sendBundle(s, first, q.chooseBundleSize(s, level))
		return true
	}
	return false
}

// findStream returns the least recently used stream that can take an item, or nil. For an exclusive item, it returns
// the one whose worker has the fewest bundles.
func (q *queue) findStream(it *item) (best *Stream) {
	for e := q.function.availableStreams.Front(); e != nil; e = e.Next() {
		s := e.Value.(*Stream)
		switch {
		case !s.accepts(it):
		case it.isolation != exclusive:
			return s
		case best == nil || s.offer.worker.bundleCount < best.offer.worker.bundleCount:
			best = s
		}
	}
	return best
}

// accepts reports whether an available stream can take an item.
func (s *Stream) accepts(it *item) bool {
	q := it.call.queue
	w := s.offer.worker
	isKeptForOtherItem := w.exclusiveItem != nil || w.reservedBy != nil && (w.reservedBy != q || it.isolation != exclusive)
	return !isKeptForOtherItem && s.hasRoomFor(it) && s.offer.checkTerms(q.user.name, q.labels) == noObstacle
}

func (s *Stream) hasRoomFor(it *item) bool {
	return s.unsentItems < maxUnsentItems && s.unsentBytes+len(it.data) <= callspec.MaxBytes
}

// chooseBundleSize returns the most items that a stream's next bundle should have.
func (q *queue) chooseBundleSize(s *Stream, level isolation) int {
	if level != shared {
		return 1
	}
	waiting := q.waiting[shared]
	size := min(waiting.length, int(min(s.offer.terms.GetMaxItems(), callspec.MaxItems)))
	if s.offer.terms.GetTakesBatches() {
		return size
	}

	// The items of a bundle run one after another, so divide them among the bundles that could start now.
	credit := 0
	for e := q.function.availableStreams.Front(); e != nil && credit < waiting.length; e = e.Next() {
		if other := e.Value.(*Stream); other.accepts(waiting.first) {
			credit += other.credit
		}
	}
	if q.user.slotQuota > 0 {
		credit = min(credit, q.user.slotQuota-q.user.bundleCount)
	}
	itemsInTargetTime := divideRoundingUp(targetBundleTime, cmp.Or(s.timePerItem, targetBundleTime))
	return min(size, divideRoundingUp(waiting.length, credit), int(itemsInTargetTime))
}

func divideRoundingUp[T int | time.Duration](a, b T) T { return (a + b - 1) / b }

// sendBundle moves waiting items to a stream, beginning with first.
func (r *Router) sendBundle(s *Stream, first *item, maxItems int) {
	q := first.call.queue
	w := s.offer.worker
	b := &bundle{stream: s, sentAt: r.now, isTypical: first.isolation == shared}
	encoded := &workpb.CallBundle{IsIsolated: first.isolation >= isolated, Items: make([]*workpb.CallItem, 0, maxItems)}
	for it := first; it != nil && b.size < maxItems && s.hasRoomFor(it); it = q.waiting[first.isolation].first {
		r.stopWaiting(it)
		s.lastID++
		it.bundle, it.id = b, s.lastID
		it.call.heldCount++
		b.size++

		s.heldItems[it.id] = it
		s.unsentItems++
		s.unsentBytes += len(it.data)
		encoded.Items = append(encoded.Items, &workpb.CallItem{Id: it.id, Data: it.data, Encoding: it.call.Request.GetEncoding()})
	}
	b.heldCount = b.size
	message := s.getOrCreateMessage()
	message.Bundles = append(message.Bundles, encoded)

	q.user.bundleCount++
	w.bundleCount++
	if first.isolation == exclusive {
		w.exclusiveItem = first
		r.cancelReservation(q)
	}
	q.function.stats.BundleItems.observe(ItemsBounds[:], float64(b.size))

	s.credit--
	q.function.availableStreams.MoveToBack(s.element)
	if s.credit == 0 {
		r.reindexStream(s)
	}
}

// takeFromBundle ends an item's stay at a worker.
func (r *Router) takeFromBundle(it *item, hasRun bool) {
	b := it.bundle
	s := b.stream
	w := s.offer.worker
	it.bundle = nil
	it.call.heldCount--
	delete(s.heldItems, it.id)
	b.heldCount--
	b.isTypical = b.isTypical && hasRun
	if b.heldCount > 0 {
		return
	}

	if b.isTypical {
		sample := max(r.now.Sub(b.sentAt)/time.Duration(b.size), time.Microsecond)
		s.timePerItem = (3*cmp.Or(s.timePerItem, sample) + sample) / 4
	}

	u := it.call.queue.user
	if u.isAtQuota() {
		for _, q := range u.queues {
			r.markChanged(q.function)
		}
	}
	u.bundleCount--

	w.bundleCount--
	w.lastBundleAt, w.hasServed = r.now, true
	r.endExclusion(w, it)
	if w.bundleCount == 0 {
		r.reindexStreams(w) // the worker can now take an exclusive item of any of its functions
	}
}
