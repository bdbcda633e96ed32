package coordinator

import (
	"context"

	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// jobSubscriber is a client's gRPC stream about one job. The stream uploads the job's files, or reads the job's
// result, dead letters or logs. The event loop wakes the subscriber when the job changes.
type jobSubscriber struct {
	jobChanged      chan struct{} // is signalled when the job has changed
	jobEnded        chan struct{} // is signalled when the job has ended
	delaysJobExpiry bool          // the stream is a read that delays the job's expiry
}

// serveJobStream serves a client's stream about a job. It runs the parts of the handler in separate goroutines, as
// runHandlersUntilOneReturns does. The subscriber is registered before the event loop serves any call from these parts,
// so they can't miss a change.
//
// The stream counts against the caller's share of the given budget. If that is l.readerBudget, the stream also delays
// the job's expiry, unless it is a stale read.
func (l *leader) serveJobStream(
	streamCtx context.Context, id model.JobID, budget *admission.Budget, parts ...func(context.Context, *jobSubscriber) error,
) error {
	caller := admission.CallerName(streamCtx)
	if !budget.TryAcquire(caller, 1) {
		return budget.ExhaustedError()
	}
	defer budget.Release(caller, 1)

	sub := &jobSubscriber{
		jobChanged:      make(chan struct{}, 1),
		jobEnded:        make(chan struct{}, 1),
		delaysJobExpiry: budget == l.readerBudget && !allowsStaleReads(streamCtx),
	}
	// Unsubscribe in the background, so that the client gets its error even if the inbox is full.
	defer l.c.goroutines.tryGo(func() { l.enqueueUncancellable(func() { l.removeSubscriber(id, sub) }) })
	healthyCtx := l.healthyPeriod.Load().ctx
	if _, err := runOnEventLoop(streamCtx, l, func() (any, error) { return nil, l.addSubscriber(id, sub) }); err != nil {
		return err
	}

	boundParts := make([]func(context.Context) error, len(parts))
	for i, part := range parts {
		boundParts[i] = func(ctx context.Context) error { return part(ctx, sub) }
	}
	return l.runHandlersUntilOneReturns(streamCtx, healthyCtx, boundParts...)
}

func (l *leader) addSubscriber(id model.JobID, s *jobSubscriber) error {
	j, err := l.lookUpJobEntry(id)
	if err != nil {
		return err
	}
	j.subscribers[s] = struct{}{}
	if s.delaysJobExpiry {
		l.applyEvent(ledger.ReaderOpened{Job: id})
	}
	return nil
}

func (l *leader) removeSubscriber(id model.JobID, s *jobSubscriber) {
	j := l.jobs[id]
	if j == nil {
		return
	}
	if _, added := j.subscribers[s]; added && s.delaysJobExpiry {
		l.applyEvent(ledger.ReaderClosed{Job: id})
	}
	delete(j.subscribers, s)
}

// awaitJobChange waits until the job changes.
func (s *jobSubscriber) awaitJobChange(ctx context.Context) error {
	select {
	case <-s.jobChanged:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// trySignal signals on a channel without blocking. It does nothing if the channel is full.
func trySignal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
