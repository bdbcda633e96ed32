package coordinator

import (
	"context"
	"sync/atomic"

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
	// outcomeSentAtVersion is the job's FactCountAtLastReset if the stream has sent the end of the job's result, or the
	// job's failure. Otherwise it is nil.
	outcomeSentAtVersion atomic.Pointer[uint64]
}

func newJobSubscriber(delaysJobExpiry bool) *jobSubscriber {
	return &jobSubscriber{jobChanged: make(chan struct{}, 1), jobEnded: make(chan struct{}, 1), delaysJobExpiry: delaysJobExpiry}
}

// serveJobStream serves a client's stream about a job. It runs the parts of the handler in separate goroutines, as
// runHandlersUntilOneReturns does. The subscriber is registered before the event loop serves any call from these parts,
// so they can't miss a change.
//
// The stream counts against the caller's share of the given budget.
func (l *leader) serveJobStream(
	streamCtx context.Context, id model.JobID, budget *admission.Budget, sub *jobSubscriber, parts ...func(context.Context) error,
) error {
	caller := admission.CallerName(streamCtx)
	if !budget.TryAcquire(caller, 1) {
		return budget.ExhaustedError()
	}
	defer budget.Release(caller, 1)

	// Unsubscribe in the background, so that the client gets its error even if the inbox is full.
	defer l.c.goroutines.tryGo(func() { l.enqueueUncancellable(func() { l.removeSubscriber(id, sub) }) })
	healthyCtx := l.healthyPeriod.Load().ctx
	if _, err := runOnEventLoop(streamCtx, l, func() (any, error) { return nil, l.addSubscriber(id, sub) }); err != nil {
		return err
	}
	return l.runHandlersUntilOneReturns(streamCtx, healthyCtx, parts...)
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
		// The job may have been retried since its outcome was sent, and then has a new outcome.
		job, version := l.ledger.State().Job(id), s.outcomeSentAtVersion.Load()
		hasReadOutcome := job != nil && version != nil && *version == job.FactCountAtLastReset
		l.applyEvent(ledger.ReaderClosed{Job: id, HasReadOutcome: hasReadOutcome})
	}
	delete(j.subscribers, s)
}

// awaitSignal waits until a channel is signalled or closed, or the context ends.
func awaitSignal(ctx context.Context, signal <-chan struct{}) error {
	select {
	case <-signal:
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
