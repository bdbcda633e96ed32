// Package outbox collects the orders for one worker while the previous message is being written. A
// single order leaves at once, and many orders share a message. It decides the size of messages and
// the length of the queue, but not their content.
package outbox

import (
	"context"
	"errors"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
)

// ErrSlow ends the session of a worker that doesn't read.
var ErrSlow = errors.New("outbox: the worker reads its messages too slowly")

// MessageBytes is the approximate size limit of a message. It keeps the answers to heartbeats
// prompt.
const MessageBytes = 256 << 10

// Box is the queue of one session. One goroutine takes, and any may put.
type Box struct {
	limit int

	mu      sync.Mutex
	before  []*pb.SessionResponse // closed messages that go before waiting
	waiting *pb.SessionResponse
	slow    bool // the limit was exceeded; never reset

	signal chan struct{} // holds a token when Take should look again
}

// New returns an empty box. Put fails once more than limit items wait. One message may exceed the
// limit, because a single step can produce it.
func New(limit int) *Box {
	return &Box{limit: limit, signal: make(chan struct{}, 1)}
}

// Put adds a message. The box owns it afterwards.
func (b *Box) Put(m *pb.SessionResponse) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.wake()
	queued := count(b.waiting)
	for _, closed := range b.before {
		queued += count(closed)
	}
	if b.slow = b.slow || queued > b.limit; b.slow {
		return ErrSlow
	}
	if reopens(b.waiting, m) {
		b.before, b.waiting = append(b.before, b.waiting), nil
	}
	b.waiting = join(b.waiting, m)
	return nil
}

func (b *Box) wake() {
	select {
	case b.signal <- struct{}{}:
	default:
	}
}

// Take waits for the next message.
func (b *Box) Take(ctx context.Context) (*pb.SessionResponse, error) {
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

func (b *Box) take() (*pb.SessionResponse, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.slow {
		return nil, ErrSlow
	}
	next := &b.waiting
	if len(b.before) > 0 {
		next = &b.before[0]
	}
	var m *pb.SessionResponse
	if m, *next = split(*next, MessageBytes); len(b.before) > 0 && *next == nil {
		b.before = b.before[1:]
	}
	return m, nil
}
