package clients

import (
	"context"
	"io"
	"log/slog"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/storage/bucket"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestRetry_DurationDependsOnFailure(t *testing.T) {
	unknownHost := &net.OpError{Op: "dial", Err: &net.DNSError{Err: "no such host"}}
	for name, c := range map[string]struct {
		err, kind             error
		store, answered, long bool
	}{
		"throttled":      {err: classifyResponse(503, "SlowDown", ""), kind: bucket.ErrUnavailable, answered: true, long: true},
		"closed":         {err: io.EOF, kind: bucket.ErrUnavailable, long: true},
		"outage":         {err: unknownHost, kind: bucket.ErrUnavailable, answered: true, long: true},
		"wrong endpoint": {err: unknownHost, kind: bucket.ErrSetup},
		"store":          {err: io.EOF, kind: bucket.ErrUnavailable, answered: true, store: true},
	} {
		synctest.Test(t, func(t *testing.T) { // the clock is simulated
			var log strings.Builder
			SetLogger(slog.New(slog.NewTextHandler(&log, nil)))
			defer SetLogger(nil)
			s, start := newServerState(location.Parse("s3://b"), c.store), time.Now()
			s.hasResponded.Store(c.answered)
			wantError(t, s.retry(t.Context(), "a", func() error { return c.err }), c.kind, "s3://b/a")
			least, most := time.Duration(0), 1500*time.Millisecond
			if c.long {
				least, most = time.Minute, time.Minute+maxBackoff
			}
			if took := time.Since(start); took < least || took > most {
				t.Errorf("%s: gave up after %v", name, took)
			}
			if n := strings.Count(log.String(), "s3://b/a"); c.long != (n > 0) || n > 4 {
				t.Errorf("%s: logged %q", name, log.String())
			}
		})
	}
}

func TestRequestLimiter_ShrinksAndRecovers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := requestLimiter{limit: maxConcurrentRequests}
		answer := func(n int, throttled bool) {
			for range n {
				round, err := b.acquire(t.Context())
				must.OK(t, err)
				b.release(round, throttled)
			}
		}
		atOnce := func() (n int) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			for ; ; n++ {
				round, err := b.acquire(ctx)
				if err != nil {
					return n
				}
				defer b.release(round, false)
			}
		}
		if answer(20, true); atOnce() != minConcurrentRequests {
			t.Errorf("throttling leaves a budget of %v", b.limit)
		}
		if answer(bucket.DefaultConcurrency*bucket.DefaultConcurrency/2, false); atOnce() != bucket.DefaultConcurrency {
			t.Errorf("the budget recovers to %v", b.limit)
		}
	})
}
