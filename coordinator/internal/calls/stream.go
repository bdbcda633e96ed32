package calls

import (
	"container/list"
	"fmt"
	"maps"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// maxCredit limits a stream's unused credit.
	maxCredit = 1 << 16
	// maxCountedLosses is the number of losses at which an item fails. See "Lost items" in the package comment.
	maxCountedLosses = 3
	// A stream that returns an item without running it is paused, so that the item doesn't bounce at full speed. The
	// pause doubles from minPause to maxPause, until the worker runs an item.
	minPause, maxPause = 10 * time.Millisecond, time.Second
)

// Stream carries the bundles of one function to one worker.
type Stream struct {
	offer    *offer
	onChange func()
	isClosed bool

	credit      int
	element     *list.Element // in function.availableStreams, or nil
	pause       time.Duration // the length of the last pause; 0 if the worker has run an item since
	pausedUntil model.Time    // 0 unless the stream is in Router.pausedStreams
	timePerItem time.Duration // a moving average; 0 if unknown
	isBroken    bool          // the worker has failed to load the function, and has run no item since

	heldItems map[uint64]*item
	lastID    uint64

	unsent                   *workpb.ServeResponse // nil if there is nothing to send
	unsentItems, unsentBytes int
}

// OpenStream begins a stream, which replaces the worker's earlier one for the function. The router calls onChange when
// TakeMessage has something new to return. That function must not block or use the router.
func (r *Router) OpenStream(now model.Time, terms *workpb.FunctionOffer, certificateName string, onChange func()) (*Stream, *Refusal) {
	r.now = now
	w := r.workers[terms.GetWorker()]
	if w == nil {
		return nil, &Refusal{Detached, fmt.Sprintf("the worker %q has no session that announces a function: attach first", terms.GetWorker())}
	}
	if w.certificateName != certificateName {
		return nil, &Refusal{Forbidden, fmt.Sprintf("the session of the worker %q has another certificate", w.name)}
	}
	i := slices.IndexFunc(w.offers, func(o *offer) bool { return o.function.name == terms.GetFunction() })
	if i < 0 {
		return nil, &Refusal{Invalid, fmt.Sprintf("the worker %q did not announce the function %q when it attached", w.name, terms.GetFunction())}
	}

	o := w.offers[i]
	if o.stream != nil {
		r.loseStream(o.stream)
	}
	o.terms = terms
	o.stream = &Stream{offer: o, onChange: onChange, heldItems: map[uint64]*item{}}
	o.function.wasServed = true
	r.markOffersChanged(o.function) // the terms may exclude calls that have waited for them
	r.finishStep()
	return o.stream, nil
}

// Receive handles a worker's message. It ignores outcomes for items that the stream doesn't hold.
func (r *Router) Receive(now model.Time, s *Stream, message *workpb.ServeRequest) {
	r.now = now
	if s.isClosed {
		return
	}

	for _, reported := range message.GetOutcomes() {
		if it := s.heldItems[reported.GetId()]; it != nil {
			r.handleOutcome(s, it, reported)
		}
	}
	s.offer.function.stats.Loads += uint64(message.GetLoads())
	s.credit = min(s.credit+int(min(message.GetCredit(), maxCredit)), maxCredit)
	r.reindexStream(s)
	r.finishStep()
}

func (r *Router) handleOutcome(s *Stream, it *item, reported *workpb.ItemOutcome) {
	c := it.call
	hasRun := reported.GetOutcome() != nil && !reported.GetIsLost() && !reported.GetIsUnavailable()
	r.takeFromBundle(it, hasRun)
	if hasRun {
		s.pause = 0
		s.isBroken = false
	} else if reported.GetIsUnavailable() {
		s.isBroken = true
	}

	switch {
	case c.hasEnded:
		r.forgetIfUnused(c)
	case hasRun:
		r.answer(it, reported.GetOutcome())
	case reported.GetIsLost():
		r.handleLoss(it, isolated, reported.GetOutcome().GetFailure())
	case reported.GetIsUnavailable() && reported.GetOutcome() != nil && !c.queue.hasWorkingStream():
		r.answer(it, reported.GetOutcome())
	default:
		r.pauseStream(s)
		r.requeue(it, it.call.queue.waiting[it.isolation].first)
	}
}

