package coordinator

import (
	"context"

	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// subscriber is a client's gRPC stream about one job. The stream uploads the job's files, or reads the job's
// result, dead letters or logs. The owner goroutine wakes the subscriber when the job changes.
type subscriber struct {
	changed chan struct{} // holds a token when the job has changed
	ended   chan struct{} // holds a token when the job has ended
	reads   bool          // the stream is a read that delays the job's expiry
}

// token signals on a channel without blocking. It does nothing if the channel is full.
func token(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// wait waits until the job changes.
func (s *subscriber) wait(ctx context.Context) error {
	select {
	case <-s.changed:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// subscribe serves a client's stream about a job. It runs the parts of the handler in separate goroutines, as
// serveCall does. The subscriber is registered before the owner goroutine serves any call from these parts. The
// stream counts against the caller's share of the given budget. If that budget is l.readers, the stream also
// delays the job's expiry, unless it is a stale read.
func (l *leader) subscribe(
	stream context.Context, id model.JobID, budget *admission.Budget, parts ...func(context.Context, *subscriber) error,
) error {
	caller := admission.CallerName(stream)
	if !budget.TryAcquire(caller, 1) {
		return budget.ExhaustedError()
	}
	defer budget.Release(caller, 1)
	s := &subscriber{changed: make(chan struct{}, 1), ended: make(chan struct{}, 1), reads: budget == l.readers && !allowsStale(stream)}
	up := l.healthy.Load().ctx
	if up.Err() != nil {
		return clientError(context.Cause(up))
	}
	queueing, stop := during(stream, up)
	defer stop()
	if err := l.postForClient(queueing, func() { l.addSubscriber(id, s) }); err != nil {
		return clientError(err)
	}
	// Unsubscribe in the background, so that the client gets its error even if the inbox is full.
	defer l.c.work.run(func() { l.later(func() { l.removeSubscriber(id, s) }) })
	bound := make([]func(context.Context) error, len(parts))
	for i, part := range parts {
		bound[i] = func(ctx context.Context) error { return part(ctx, s) }
	}
	return l.serveCall(stream, up, bound...)
}

func (l *leader) addSubscriber(id model.JobID, s *subscriber) {
	j, err := l.find(id)
	if err != nil {
		// The job is unknown. The stream's first call to the owner goroutine reports that error.
		return
	}
	j.subscribers[s] = struct{}{}
	if s.reads {
		l.step(ledger.ReaderOpened{Job: id})
	}
}

func (l *leader) removeSubscriber(id model.JobID, s *subscriber) {
	j := l.jobs[id]
	if j == nil {
		return
	}
	if _, added := j.subscribers[s]; added && s.reads {
		l.step(ledger.ReaderClosed{Job: id})
	}
	delete(j.subscribers, s)
}
