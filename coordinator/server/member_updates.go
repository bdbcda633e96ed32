package server

import (
	"context"
	"sync"

	"github.com/millrace/millrace/internal/cluster/gossip"
)

// memberUpdateQueue queues the membership changes from gossip, because the coordinator may handle them more slowly than
// they arrive. It keeps only the latest change for each process.
type memberUpdateQueue struct {
	selfName string // this coordinator's name
	onUpdate func(gossip.Member)

	mu              sync.Mutex
	latestByProcess map[processID]gossip.Member
	arrivalOrder    []processID

	wakeup chan struct{} // holds a value while changes are queued
}

// processID identifies one process of a gossip member. A member that restarts becomes a new process.
type processID struct {
	name        string
	incarnation uint64
}

func newMemberUpdateQueue(selfName string, onUpdate func(gossip.Member)) *memberUpdateQueue {
	return &memberUpdateQueue{
		selfName:        selfName,
		onUpdate:        onUpdate,
		latestByProcess: make(map[processID]gossip.Member),
		wakeup:          make(chan struct{}, 1),
	}
}

// enqueue queues a change. It never blocks.
func (q *memberUpdateQueue) enqueue(member gossip.Member) {
	q.mu.Lock()
	defer q.mu.Unlock()

	key := processID{name: member.Name, incarnation: member.Incarnation}
	if _, ok := q.latestByProcess[key]; !ok {
		q.arrivalOrder = append(q.arrivalOrder, key)
	}
	q.latestByProcess[key] = member

	select {
	case q.wakeup <- struct{}{}:
	default:
	}
}

// deliverUpdates delivers the changes until the context ends.
func (q *memberUpdateQueue) deliverUpdates(ctx context.Context) error {
	for {
		select {
		case <-q.wakeup:
		case <-ctx.Done():
			return nil
		}
		for _, member := range q.dequeueAll() {
			if member.Name != q.selfName { // ignore gossip about this coordinator, such as its earlier processes
				q.onUpdate(member)
			}
		}
	}
}

// dequeueAll empties the queue, and returns each process's latest change, in the order of their first changes.
func (q *memberUpdateQueue) dequeueAll() []gossip.Member {
	q.mu.Lock()
	defer q.mu.Unlock()
	list := make([]gossip.Member, len(q.arrivalOrder))
	for i, key := range q.arrivalOrder {
		list[i] = q.latestByProcess[key]
	}
	clear(q.latestByProcess)
	q.arrivalOrder = nil
	return list
}
