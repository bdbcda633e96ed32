package coordinator

import (
	"context"

	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// subscriber is a stream that uploads a job's files, or reads its result, dead letters or logs.
// The owner wakes it when the job changes.
type subscriber struct {
	caller  string
	changed chan struct{}     // holds a token when the job has changed
	ended   chan struct{}     // holds a token when the job has ended
	budget  *admission.Budget // the limit that it counts against; set by the owner
}

func newSubscriber(ctx context.Context) *subscriber {
	return &subscriber{caller: admission.Caller(ctx), changed: make(chan struct{}, 1), ended: make(chan struct{}, 1)}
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

// subscribe adds a subscriber to a job, unless its caller has used its share of the budget.
func (l *leader) subscribe(id plan.JobID, s *subscriber, budget *admission.Budget) error {
	j, err := l.find(id)
	if err != nil {
		return err
	}
	if !budget.Try(s.caller, 1) {
		return budget.Full()
	}
	s.budget = budget
	j.subscribers[s] = struct{}{}
	return nil
}

func (l *leader) unsubscribe(id plan.JobID, s *subscriber) {
	if s.budget == nil {
		return
	}
	s.budget.Give(s.caller, 1)
	if j := l.jobs[id]; j != nil {
		delete(j.subscribers, s)
	}
}
