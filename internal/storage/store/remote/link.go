package remote

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/rpc"
)

const (
	// retryDelay is the wait before a retry.
	retryDelay = 100 * time.Millisecond
	// A call is given up after maxFailures failures that are at least failuresApart from each other, so that the burst
	// of errors from one short interruption counts once.
	maxFailures, failuresApart = 3, 30 * time.Second
	// noticeWithin is how long the session must last after the final failure. If that failure was the leader's death,
	// the session ends sooner, and the next leader resets the count.
	noticeWithin = 10 * time.Second
	// maxOutages replaces maxFailures if the session broke too, because the cause was then an outage, which is over.
	// Without any limit, a link that resets more often than an upload takes would hang its job.
	maxOutages = 10
)

// ErrTransferAbandoned means that a call was given up, because it kept failing while the worker had a session.
var ErrTransferAbandoned = errors.New("a transfer was given up")

// Conn is a connection to a coordinator.
type Conn interface {
	grpc.ClientConnInterface
	Close() error
}

// Leader identifies the coordinator that holds a worker's session.
type Leader struct {
	Address string
	Log     string // the name of its log, within which terms are comparable
	Term    uint64
}

// Link is a worker's data connection to the leader. The session has its own connection, so heartbeats never wait
// behind data. This also means that heartbeats keep a lease alive while its data goes nowhere, so the Link must decide
// when to give up. It is safe for concurrent use.
//
// Invariants:
//
//   - The connection leads to the leader of the latest session, and never falls back to another coordinator.
//   - Only failures count, so a transfer may be arbitrarily slow. Keepalive turns a dead connection into a failure.
//   - Time counts only while the worker has a session, and a new leader resets the count. An outage of the coordinator
//     therefore ends no call, however long it lasts. Neither does an outage of the store; see AwaitLog.
type Link struct {
	// Dial connects to exactly one address, without waiting for an answer.
	Dial func(address string) (Conn, error)
	// GaveUp is called with the context and the error of each call that is given up. It may be nil.
	GaveUp func(context.Context, error)
	// Now is the clock that measures sessions. Default: time.Now.
	Now func() time.Time

	mu         sync.Mutex
	leader     *Leader       // nil before the first session, and after Close
	conn       Conn          // nil until a call needs it
	attachedAt time.Time     // the start of the current session; zero without one
	sessions   int           // how many sessions have begun
	earlier    time.Duration // the total duration of earlier sessions
}

// LinkOver returns a link for a client, whose own connection to the address follows the leader. A client has no
// session, so all time counts. The link never closes the connection.
func LinkOver(conn grpc.ClientConnInterface, address string) *Link {
	l := &Link{Dial: func(string) (Conn, error) { return borrowed{conn}, nil }}
	l.Attach(Leader{Address: address})
	return l
}

type borrowed struct{ grpc.ClientConnInterface }

func (borrowed) Close() error { return nil }

// Attach records the start of a session. Running calls continue if the leader is unchanged, and otherwise start again
// on a new connection.
func (l *Link) Attach(to Leader) {
	l.Detach()
	l.mu.Lock()
	defer l.mu.Unlock()
	l.attachedAt = l.now()
	l.sessions++
	if l.leader == nil || *l.leader != to {
		l.leader = &to
		l.disconnect()
	}
}

// Detach records the end of the current session, if there is one.
func (l *Link) Detach() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.attachedAt.IsZero() {
		l.earlier += l.now().Sub(l.attachedAt)
		l.attachedAt = time.Time{}
	}
}

// Close closes the connection. Calls then wait until their context ends.
func (l *Link) Close() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.leader = nil
	l.disconnect()
}

// disconnect makes the next call dial again. The caller holds the mutex.
func (l *Link) disconnect() {
	if l.conn != nil {
		go l.conn.Close() // closing a blocked connection takes seconds
		l.conn = nil
	}
}

// moment describes the worker's sessions at some time.
type moment struct {
	leader   *Leader
	sessions int
	uptime   time.Duration // the total time for which the worker has had a session
}

func (l *Link) moment() moment {
	l.mu.Lock()
	defer l.mu.Unlock()
	m := moment{l.leader, l.sessions, l.earlier}
	if !l.attachedAt.IsZero() {
		m.uptime += l.now().Sub(l.attachedAt)
	}
	return m
}

func (l *Link) now() time.Time {
	if l.Now == nil {
		return time.Now()
	}
	return l.Now()
}

// failures counts the failures of one call under one leader.
type failures struct {
	leader  *Leader
	count   int
	last    time.Duration // the uptime at the last failure that counted
	session int           // the session in which that failed try began
}

func (f *failures) add(began, ended moment) {
	if f.leader != nil && (f.count == 0 || ended.uptime-f.last >= failuresApart) {
		f.count++
		f.last = ended.uptime
		f.session = began.sessions
	}
}

func (f *failures) allowTry(now moment) bool {
	wasOutage := now.sessions != f.session
	return f.count < maxFailures || wasOutage && f.count < maxOutages
}

// Retry repeats a call until it succeeds or fails permanently, or ctx ends. If the call keeps failing because of the
// network or the store, the error wraps ErrTransferAbandoned. Each use of Retry has its own count, so a transfer that can resume uses
// it once for each chunk.
func (l *Link) Retry(ctx context.Context, call func(grpc.ClientConnInterface) error) (err error) {
	var failed failures
	for {
		now := l.moment()
		if now.leader != failed.leader {
			failed = failures{leader: now.leader}
		}
		if failed.allowTry(now) {
			err = l.try(call)
			if !retryable(err) || ctx.Err() != nil {
				return err
			}
			if faultReasonOf(err) != logStalled {
				failed.add(now, l.moment())
			}
		} else if now.uptime-failed.last >= noticeWithin {
			return l.giveUp(ctx, now.leader, err)
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(retryDelay):
		}
	}
}

func (l *Link) giveUp(ctx context.Context, leader *Leader, last error) error {
	err := fmt.Errorf("%w, because the link to the coordinator keeps failing (%s): check the MTU, firewalls and proxies on the way to %s",
		ErrTransferAbandoned, api.AsError(last).Message, leader.Address)
	if faultReasonOf(last) == objectFailed {
		err = fmt.Errorf("%w, because the store keeps failing (%s): check the --store of the coordinator at %s",
			ErrTransferAbandoned, api.AsError(last).Message, leader.Address)
	}
	if l.GaveUp != nil {
		l.GaveUp(ctx, err)
	}
	return err
}

// try makes a call once. It drops a connection that has reached a standby, because a load balancer or a tunnel may
// choose the leader next time.
func (l *Link) try(call func(grpc.ClientConnInterface) error) error {
	conn, err := l.connect()
	if err != nil {
		return rpc.Errorf(api.Unavailable, "%v", err)
	}
	err = call(conn)
	if err != nil && api.CodeOf(err) == api.NotLeader {
		l.mu.Lock()
		defer l.mu.Unlock()
		if l.conn == conn {
			l.disconnect()
		}
	}
	return err
}

func (l *Link) connect() (Conn, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.leader == nil {
		return nil, errors.New("no coordinator is known yet")
	}
	if l.conn == nil {
		conn, err := l.Dial(l.leader.Address)
		if err != nil {
			return nil, err
		}
		l.conn = conn
	}
	return l.conn, nil
}

// retryable reports whether a failed call should be retried. That is the case if the coordinator is unreachable or
// no longer the leader, or if the connection was replaced during the call.
func retryable(err error) bool {
	if err == nil {
		return false
	}
	code := api.CodeOf(err)
	return code == api.Unavailable || code == api.NotLeader || code == api.Cancelled
}
