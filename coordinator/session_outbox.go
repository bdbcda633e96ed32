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
	maxItems int

	mu            sync.Mutex
	queue         []*workpb.SessionResponse // new orders are merged into the last message
	hasOverflowed bool                      // the limit was exceeded; never reset

	wakeUp chan struct{} // holds a token when Take should check the queue again
}

// newOutbox returns an empty outbox. Put fails if the queue already holds more than the given number of items. The
// new message doesn't count toward that limit, because a single ledger step can produce a larger message.
func newOutbox(limit int) *outbox {
	return &outbox{maxItems: limit, wakeUp: make(chan struct{}, 1)}
}

// Put adds a message. The outbox owns it afterwards.
func (b *outbox) Put(m *workpb.SessionResponse) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	select {
	case b.wakeUp <- struct{}{}:
	default:
	}
	queued := 0
	for _, waiting := range b.queue {
		queued += countItems(waiting)
	}
	b.hasOverflowed = b.hasOverflowed || queued > b.maxItems
	if b.hasOverflowed {
		return errSlowWorker
	}
	if n := len(b.queue); n > 0 && !reopensEndedJob(b.queue[n-1], m) {
		mergeMessages(b.queue[n-1], m)
	} else {
		b.queue = append(b.queue, m)
	}
	return nil
}

// Take waits for the next message.
func (b *outbox) Take(ctx context.Context) (*workpb.SessionResponse, error) {
	for {
		m, err := b.tryTake()
		if m != nil || err != nil {
			return m, err
		}
		select {
		case <-b.wakeUp:
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

func (b *outbox) tryTake() (*workpb.SessionResponse, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.hasOverflowed {
		return nil, errSlowWorker
	}
	if len(b.queue) == 0 {
		return nil, nil
	}
	m := takeMessagePrefix(b.queue[0], targetWorkerMessageBytes)
	if countItems(b.queue[0]) == 0 {
		b.queue = slices.Delete(b.queue, 0, 1)
	}
	return m, nil
}
