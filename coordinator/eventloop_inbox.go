package coordinator

import (
	"context"

	"github.com/millrace/millrace/coordinator/admission"
)

// The inbox is the channel through which other goroutines pass functions to the event loop. The methods in this file
// only queue a function, and don't wait for it to run; to get a result, see eventloop_calls.go. They all block while
// the inbox is full, and differ in when they give up:
//
//  - enqueue gives up when its context or the leader's term ends. Workers' sessions use it.
//  - enqueueForClient also limits each client to a fair share of the inbox.
//  - enqueueUncancellable gives up only when the term ends.
//  - enqueueInAnyRole gives up only when the coordinator stops.

// inboxCapacity is how many items may wait for the event loop. When the inbox is full, clients and workers wait
// for room, and are admitted in the order in which they arrived.
const inboxCapacity = 4_096

// maxQueuedCalls is how many client calls may be in the inbox or in line for it. Clients share this budget fairly.
// The messages of workers' sessions don't count toward it.
const maxQueuedCalls = 64

// inboxItem is a function for the event loop to call.
type inboxItem struct {
	// requiredLeader is the term in which the item was queued. The item is dropped if that term has ended. If
	// requiredLeader is nil, the item runs in any term.
	requiredLeader *leader
	run            func()
	// caller is the caller whose share of queuedCallBudget this item uses. It is empty unless the item comes
	// from enqueueForClient.
	caller string
}

// enqueue queues f to run in the event loop during this term.
func (l *leader) enqueue(ctx context.Context, f func()) error {
	return l.sendToInbox(ctx, inboxItem{requiredLeader: l, run: f})
}

// enqueueUncancellable is like enqueue, but ignores cancellation. It is for cleanup that must run even after the gRPC
// call has ended.
func (l *leader) enqueueUncancellable(f func()) {
	// Ignore the error: enqueue fails only when the term is over.
	_ = l.enqueue(context.Background(), f)
}

// enqueueForClient is like enqueue, but first waits for the caller's share of maxQueuedCalls. serveInbox releases the
// share after f has run.
func (l *leader) enqueueForClient(ctx context.Context, f func()) error {
	caller := admission.CallerName(ctx)
	if err := l.c.queuedCallBudget.Acquire(ctx, caller, 1); err != nil {
		return err
	}
	err := l.sendToInbox(ctx, inboxItem{requiredLeader: l, run: f, caller: caller})
	if err != nil {
		l.c.queuedCallBudget.Release(caller, 1)
	}
	return err
}

func (l *leader) sendToInbox(ctx context.Context, item inboxItem) error {
	select {
	case l.c.inbox <- item:
		return nil
	case <-l.leaderTermCtx.Done():
		return context.Cause(l.leaderTermCtx)
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// enqueueInAnyRole queues f to run in the event loop, whether or not this coordinator leads.
func (c *Coordinator) enqueueInAnyRole(f func()) {
	select {
	case c.inbox <- inboxItem{run: f}:
	case <-c.loopStopped:
	}
}

// maxItemsPerRound is how many queued items the event loop serves before it sends the resulting messages.
const maxItemsPerRound = 64

// serveInbox runs an inbox item, followed by those that are already queued, up to maxItemsPerRound in total. The facts
// of all these items can then share one log write.
func (loop *eventLoop) serveInbox(item inboxItem) {
	if loop.leader != nil {
		loop.leader.advanceClock()
	}

	for served := 1; ; served++ {
		if item.requiredLeader == nil || item.requiredLeader == loop.leader {
			item.run()
		}
		if item.caller != "" {
			loop.c.queuedCallBudget.Release(item.caller, 1)
		}
		loop.resetWatchdog()

		if served == maxItemsPerRound {
			return
		}
		select {
		case item = <-loop.c.inbox:
		default:
			return
		}
	}
}
