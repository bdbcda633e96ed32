package calls

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

const (
	// itemOverheadBytes is the memory charged for an item, besides its data and its outcome.
	itemOverheadBytes = 256
	// maxQueues and maxQueuesPerUser limit the combinations of function, user and labels that are in use at one time,
	// because a step may look at each of them.
	maxQueues, maxQueuesPerUser = 4_096, 256
)

// Call is one request and its result. The shell sets the first group of fields.
type Call struct {
	// Request must be within the limits of package callspec.
	Request *pb.CallRequest
	// User is the authenticated caller, which replaces the user in the request.
	User string
	// OnEnd is called once the call has either Outcomes or a Refusal, unless it was released before. It must not block
	// or use the router.
	OnEnd func()

	Outcomes []*pb.CallOutcome
	Refusal  *Refusal

	queue       *queue // nil unless the call is charged to its user
	items       []item
	submittedAt model.Time
	// unansweredCount counts the items without an outcome, and heldCount the items that streams hold.
	unansweredCount, heldCount int
	requestBytes, outcomeBytes int64
	hasEnded, isReleased       bool
}

// Refusal says why a call has failed as a whole, or why a stream was not opened.
type Refusal struct {
	Kind    RefusalKind
	Message string
}

// RefusalKind tells the shell which status to return.
type RefusalKind uint8

// The kinds of refusal.
const (
	NotOffered RefusalKind = iota // no worker offers the function to the caller
	Invalid                       // the function can't be called, or the worker has not announced it
	Forbidden                     // the stream has another certificate than its worker's session
	Overloaded                    // the user's calls have reached a limit
	Detached                      // the stream's worker has no session
	Impaired                      // no worker is ready, and another coordinator may have taken over; see SetImpaired
)

var (
	tooManyItems    = &Refusal{Overloaded, "too many items of calls are waiting for workers"}
	tooManyQueues   = &Refusal{Overloaded, "calls are waiting with too many combinations of function, user and worker labels"}
	tooManyOutcomes = &Refusal{Overloaded, "the coordinator has no memory left for the values of your calls (--max-memory)"}
)

// Submit begins a call. It may end the call at once. Release must follow in any case.
func (r *Router) Submit(now model.Time, c *Call) {
	r.now = now
	items := c.Request.GetItems()
	for _, data := range items {
		c.requestBytes += int64(len(data)) + itemOverheadBytes
	}

	key := newQueueKey(c)
	c.Refusal = r.checkOffers(key, c.Request.GetWorkerLabels())
	if c.Refusal == nil {
		c.Refusal = r.checkLimits(key, c)
	}
	if c.Refusal != nil || len(items) == 0 {
		if f := r.functions[key.function]; f != nil {
			f.stats.countCall(c)
		}
		c.hasEnded = true
		c.OnEnd()
		return
	}

	c.queue = r.getOrCreateQueue(key, c.Request.GetWorkerLabels())
	c.queue.callCount++
	c.submittedAt = now
	c.unansweredCount = len(items)
	c.Outcomes = make([]*pb.CallOutcome, len(items))
	c.items = make([]item, len(items))
	r.charge(c, int64(len(items)), c.requestBytes)
	for i, data := range items {
		c.items[i] = item{call: c, data: data, index: i}
		r.startWaiting(&c.items[i], nil)
	}
	r.finishStep()
}

// checkLimits returns nil if there is room for a call.
func (r *Router) checkLimits(key queueKey, c *Call) *Refusal {
	u := r.users[key.user]
	if u == nil {
		u = &user{}
	}

	switch {
	case !model.FairShareAllows(u.usage.items, r.total.items, int64(len(c.Request.GetItems())), r.config.MaxItems),
		!model.FairShareAllows(u.usage.bytes, r.total.bytes, c.requestBytes, r.config.MaxBytes):
		return tooManyItems
	case r.queues[key] == nil && (len(r.queues) >= maxQueues || len(u.queues) >= maxQueuesPerUser):
		return tooManyQueues
	}
	return nil
}

func (r *Router) charge(c *Call, items, bytes int64) {
	for _, u := range [...]*usage{&r.total, &c.queue.user.usage} {
		u.items += items
		u.bytes += bytes
	}
}

// Release reports that the shell has finished with a call. If the call has not ended, its caller has gone, and the call
// is cancelled.
func (r *Router) Release(now model.Time, c *Call) {
	r.now = now
	c.isReleased = true
	if c.queue == nil {
		return
	}

	if !c.hasEnded {
		r.endCall(c)
	}
	r.dropOutcomes(c)
	r.forgetIfUnused(c)
	r.finishStep()
}

// answer gives an item its outcome.
func (r *Router) answer(it *item, outcome *pb.CallOutcome) {
	c := it.call
	before := c.outcomeBytes
	c.addOutcome(it, outcome)
	r.charge(c, 0, c.outcomeBytes-before)
	c.unansweredCount--

	// The size of the values is unknown when a call is accepted, so they may exceed the user's share. If they fill all
	// memory, the users who have taken the most must repeat their calls.
	switch hasLargeShare := c.queue.user.usage.bytes > r.config.MaxBytes/int64(len(r.users)); {
	case r.total.bytes > r.config.MaxBytes && hasLargeShare:
		r.refuse(c, tooManyOutcomes)
	case c.unansweredCount == 0:
		r.endCall(c)
	}
}

func (r *Router) refuse(c *Call, refusal *Refusal) {
	c.Refusal = refusal
	r.dropOutcomes(c)
	r.endCall(c)
}

// endCall ends a call that is complete, refused or released, and cancels its unanswered items.
func (r *Router) endCall(c *Call) {
	c.hasEnded = true
	for i := range c.items {
		switch it := &c.items[i]; {
		case it.isWaiting:
			r.stopWaiting(it)
		case it.bundle != nil:
			r.cancelHeldItem(it)
		}
	}

	stats := &c.queue.function.stats
	stats.countCall(c)
	if c.Refusal == nil {
		stats.CallSeconds.observe(SecondsBounds[:], r.now.Sub(c.submittedAt).Seconds())
	}
	if !c.isReleased {
		c.OnEnd()
	}
}

func (r *Router) dropOutcomes(c *Call) {
	r.charge(c, 0, -c.outcomeBytes)
	c.outcomeBytes = 0
	c.Outcomes = nil
}

// forgetIfUnused returns a call's charge once neither the shell nor a stream refers to the call. A cancelled call stays
// charged while a worker holds its items, so a worker that never answers can't make the router grow.
func (r *Router) forgetIfUnused(c *Call) {
	if !c.isReleased || c.heldCount > 0 {
		return
	}
	r.charge(c, -int64(len(c.items)), -c.requestBytes)
	c.queue.callCount--
	if c.queue.callCount == 0 {
		r.deleteQueue(c.queue)
	}
	c.queue = nil
}
