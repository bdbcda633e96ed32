package bucket

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/millrace/millrace/internal/base/linkwait"
	"github.com/millrace/millrace/internal/base/location"
)

const (
	firstBackoff = 100 * time.Millisecond
	maxBackoff   = 5 * time.Second
	// fewTries is the number of attempts for a request to a cluster's store, or to a server that has never
	// answered. The pauses between these attempts add up to at most 1.5 s. All other requests are retried until
	// retryTime has passed, and their failures are logged.
	fewTries    = 5
	retryTime   = time.Minute
	idleTimeout = 30 * time.Second
	logInterval = 15 * time.Second
)

var logger atomic.Pointer[slog.Logger]

// SetLogger sets the logger for warnings about requests that keep failing.
func SetLogger(l *slog.Logger) { logger.Store(l) }

// server is the state that all requests to one bucket or web server share.
type server struct {
	location               location.Location
	isStore                bool
	retryTime, idleTimeout time.Duration

	budget   budget
	answered atomic.Bool // a response has arrived, so the address is right
	warnings rate.Sometimes
}

func newServer(l location.Location, isStore bool) *server {
	return &server{
		location: l, isStore: isStore, retryTime: retryTime, idleTimeout: idleTimeout,
		budget: budget{limit: maxRequests}, warnings: rate.Sometimes{Interval: logInterval},
	}
}

// retry runs a request, and repeats it after transient failures, with exponential backoff and jitter. If it fails,
// it returns either an *Error that names the key, or the context's error.
func (s *server) retry(ctx context.Context, key string, request func() error) error {
	// Measure the time that is spent waiting for the bucket. Skip a cluster's store, because the worker measures
	// requests to its store separately.
	if !s.isStore {
		defer linkwait.On(ctx, linkwait.Bucket)()
	}
	var firstFailure time.Time
	for try, backoff := 1, firstBackoff; ctx.Err() == nil; try, backoff = try+1, min(2*backoff, maxBackoff) {
		err := request()
		if err == nil {
			return nil
		} else if ctx.Err() != nil {
			break
		}
		if try == 1 {
			firstFailure = time.Now()
		}
		f := classify(err)
		spent := time.Since(firstFailure)
		prolonged := try >= fewTries || spent >= connectTimeout
		switch {
		case f.class != transient && f.class != unreachable:
			return s.report(key, f)
		case f.class == unreachable && prolonged && !s.answered.Load():
			address := "address"
			if service, ok := services[s.location.Scheme]; ok {
				address = "endpoint (" + service.endpointVariable + ")"
			}
			return s.report(key, &failure{class: badSetup, text: "the server can't be reached (" + f.text + "): check its " + address + " and the network"})
		case s.isStore && try == fewTries, spent >= s.retryTime:
			return s.report(key, &failure{class: transient, text: fmt.Sprintf("the server is unavailable after %d tries (%s)", try, f.text)})
		case prolonged:
			s.warn(s.report(key, f))
		}
		sleep(ctx, rand.N(backoff))
	}
	return ctx.Err()
}

func (s *server) warn(err error) {
	if log := logger.Load(); log != nil {
		s.warnings.Do(func() { log.Warn("a request keeps failing, and is retried", "error", err) })
	}
}

// sleep waits for the duration d, or until ctx ends.
func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}
