package remote

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/rpc"
)

const (
	// retryDelay is the wait before a retry.
	retryDelay = 100 * time.Millisecond
	// A call is abandoned after maxCallFailures failures that are at least minFailureInterval apart, so that the burst
	// of errors from one short interruption counts once.
	maxCallFailures    = 3
	minFailureInterval = 30 * time.Second
	// giveUpGracePeriod is how long the session must last after the final failure. If that failure was the leader's
	// death, the session ends sooner, and the next leader resets the count.
	giveUpGracePeriod = 10 * time.Second
	// maxFailuresDuringOutages replaces maxCallFailures if the session broke too, because the cause was then an outage,
	// which is over. Without any limit, a link that resets more often than an upload takes would hang its job.
	maxFailuresDuringOutages = 10
)

// ErrTransferAbandoned means that a call was given up, because it kept failing while the worker had a session.
var ErrTransferAbandoned = errors.New("a transfer of job data through the coordinator was abandoned")

// Conn is a connection to a coordinator.
type Conn interface {
	grpc.ClientConnInterface
	Close() error
}

// Leader identifies the coordinator that holds a worker's session.
type Leader struct {
	Address string
	LogName string // the name of its log, within which terms are comparable
	Term    uint64
}

// LeaderConn is a worker's data connection to the leader. The worker's session, which is the stream that carries its
// leases and heartbeats, has a separate connection, so heartbeats never wait behind data. This also means that
// heartbeats keep a lease alive while its transfers fail, so LeaderConn must decide when to give up. For example, a
// call that fails continuously is counted at 0, 30 and 60 seconds, and abandoned at 70 seconds. It is safe for
// concurrent use.
//
// Invariants:
//
//   - The connection leads to the leader of the latest session, and never falls back to another coordinator.
//   - Only failures count, so a transfer may be arbitrarily slow. Keepalive turns a dead connection into a failure.
//   - Time counts only while the worker has a session, and a new leader resets the count. An outage of the coordinator
//     therefore ends no call, however long it lasts. Neither does an outage of the store; see AwaitLogWriteFunc.
type LeaderConn struct {
	// Dial connects to exactly one address, without waiting for a response.
	Dial func(address string) (Conn, error)
	// OnTransferAbandoned is called with the context and the error of each call that is given up. It may be nil.
	OnTransferAbandoned func(context.Context, error)
	// Now is the clock that measures sessions. Default: time.Now.
	Now func() time.Time

	mu                   sync.Mutex
	leader               *Leader       // nil before the first session, and after Close
	conn                 Conn          // nil until a call needs it
	sessionStartedAt     time.Time     // the start of the current session; zero without one
	sessionCount         int           // how many sessions have begun
	pastSessionsDuration time.Duration // the total duration of earlier sessions
}

// WrapClientConn returns a LeaderConn for a client, whose own connection to the address follows the leader. A client
// has no session, so all time counts. The LeaderConn never closes the connection.
func WrapClientConn(conn grpc.ClientConnInterface, address string) *LeaderConn {
	l := &LeaderConn{Dial: func(string) (Conn, error) { return borrowedConn{conn}, nil }}
	l.StartSession(Leader{Address: address})
	return l
}

type borrowedConn struct{ grpc.ClientConnInterface }

func (borrowedConn) Close() error { return nil }

// StartSession records the start of a session. Running calls continue if the leader is unchanged, and otherwise start
// again on a new connection.
func (c *LeaderConn) StartSession(to Leader) {
	c.EndSession()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sessionStartedAt = c.now()
	c.sessionCount++
	if c.leader == nil || *c.leader != to {
		c.leader = &to
		c.disconnect()
	}
}

// EndSession records the end of the current session, if there is one.
func (c *LeaderConn) EndSession() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.sessionStartedAt.IsZero() {
		c.pastSessionsDuration += c.now().Sub(c.sessionStartedAt)
		c.sessionStartedAt = time.Time{}
	}
}

// Close closes the connection. Calls then wait until their context ends.
func (c *LeaderConn) Close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.leader = nil
	c.disconnect()
}

// disconnect makes the next call dial again. The caller holds the mutex.
func (c *LeaderConn) disconnect() {
	if c.conn != nil {
		go c.conn.Close() // closing a blocked connection takes seconds
		c.conn = nil
	}
}

// sessionSnapshot describes the worker's sessions at some time.
type sessionSnapshot struct {
	leader           *Leader
	sessionCount     int
	totalSessionTime time.Duration // the total time for which the worker has had a session
}

