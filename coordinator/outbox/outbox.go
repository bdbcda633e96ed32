// Package outbox collects the orders for one worker while the previous message is being written. A
// single order leaves at once, and many orders share a message. It decides the size of messages and
// the length of the queue, but not their content.
//
// This package is not part of the public API, and makes no compatibility promise.
package outbox

import (
	"context"
	"errors"
	"slices"
	"sync"

	workpb "github.com/millrace/millrace/internal/workv1"
)

// ErrSlow ends the session of a worker that doesn't read.
var ErrSlow = errors.New("outbox: the worker reads its messages too slowly")

// MessageBytes is the approximate size limit of a message. It keeps the answers to heartbeats
// prompt.
const MessageBytes = 256 << 10

// Box is the queue of one session. One goroutine takes, and any may put.
type Box struct {
	limit int

	mu    sync.Mutex
	queue []*workpb.SessionResponse // new orders join the last message
	slow  bool                      // the limit was exceeded; never reset

	signal chan struct{} // holds a token when Take should look again
}

// New returns an empty box. Put fails once more than limit items wait. One message may exceed the
// limit, because a single step can produce it.
func New(limit int) *Box {
	return &Box{limit: limit, signal: make(chan struct{}, 1)}
}

// Put adds a message. The box owns it afterwards.
func (b *Box) Put(m *workpb.SessionResponse) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	select {
	case b.signal <- struct{}{}:
	default:
	}
	queued := 0
	for _, waiting := range b.queue {
		queued += count(waiting)
	}
	if b.slow = b.slow || queued > b.limit; b.slow {
		return ErrSlow
	}
	if n := len(b.queue); n > 0 && !reopens(b.queue[n-1], m) {
		join(b.queue[n-1], m)
	} else {
		b.queue = append(b.queue, m)
	}
	return nil
}

// Take waits for the next message.
func (b *Box) Take(ctx context.Context) (*workpb.SessionResponse, error) {
	for {
		m, err := b.take()
		if m != nil || err != nil {
			return m, err
		}
		select {
		case <-b.signal:
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

func (b *Box) take() (*workpb.SessionResponse, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.slow {
		return nil, ErrSlow
	}
	if len(b.queue) == 0 {
		return nil, nil
	}
	m := split(b.queue[0], MessageBytes)
	if count(b.queue[0]) == 0 {
		b.queue = slices.Delete(b.queue, 0, 1)
	}
	return m, nil
}
