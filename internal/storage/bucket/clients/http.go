package clients

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/internal/base/doubling"
)

const connectTimeout = 10 * time.Second

// sharedHTTPTransport is the HTTP transport that all buckets share. It uses HTTP/1.1 with any number of connections. On
// a single HTTP/2 connection, small and large requests would block each other.
var sharedHTTPTransport = &http.Transport{
	Proxy:               http.ProxyFromEnvironment,
	DialContext:         (&net.Dialer{Timeout: connectTimeout}).DialContext, // setting this turns HTTP/2 off
	TLSHandshakeTimeout: connectTimeout,
	MaxIdleConnsPerHost: maxConcurrentRequests,
	IdleConnTimeout:     90 * time.Second,
	DisableCompression:  true,
}

// loginClient is the HTTP client that fetches access tokens. Its requests don't count against any bucket's limit
// on concurrent requests.
var loginClient = &http.Client{Transport: sharedHTTPTransport, Timeout: loginTimeout}

// CloseIdleConnections implements bucket.Driver.
func (driver) CloseIdleConnections() { sharedHTTPTransport.CloseIdleConnections() }

// limitedTransport is an http.RoundTripper that enforces a server's limit on concurrent requests. It also cancels
// stalled requests.
type limitedTransport struct {
	server *serverState
	base   *http.Transport
}

// newHTTPClient returns an HTTP client that follows no redirect.
func (t limitedTransport) newHTTPClient() *http.Client {
	return &http.Client{Transport: t, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
}

// RoundTrip implements http.RoundTripper. A request stops counting against the limit when its response begins. So a
// caller can keep any number of bodies open without blocking its own next request.
func (t limitedTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	if t.server.isClusterStore {
		return t.sendWithStallTimeout(req)
	}

	generation, err := t.server.limiter.acquire(req.Context())
	if err != nil {
		return nil, err
	}
	resp, err := t.sendWithStallTimeout(req)
	throttled := err == nil && (resp.StatusCode == http.StatusServiceUnavailable || resp.StatusCode == http.StatusTooManyRequests)
	t.server.limiter.release(generation, throttled)
	return resp, err
}

var errStalled = errors.New("the connection has stalled")

const (
	// firstStoreStallTimeout is the first stall timeout of a small request to a cluster's store. Even a healthy cloud leaves
	// a request unanswered now and then, and a coordinator gives up on its store after five seconds. AWS recommends
	// repeating a small request after two seconds, and again after four more.
	firstStoreStallTimeout = 2 * time.Second
	// storeStallTimePerMiB extends that timeout for a large body, which may still be in the network's buffers.
	storeStallTimePerMiB = time.Second
)

// stallCountKey is the context key of an *atomic.Int32, which counts the requests of one operation that have stalled.
type stallCountKey struct{}

// withEarlyRetries returns the context for one operation. In a cluster's store, the operation's requests then have a
// stall timeout that starts at firstStoreStallTimeout and doubles with each stall, so that a slow server still succeeds.
//
// The server may yet carry out an abandoned request, so this suits only reads and single conditional writes. A late
// deletion could remove a new object of the same name, and completing a multipart upload may take long.
func (s *serverState) withEarlyRetries(ctx context.Context) context.Context {
	if !s.isClusterStore {
		return ctx
	}
	return context.WithValue(ctx, stallCountKey{}, new(atomic.Int32))
}

// sendWithStallTimeout sends a request, and cancels it if no bytes move for the idle timeout. A single timer covers
// sending the body, waiting for the response and reading the response, so a slow transfer may take any time.
func (t limitedTransport) sendWithStallTimeout(req *http.Request) (*http.Response, error) {
	idle := t.server.idleTimeout
	if req.Method != http.MethodGet && req.Method != http.MethodHead {
		idle *= 2 // allow more time, because the server copies or stores data before it responds
	}
	stalls, retriesEarly := req.Context().Value(stallCountKey{}).(*atomic.Int32)
	if retriesEarly {
		first := firstStoreStallTimeout + time.Duration(max(req.ContentLength, 0)>>20)*storeStallTimePerMiB
		idle = doubling.Delay(first, idle, int(stalls.Load()))
	}

	ctx, cancel := context.WithCancelCause(req.Context())
	stallTimer := time.AfterFunc(idle, func() {
		if retriesEarly {
			stalls.Add(1)
			t.base.CloseIdleConnections() // the retry needs a new connection, because the open ones may be dead too
		}
		cancel(errStalled)
	})
	req = req.WithContext(ctx)
	if req.ContentLength > 0 {
		req.Body = stallDetectingRequestBody{req.Body, stallTimer, idle}
	}

	resp, err := t.base.RoundTrip(req)
	stallTimer.Stop()
	if err != nil {
		cancel(nil)
		return nil, err
	}
	t.server.hasResponded.Store(true)
	resp.Body = stallDetectingResponseBody{resp.Body, stallTimer, idle, cancel}
	return resp, nil
}

// stallDetectingRequestBody wraps the body of a request. It restarts the timer that detects stalls whenever the
// connection reads more of the body.
type stallDetectingRequestBody struct {
	io.ReadCloser
	stallTimer  *time.Timer
	idleTimeout time.Duration
}

func (b stallDetectingRequestBody) Read(p []byte) (int, error) {
	b.stallTimer.Reset(b.idleTimeout)
	return b.ReadCloser.Read(p)
}

// stallDetectingResponseBody runs the stall timer only during Read, so that a slow caller doesn't look like a stalled
// server.
type stallDetectingResponseBody struct {
	body        io.ReadCloser
	stallTimer  *time.Timer
	idleTimeout time.Duration
	cancel      context.CancelCauseFunc
}

func (b stallDetectingResponseBody) Read(p []byte) (int, error) {
	b.stallTimer.Reset(b.idleTimeout)
	defer b.stallTimer.Stop()
	return b.body.Read(p)
}

func (b stallDetectingResponseBody) Close() error {
	defer b.cancel(nil)
	return b.body.Close()
}
