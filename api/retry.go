package api

import (
	"context"
	"math"
	"math/rand/v2"
	"strings"
	"time"

	"google.golang.org/grpc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/doubling"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// This file decides which calls are retried, and for how long. Unary calls, streams and uploads all follow the rule of
// isRetryable. After each failure, leaderConn has already switched to the most promising coordinator, so retryCall only
// has to wait for the backoff and try again.
//
// A call is "in doubt" if a failed attempt may still take effect, for example because the coordinator logged a
// submission but its response was lost. If the client gives up on such a call, the error warns the user.

const (
	// DefaultRetryTimeout is how long a call is repeated while the coordinator is unavailable or busy, unless you use
	// [WithRetryTimeout].
	DefaultRetryTimeout = 30 * time.Second
	// RetryForever makes a call wait until the outage or its context ends, and report the wait to the [OnWait]
	// callback.
	RetryForever time.Duration = math.MaxInt64
)

type retryTimeoutKey struct{}

// WithRetryTimeout returns a context in which calls such as Submit and Get are repeated for up to d while the
// coordinator or its store is unavailable, or while the coordinator asks the client to try again in a moment. If no
// coordinator has ever answered the client, a call still fails at once. Run, Watch, Result and Upload ignore d, because
// they always continue until their context ends.
func WithRetryTimeout(ctx context.Context, d time.Duration) context.Context {
	return context.WithValue(ctx, retryTimeoutKey{}, d)
}

func retryTimeout(ctx context.Context) time.Duration {
	if d, ok := ctx.Value(retryTimeoutKey{}).(time.Duration); ok {
		return d
	}
	return DefaultRetryTimeout
}

// methodStartsJob contains the methods that can make a job run.
var methodStartsJob = map[string]bool{
	pb.JobService_SubmitJob_FullMethodName:      true,
	pb.JobService_SubmitLargeJob_FullMethodName: true,
	pb.JobService_StartJob_FullMethodName:       true,
	pb.JobService_RetryJob_FullMethodName:       true,
	pb.JobService_ResumeJob_FullMethodName:      true,
}

// retrier repeats the failed calls of one client.
type retrier struct {
	leaderConn     *leaderConn // nil if the caller owns the connection, and therefore handles failovers itself
	outageReporter *outageReporter
}

// callerOwnedConn is the connection that was passed to NewClient, with retries for its unary calls.
type callerOwnedConn struct {
	grpc.ClientConnInterface
	retrier retrier
}

// Invoke makes a unary call, and retries it.
func (c callerOwnedConn) Invoke(ctx context.Context, method string, in, out any, options ...grpc.CallOption) error {
	return c.retrier.retryCall(ctx, method, func() (sent bool, err error) {
		return false, c.ClientConnInterface.Invoke(ctx, method, in, out, options...)
	})
}

// retryCall repeats a call until it succeeds, fails permanently or reaches its retry timeout. The function try makes
// one attempt, and reports whether its request was sent to a server.
func (r retrier) retryCall(ctx context.Context, method string, try func() (sent bool, err error)) error {
	startedAt := time.Now()
	timeout := retryTimeout(ctx)
	var retry backoff
	var failures, rejections failureStreak
	inDoubt := false

	for {
		sent, err := try()
		if err == nil {
			return nil
		}

		failure := *AsError(err)
		hasWarning := strings.HasSuffix(failure.Message, protocol.UnknownOutcomeSuffix)
		mayStartJob := sent && methodStartsJob[method] && failure.Code == Unavailable
		inDoubt = inDoubt || hasWarning || mayStartJob

		// An error that persists although the leader can write its log is not an outage, so waiting won't help.
		isRejection := failure.Code == Unavailable && failure.Answered
		if timeout == RetryForever && isRejection && r.leaderConn != nil {
			if probeErr := r.leaderConn.checkLeaderCanWriteLog(ctx); probeErr == nil {
				rejections.recordFailure()
			}
		}

		finalErr := err
		if inDoubt && !hasWarning {
			failure.Message += protocol.UnknownOutcomeSuffix
			finalErr = &failure
		}
		hasExpired := time.Since(startedAt) >= timeout || rejections.hasLasted(persistentFailureTimeout)
		if hasExpired || !r.isRetryable(err, startedAt) {
			return finalErr
		}

		if !retry.wait(ctx, err) {
			return finalErr
		}
		if timeout == RetryForever {
			r.outageReporter.recordFailure(&failures, err)
		}
	}
}

// checkLeaderCanWriteLog checks that the leader can write its log, by making a consistent read, which requires a log
// entry.
func (l *leaderConn) checkLeaderCanWriteLog(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(WithRetryTimeout(ctx, 0), leaderProbeTimeout)
	defer cancel()
	_, err := pb.NewJobServiceClient(l).ListJobs(ctx, &pb.ListJobsRequest{PageSize: 1})
	return err
}

// isRetryable reports whether a retry could succeed. That is always so if the coordinator has asked for one, whereas a
// limit that needs the user's action, such as a full store, is final.
//
// Once a coordinator has answered, an outage is assumed to be temporary. Until then, a call is retried until each
// address has failed since the call started. Counting attempts would not do, because a nearby proxy can win several
// races while a distant leader is still connecting.
//
// A call is also retried if its connection broke after the TLS handshake. When a client is banned, the server
// closes its connections without giving a reason, and only the next handshake reports the ban.
func (r retrier) isRetryable(err error, startedAt time.Time) bool {
	switch e, l := AsError(err), r.leaderConn; {
	case e.Code == Full:
		return e.RetryAfter > 0
	case l == nil:
		return false
	case e.Code == NotLeader:
		return true
	case e.Code == Unavailable:
		return l.hasReachedCoordinator.Load() || l.tlsHandshakeSeen.Load() || !l.hasEveryAddressFailedSince(startedAt)
	}
	return false
}

// canReopenStream reports whether a stream that has failed with err is worth reopening. The argument hasReceivedData
// says whether this stream or an earlier attempt has delivered data, which shows that the outage is temporary.
func (r retrier) canReopenStream(err error, hasReceivedData bool, startedAt time.Time) bool {
	if hasReceivedData && CodeOf(err) == Unavailable {
		return true
	}
	return r.isRetryable(err, startedAt)
}

// minRetryDelay and maxRetryDelay are the shortest and the longest pause between retries.
const minRetryDelay, maxRetryDelay = 50 * time.Millisecond, 500 * time.Millisecond

// backoff counts failed attempts and waits between them.
type backoff struct{ failedAttempts int }

// wait sleeps after an attempt, whose error may be nil. It returns false if ctx ends first. If the coordinator is busy,
// the pause is at least as long as it has asked for, and has jitter, so that the refused calls don't return together.
func (b *backoff) wait(ctx context.Context, cause error) bool {
	delay := doubling.Delay(minRetryDelay, maxRetryDelay, b.failedAttempts)
	if e := AsError(cause); e != nil && e.RetryAfter > 0 {
		delay = max(e.RetryAfter, delay) + rand.N(delay)
	}
	b.failedAttempts++
	return sleep.For(ctx, delay) == nil
}
