package clients

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/millrace/millrace/internal/base/doubling"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/netwait"
	"github.com/millrace/millrace/internal/base/sleep"
)

const (
	initialBackoff = 100 * time.Millisecond
	maxBackoff     = 5 * time.Second
	// quickFailAttempts is the number of attempts for a request to a cluster's store, or to a server that has never
	// responded. The pauses between these attempts add up to at most 1.5 s. All other requests are retried until
	// maxRetryDuration has passed, and their failures are logged.
	quickFailAttempts    = 5
	maxRetryDuration     = time.Minute
	idleTimeout          = 30 * time.Second
	retryWarningInterval = 15 * time.Second
)

var logger atomic.Pointer[slog.Logger]

// SetLogger sets the logger for warnings about requests that keep failing.
func SetLogger(l *slog.Logger) { logger.Store(l) }

// serverState is the state that all requests to one bucket or web server share.
type serverState struct {
	location                      location.Location
	isClusterStore                bool
	maxRetryDuration, idleTimeout time.Duration

	limiter          requestLimiter
	hasResponded     atomic.Bool // a response has arrived, so the address is right
	warningRateLimit rate.Sometimes
}

func newServerState(l location.Location, isClusterStore bool) *serverState {
	return &serverState{
		location:         l,
		isClusterStore:   isClusterStore,
		maxRetryDuration: maxRetryDuration,
		idleTimeout:      idleTimeout,
		limiter:          requestLimiter{limit: maxConcurrentRequests},
		warningRateLimit: rate.Sometimes{Interval: retryWarningInterval},
	}
}

// retry runs a request, and repeats it after transient failures, with exponential backoff and jitter. If it fails,
// it returns either an *Error that names the key, or the context's error.
func (s *serverState) retry(ctx context.Context, key string, request func() error) error {
	// Measure the time that is spent waiting for the bucket. Skip a cluster's store, because the worker measures
	// requests to its store separately.
	if !s.isClusterStore {
		defer netwait.Begin(ctx, netwait.Bucket)()
	}

	var firstFailure time.Time
	for try := 1; ctx.Err() == nil; try++ {
		err := request()
		if err == nil {
			return nil
		} else if ctx.Err() != nil {
			break
		}

		if try == 1 {
			firstFailure = time.Now()
		}
		f := classifyError(err)
		spent := time.Since(firstFailure)
		isProlonged := try >= quickFailAttempts || spent >= connectTimeout
		switch {
		case f.class != classTransient && f.class != classUnreachable:
			return s.toPublicError(key, f)
		case f.class == classUnreachable && isProlonged && !s.hasResponded.Load():
			// A server that has never responded is more likely to be misconfigured than down.
			return s.toPublicError(key, s.neverReachedFailure(f))
		case s.isClusterStore && try == quickFailAttempts, spent >= s.maxRetryDuration:
			message := fmt.Sprintf("the server is unavailable after %d tries (%s)", try, f.message)
			return s.toPublicError(key, &requestFailure{class: classTransient, message: message})
		case isProlonged:
			s.warnRetrying(s.toPublicError(key, f))
		}

		_ = sleep.For(ctx, rand.N(doubling.Delay(initialBackoff, maxBackoff, try-1)))
	}
	return ctx.Err()
}

// neverReachedFailure converts a failure to connect into advice to check the server's address.
func (s *serverState) neverReachedFailure(cause *requestFailure) *requestFailure {
	address := "address"
	if provider, ok := providersByScheme[s.location.Scheme]; ok {
		address = "endpoint (" + provider.endpointEnvVar + ")"
	}
	message := "the server can't be reached (" + cause.message + "): check its " + address + " and the network"
	return &requestFailure{class: classBadSetup, message: message}
}

func (s *serverState) warnRetrying(err error) {
	if log := logger.Load(); log != nil {
		s.warningRateLimit.Do(func() { log.Warn("a request keeps failing, and is retried", "error", err) })
	}
}
