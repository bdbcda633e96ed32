package coordinator

import (
	"context"
	"iter"
	"maps"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/internal/calls"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/cluster/gossip"
)

// A leader whose store fails can't learn from the log that a standby has taken over. So it doesn't keep clients
// waiting: calls and streams end with UNAVAILABLE, and the clients retry. Workers keep their sessions until gossip
// names a new leader, and until then they also keep serving calls to deployed functions, which need no store.

// leaderHealthyPeriod is a part of a term during which the store works and the event loop makes progress. Its context
// is cancelled when the period or the term ends. The context's cause is the error to return to calls.
type leaderHealthyPeriod struct {
	ctx context.Context
	end context.CancelCauseFunc
}

func newHealthyPeriod(term context.Context) *leaderHealthyPeriod {
	ctx, end := context.WithCancelCause(term)
	return &leaderHealthyPeriod{ctx: ctx, end: end}
}

// setStoreOutageError tells the dispatcher that the store is failing, and fails the leader's calls with cause. A nil
// cause resumes normal service.
func (l *leader) setStoreOutageError(cause error) {
	if cause == nil && !l.dispatcher.IsStoreStalled {
		return
	}
	l.dispatcher.IsStoreStalled = cause != nil
	l.resetHealthyPeriod(cause)
}

// resetHealthyPeriod replaces the current healthy period. If cause is an error, running and future calls fail with it.
// If cause is nil, a new period begins. Any goroutine may call resetHealthyPeriod.
func (l *leader) resetHealthyPeriod(cause error) {
	next := newHealthyPeriod(l.leaderTermCtx)
	if cause != nil {
		next.end(cause)
	}
	previous := l.healthyPeriod.Swap(next)
	previous.end(cause)
	l.callRouter.step(func(router *calls.Router, now model.Time) {
		router.SetImpaired(now, l.healthyPeriod.Load().ctx.Err() != nil)
	})
}

// setStoreOutageError records that the store is failing, or, if cause is nil, that it works again. If gossip knows a
// newer leader, the error redirects clients there.
func (loop *eventLoop) setStoreOutageError(cause error) {
	if cause != nil {
		redirect := *api.AsError(cause)
		redirect.Leader = loop.newerLeaderAddress()
		cause = &redirect
	}
	loop.storeOutageErr = cause

	if loop.leader != nil {
		loop.leader.setStoreOutageError(cause)
		loop.c.setHealth(leaderHealthService, cause == nil)
	} else if !loop.election.isWatchingLeader() { // a standby that knows the leader keeps redirecting calls to it
		loop.c.routeCalls(nil, cause)
	}
}

// newerLeaderAddress returns the address of a newer leader that gossip knows, or "" if there is none. A leader is newer
// if its term is higher than every term that this coordinator has seen in the log.
func (loop *eventLoop) newerLeaderAddress() string {
	logName, _ := loop.logPosition()
	return findNewerLeader(maps.Values(loop.gossipMembers), logName, uint64(loop.election.highestKnownTerm()))
}

// findNewerLeader finds the members that lead the given log in a term after the given term. It returns the address of
// the member with the highest term, or "" if there is none.
func findNewerLeader(members iter.Seq[gossip.Member], log gossip.LogName, term uint64) (address string) {
	for m := range members {
		if isLiveCoordinator(m) && m.LeaderLogName == log && m.LeaderTerm > term {
			address = m.GRPCAddresses[0]
			term = m.LeaderTerm
		}
	}
	return address
}

// recheckLeadership checks whether another coordinator has taken over. It runs when gossip reports a change in a
// coordinator. An idle leader that writes no heartbeats would not otherwise notice that it is deposed or has lost
// its store.
func (loop *eventLoop) recheckLeadership() {
	switch {
	case loop.storeOutageErr != nil:
		loop.setStoreOutageError(loop.storeOutageErr) // refreshes the redirect in the error
	case loop.durableLog != nil && loop.newerLeaderAddress() != "":
		loop.durableLog.CheckForNewEntries()
	}
}
