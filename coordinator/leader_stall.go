package coordinator

import (
	"context"
	"iter"
	"maps"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/cluster/gossip"
)

// A leader whose store fails can't learn from the log that a standby has taken over. So it doesn't keep clients
// waiting: calls and streams end with UNAVAILABLE, and the clients retry. Workers keep their sessions until gossip
// names a new leader.

// healthyPeriod is a part of a term during which the store works and the owner makes progress. Its context is
// cancelled when the period or the term ends. The context's cause is the error to return to calls.
type healthyPeriod struct {
	ctx context.Context
	end context.CancelCauseFunc
}

func newHealthyPeriod(term context.Context) *healthyPeriod {
	ctx, end := context.WithCancelCause(term)
	return &healthyPeriod{ctx, end}
}

// stall records that the store is failing. A nil error records that it works again.
func (l *leader) stall(why error) {
	if why == nil && !l.dispatcher.IsStoreStalled {
		return
	}
	l.dispatcher.IsStoreStalled = why != nil
	l.resetHealthyPeriod(why)
}

// resetHealthyPeriod ends the healthy period with an error. A nil error begins the next period. Any goroutine may
// call it.
func (l *leader) resetHealthyPeriod(why error) {
	next := newHealthyPeriod(l.ctx)
	if why != nil {
		next.end(why)
	}
	l.healthy.Swap(next).end(why)
}

// stall records that the store is failing. A nil error records that it works again.
func (o *owner) stall(why error) {
	if why != nil {
		redirect := *api.AsError(why)
		redirect.Leader = o.newerLeader()
		why = &redirect
	}
	o.stalled = why
	if o.leader != nil {
		o.leader.stall(why)
		o.c.setHealth(leadership, why == nil)
	} else if o.standby.stop == nil {
		o.c.route(nil, why)
	}
}

// newerLeader returns the address of a newer leader that gossip knows, or "" if there is none. A leader is newer if
// its term is higher than every term that this coordinator has seen in the log.
func (o *owner) newerLeader() string {
	log, _ := o.position()
	return newerLeader(maps.Values(o.members), log, uint64(max(o.standby.term, o.standby.led)))
}

// newerLeader finds the members that lead the given log in a term after the given term. It returns the address of
// the member with the highest term, or "" if there is none.
func newerLeader(members iter.Seq[gossip.Member], log gossip.LogName, term uint64) (address string) {
	for m := range members {
		if isLiveCoordinator(m) && m.Log == log && m.Term > term {
			address = m.Addresses[0]
			term = m.Term
		}
	}
	return address
}

// checkNewerLeader checks whether another coordinator has taken over. It runs when gossip has news about a
// coordinator. An idle leader that writes no heartbeats would not otherwise notice that it is deposed or has lost
// its store.
func (o *owner) checkNewerLeader() {
	switch {
	case o.stalled != nil:
		o.stall(o.stalled)
	case o.log != nil && o.newerLeader() != "":
		o.log.CheckForNewEntries()
	}
}