func (c *LeaderConn) snapshotSessions() sessionSnapshot {
	c.mu.Lock()
	defer c.mu.Unlock()
	snapshot := sessionSnapshot{c.leader, c.sessionCount, c.pastSessionsDuration}
	if !c.sessionStartedAt.IsZero() {
		snapshot.totalSessionTime += c.now().Sub(c.sessionStartedAt)
	}
	return snapshot
}

func (c *LeaderConn) now() time.Time {
	if c.Now == nil {
		return time.Now()
	}
	return c.Now()
}

// callFailureCounter counts the failures of one call under one leader.
type callFailureCounter struct {
	leader                   *Leader
	count                    int
	sessionTimeAtLastFailure time.Duration // totalSessionTime at the last failure that counted
	lastFailedSession        int           // the session in which that failed try began
}

// recordFailure counts a failed try, given snapshots from its start and its end. A failure doesn't count if no leader
// is known, or if it follows the previous one too closely.
func (f *callFailureCounter) recordFailure(began, ended sessionSnapshot) {
	isSameInterruption := f.count > 0 && ended.totalSessionTime-f.sessionTimeAtLastFailure < minFailureInterval
	if f.leader == nil || isSameInterruption {
		return
	}
	f.count++
	f.sessionTimeAtLastFailure = ended.totalSessionTime
	f.lastFailedSession = began.sessionCount
}

// mayTryAgain reports whether the call is within its limit, which is higher if a new session has begun since it failed.
func (f *callFailureCounter) mayTryAgain(now sessionSnapshot) bool {
	wasOutage := now.sessionCount != f.lastFailedSession
	return f.count < maxCallFailures || wasOutage && f.count < maxFailuresDuringOutages
}

// CallWithRetry repeats a call until it succeeds or fails permanently, or ctx ends. If the call keeps failing because
// of the network or the store, the error wraps ErrTransferAbandoned. Each use of CallWithRetry has its own count, so a
// transfer that can resume uses it once for each chunk.
func (c *LeaderConn) CallWithRetry(ctx context.Context, call func(grpc.ClientConnInterface) error) (err error) {
	var failures callFailureCounter
	for {
		now := c.snapshotSessions()
		if now.leader != failures.leader {
			failures = callFailureCounter{leader: now.leader}
		}

		if failures.mayTryAgain(now) {
			err = c.CallOnce(call)
			if !isRetryable(err) || ctx.Err() != nil {
				return err
			}
			// An outage of the whole store doesn't count (see outage.go).
			if extractFailureReason(err) != reasonLogStalled {
				failures.recordFailure(now, c.snapshotSessions())
			}
		} else if now.totalSessionTime-failures.sessionTimeAtLastFailure >= giveUpGracePeriod {
			return c.abandonTransfer(ctx, now.leader, err)
		}

		if err := sleep.For(ctx, retryDelay); err != nil {
			return ctx.Err()
		}
	}
}

// abandonTransfer reports that a call has been given up, and returns an error with advice that fits its last failure.
func (c *LeaderConn) abandonTransfer(ctx context.Context, leader *Leader, last error) error {
	err := fmt.Errorf("%w, because the link to the coordinator keeps failing (%s): check the MTU, firewalls and proxies on the way to %s",
		ErrTransferAbandoned, api.AsError(last).Message, leader.Address)
	if extractFailureReason(last) == reasonObjectFailed {
		err = fmt.Errorf("%w, because the store keeps failing (%s): check the --store of the coordinator at %s",
			ErrTransferAbandoned, api.AsError(last).Message, leader.Address)
	}
	if c.OnTransferAbandoned != nil {
		c.OnTransferAbandoned(ctx, err)
	}
	return err
}

// CallOnce makes a call once. It drops a connection that has reached a standby, because a load balancer or a tunnel may
// choose the leader next time.
func (c *LeaderConn) CallOnce(call func(grpc.ClientConnInterface) error) error {
	conn, err := c.getOrDialConn()
	if err != nil {
		return rpc.Errorf(api.Unavailable, "%v", err)
	}

	err = call(conn)
	if err != nil && api.CodeOf(err) == api.NotLeader {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.conn == conn {
			c.disconnect()
		}
	}
	return err
}

func (c *LeaderConn) getOrDialConn() (Conn, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.leader == nil {
		return nil, errors.New("no coordinator is known yet")
	}

	if c.conn == nil {
		conn, err := c.Dial(c.leader.Address)
		if err != nil {
			return nil, err
		}
		c.conn = conn
	}
	return c.conn, nil
}

// isRetryable reports whether a failed call should be retried. That is the case if the coordinator is unreachable or
// no longer the leader, or if the connection was replaced during the call.
func isRetryable(err error) bool {
	if err == nil {
		return false
	}
	code := api.CodeOf(err)
	return code == api.Unavailable || code == api.NotLeader || code == api.Cancelled
}
