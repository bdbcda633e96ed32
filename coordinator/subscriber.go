package coordinator

import (
	"context"

	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// subscriber is a stream that uploads a job's files, or reads its result, dead letters or logs.
// The owner wakes it when the job changes.
type subscriber struct {
	changed chan struct{} // holds a token when the job has changed
	ended   chan struct{} // holds a token when the job has ended
}

// token puts a token into a channel, unless that is full.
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

// subscribe runs the parts of a client's stream about a job, as host does. The stream counts against
// its caller's share of a budget. The owner adds the subscriber before it serves any call of a part.
func (l *leader) subscribe(stream context.Context, id plan.JobID, budget *admission.Budget, parts ...func(context.Context, *subscriber) error) error {
	caller := admission.Caller(stream)
	if !budget.Try(caller, 1) {
		return budget.Full()
	}
	defer budget.Give(caller, 1)
	s := &subscriber{changed: make(chan struct{}, 1), ended: make(chan struct{}, 1)}
	err := l.try(stream, func() {
		if j, err := l.find(id); err == nil {
			j.subscribers[s] = struct{}{}
		}
	})
	if err != nil {
		return clientError(err)
	}
	defer l.later(func() {
		if j := l.jobs[id]; j != nil {
			delete(j.subscribers, s)
		}
	})
	bound := make([]func(context.Context) error, len(parts))
	for i, part := range parts {
		bound[i] = func(ctx context.Context) error { return part(ctx, s) }
	}
	return l.host(stream, l.uptime.Load().ctx, bound...)
}
