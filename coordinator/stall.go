package coordinator

import (
	"context"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/gossip"
)

// A leader whose store fails can't learn from the log that a standby has taken over. So it
// keeps no client waiting: calls and streams end with UNAVAILABLE, and the clients retry.
// Workers keep their sessions until gossip names a new leader.

// uptime is a period in which the store works. Its context ends with the store's error.
type uptime struct {
	ctx context.Context
	end context.CancelCauseFunc
}

func newUptime() *uptime {
	ctx, end := context.WithCancelCause(context.Background())
	return &uptime{ctx, end}
}

// hostClient is host for a client's stream, which also ends when the store fails.
func (l *leader) hostClient(stream context.Context, parts ...func(ctx context.Context) error) error {
	up := l.uptime.Load().ctx
	if up.Err() != nil {
		return context.Cause(up)
	}
	ctx, cancel := context.WithCancelCause(stream)
	defer cancel(nil)
	defer context.AfterFunc(up, func() { cancel(context.Cause(up)) })()
	return l.host(ctx, parts...)
}

// stall records that the store fails, or with nil that it works again. The requests of the
// calls that it ends are in the ledger, and may still become durable.
func (l *leader) stall(why error) {
	l.stalled, l.dispatcher.Stalled = why, why != nil
	next := newUptime()
	if why == nil {
		l.uptime.Store(next)
		return
	}
	next.end(why)
	l.uptime.Swap(next).end(why)
	unsure := *api.AsError(why)
	unsure.Message += "; the request may still take effect, so check before you repeat it"
	for fail := range l.calls {
		(*fail)(&unsure)
	}
	clear(l.calls)
}

// stall records that the store fails, or with nil that it works again.
func (o *owner) stall(why error) {
	if why != nil {
		redirect := *api.AsError(why)
		redirect.Leader = o.successor()
		why = &redirect
	}
	o.stalled = why
	if o.leader != nil {
		o.leader.stall(why)
		o.c.setHealth(why == nil)
	} else if o.standby.stop == nil {
		o.c.route(nil, why)
	}
}

// successor returns the address of the coordinator that, by gossip, leads a later term than
// this one has read of. It is empty if there is none.
func (o *owner) successor() (address string) {
	term := uint64(max(o.standby.term, o.standby.led))
	for _, m := range o.members {
		if m.Role == gossip.Coordinator && m.Opinion == gossip.Alive && m.Term > term && len(m.Addresses) > 0 {
			address, term = m.Addresses[0], m.Term
		}
	}
	return address
}

// checkSuccessor runs when gossip has news of a coordinator. An idle leader writes nothing, so
// it would not notice by itself that it is deposed or has lost its store.
func (o *owner) checkSuccessor() {
	switch {
	case o.stalled != nil:
		o.stall(o.stalled)
	case o.log != nil && o.successor() != "":
		o.log.Wake()
	}
}
