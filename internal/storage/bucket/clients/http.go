package clients

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"time"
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

// sendWithStallTimeout sends a request, and cancels it if no bytes move for the idle timeout. A single timer covers
// sending the body, waiting for the response and reading the response, so a slow transfer may take any time.
func (t limitedTransport) sendWithStallTimeout(req *http.Request) (*http.Response, error) {
	idle := t.server.idleTimeout
	if req.Method != http.MethodGet && req.Method != http.MethodHead {
		idle *= 2 // allow more time, because the server copies or stores data before it responds
	}

	ctx, cancel := context.WithCancelCause(req.Context())
	stallTimer := time.AfterFunc(idle, func() { cancel(errStalled) })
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