// hasWorkingStream reports whether a ready worker that is not known to be broken serves the queue, however busy it is.
func (q *queue) hasWorkingStream() bool {
	for _, o := range q.function.offers {
		if o.isUsable() && !o.stream.isBroken && o.checkTerms(q.user.name, q.labels) == noObstacle {
			return true
		}
	}
	return false
}

// handleLoss sends a lost item again, or fails it. The loss counts if the item had at least the isolation that rules out
// other causes. The worker's account of the loss may be nil.
func (r *Router) handleLoss(it *item, conclusive isolation, reported *pb.Failure) {
	switch {
	case it.isolation >= conclusive:
		it.countedLosses++
	case it.isolation == shared && conclusive == exclusive:
		it.isolation = separate
	default:
		it.isolation = conclusive
	}
	if it.countedLosses < maxCountedLosses {
		r.requeue(it, nil)
		return
	}

	if reported == nil {
		reported = newFailure("the item was lost %d times while nothing else ran beside it, so it probably crashes the function: "+
			"see the logs of the workers", maxCountedLosses)
	}
	r.answer(it, &pb.CallOutcome{Failure: reported})
}

func (r *Router) requeue(it, next *item) {
	r.startWaiting(it, next)
	r.markOffersChanged(it.call.queue.function) // the item may have been on the last worker
}

func (r *Router) pauseStream(s *Stream) {
	if s.pausedUntil == 0 {
		s.pause = min(max(2*s.pause, minPause), maxPause)
		s.pausedUntil = r.now.Add(s.pause)
		r.pausedStreams = append(r.pausedStreams, s)
	}
}

// cancelHeldItem asks a worker not to start an item. The stream holds the item until the worker answers.
func (r *Router) cancelHeldItem(it *item) {
	s := it.bundle.stream
	if !s.isClosed {
		message := s.getOrCreateMessage()
		message.Cancelled = append(message.Cancelled, it.id)
	}
	r.endExclusion(s.offer.worker, it)
}

func (s *Stream) getOrCreateMessage() *workpb.ServeResponse {
	if s.unsent == nil {
		s.unsent = &workpb.ServeResponse{}
		s.onChange()
	}
	return s.unsent
}

// TakeMessage returns what has accumulated for a stream's worker, or nil. If isOpen is false, the router has closed the
// stream, and the shell must end it.
func (r *Router) TakeMessage(now model.Time, s *Stream) (message *workpb.ServeResponse, isOpen bool) {
	r.now = now
	message = s.unsent
	s.unsent = nil
	s.unsentItems, s.unsentBytes = 0, 0
	r.reindexStream(s)
	r.finishStep()
	return message, !s.isClosed
}

// CloseStream reports that a stream has ended, for whatever reason.
func (r *Router) CloseStream(now model.Time, s *Stream) {
	r.now = now
	if !s.isClosed {
		r.loseStream(s)
	}
	r.finishStep()
}

// loseStream closes a stream that has ended. If the stream held items, one of them may have crashed the worker, whose
// other streams are then about to end too. They are closed in the same step, or else the dead worker could appear
// empty, receive an exclusive item, and cost that item a counted loss.
func (r *Router) loseStream(s *Stream) {
	if w := s.offer.worker; len(s.heldItems) > 0 && w.state == Ready {
		r.closeStreams(w)
	} else {
		r.closeStream(s)
	}
}

func (r *Router) closeStream(s *Stream) {
	o := s.offer
	if o.isUsable() {
		r.startGrace(o)
	}
	o.stream = nil
	s.isClosed = true
	s.unsent = nil
	r.reindexStream(s)
	r.cancelReservation(o.worker.reservedBy)

	for _, id := range slices.Sorted(maps.Keys(s.heldItems)) {
		it := s.heldItems[id]
		r.takeFromBundle(it, false)
		if it.call.hasEnded {
			r.forgetIfUnused(it.call)
		} else {
			r.handleLoss(it, exclusive, nil)
		}
	}
	s.onChange()
}

// reindexStream updates function.availableStreams after a change to a stream or its worker.
func (r *Router) reindexStream(s *Stream) {
	f := s.offer.function
	isAvailable := !s.isClosed && s.offer.isUsable() && s.credit > 0 && s.pausedUntil == 0
	if !isAvailable {
		if s.element != nil {
			f.availableStreams.Remove(s.element)
			s.element = nil
		}
		return
	}

	if s.element == nil {
		s.element = f.availableStreams.PushBack(s)
	}
	r.markChanged(f)
}
