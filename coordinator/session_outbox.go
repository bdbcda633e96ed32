package coordinator

import (
	"context"
	"errors"
	"slices"
	"sync"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// errSlowWorker ends the session of a worker that reads its messages too slowly.
var errSlowWorker = errors.New("outbox: the worker reads its messages too slowly")

// targetWorkerMessageBytes is the approximate size limit of a message to a worker. With larger messages, the answers to
// heartbeats would be delayed.
const targetWorkerMessageBytes = 256 << 10

// outbox collects the orders for one worker while the previous message is being written. If the writer is idle, an
// order is sent at once; otherwise orders are batched into one message. Only one goroutine may call Take, but any
// may call Put.
type outbox struct {
	maxQueuedOrders int

	mu            sync.Mutex
	queue         []*workpb.SessionResponse // new orders are merged into the last message
	hasOverflowed bool                      // the limit was exceeded; never reset

	wakeUp chan struct{} // holds a token when Take should check the queue again
}

// newOutbox returns an empty outbox. Put fails if the queue already holds more than maxQueuedOrders orders. The
// new message doesn't count toward that limit, because a single ledger step can produce a larger message.
func newOutbox(maxItems int) *outbox {
	return &outbox{maxQueuedOrders: maxItems, wakeUp: make(chan struct{}, 1)}
}

// Put adds a message. The outbox owns it afterwards.
func (o *outbox) Put(m *workpb.SessionResponse) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	trySignal(o.wakeUp) // even if the outbox overflows, so that Take reports the error

	queued := 0
	for _, waiting := range o.queue {
		queued += countOrders(waiting)
	}
	o.hasOverflowed = o.hasOverflowed || queued > o.maxQueuedOrders
	if o.hasOverflowed {
		return errSlowWorker
	}

	if n := len(o.queue); n > 0 && !reopensEndedJob(o.queue[n-1], m) {
		mergeMessages(o.queue[n-1], m)
	} else {
		o.queue = append(o.queue, m)
	}
	return nil
}

// Take waits for the next message.
func (o *outbox) Take(ctx context.Context) (*workpb.SessionResponse, error) {
	for {
		m, err := o.tryTake()
		if m != nil || err != nil {
			return m, err
		}
		select {
		case <-o.wakeUp:
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

// tryTake removes the next message, of about targetWorkerMessageBytes at most. It returns nil if the outbox is empty.
func (o *outbox) tryTake() (*workpb.SessionResponse, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.hasOverflowed {
		return nil, errSlowWorker
	}
	if len(o.queue) == 0 {
		return nil, nil
	}

	m := takeOrdersWithinBudget(o.queue[0], targetWorkerMessageBytes)
	if countOrders(o.queue[0]) == 0 {
		o.queue = slices.Delete(o.queue, 0, 1)
	}
	return m, nil
}
