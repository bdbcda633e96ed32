package kafka

import (
	"context"
	"errors"
	"io"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/base/sleep"
)

// A broker that crashes remains the leader of its partitions until its session expires, which by default takes 9
// seconds, or 18 with ZooKeeper. Until then, requests for these partitions fail with network errors. The client's
// producers and consumers wait for the new leader by themselves, but a single request, such as a fetch or a listing of
// offsets, fails at the first refused connection. The job's own retries follow each other too quickly to help.

const (
	// failoverTimeout is how long a request is repeated while it fails in a way that a new leader could cure.
	failoverTimeout = 30 * time.Second
	// minFailoverAttempts is how often such a request is tried even if that takes longer. When a broker's host has died,
	// a single attempt can spend the whole timeout on connections that get no answer.
	minFailoverAttempts = 5
	// failoverRetryInterval is the pause before such a request is repeated.
	failoverRetryInterval = 250 * time.Millisecond
)

// retryDuringFailover calls try until isRetryable rejects its error, or until a failover should have ended.
func retryDuringFailover[T any](ctx context.Context, isRetryable func(error) bool, try func() (T, error)) (T, error) {
	deadline := time.Now().Add(failoverTimeout)
	for attempts := 1; ; attempts++ {
		result, err := try()
		isExhausted := attempts >= minFailoverAttempts && time.Now().After(deadline)
		if err == nil || !isRetryable(err) || isExhausted {
			return result, err
		}
		if err := sleep.For(ctx, failoverRetryInterval); err != nil {
			return result, err
		}
	}
}

// retryUntilTopicIsKnown calls try for a topic that is known to exist, until the brokers that lag behind know it too.
func retryUntilTopicIsKnown[T any](ctx context.Context, try func() (T, error)) (T, error) {
	return retryDuringFailover(ctx, func(err error) bool { return errors.Is(err, kerr.UnknownTopicOrPartition) }, try)
}

// isFailoverError reports whether the loss of a broker or a change of leaders can cause an error. Kafka calls a missing
// topic retriable too, but it usually means that the name is wrong.
func isFailoverError(err error) bool {
	// The client doesn't export its error for a leader that has left the list of brokers.
	isBrokerGone := strings.Contains(err.Error(), "unknown broker")
	isConnectionLost := isDialError(err) || errors.Is(err, io.EOF) || kgo.IsRetryableBrokerErr(err)
	return isBrokerGone || isConnectionLost || kerr.IsRetriable(err) && !errors.Is(err, kerr.UnknownTopicOrPartition)
}
