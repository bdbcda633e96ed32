package bucket

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"time"
)

const connectTimeout = 10 * time.Second

// connections is the HTTP transport that all buckets share. It uses HTTP/1.1 with any number of connections. On a
// single HTTP/2 connection, small and large requests would block each other.
var connections = &http.Transport{
	Proxy:               http.ProxyFromEnvironment,
	DialContext:         (&net.Dialer{Timeout: connectTimeout}).DialContext, // setting this turns HTTP/2 off
	TLSHandshakeTimeout: connectTimeout,
	MaxIdleConnsPerHost: maxRequests,
	IdleConnTimeout:     90 * time.Second,
	DisableCompression:  true,
}

// loginClient is the HTTP client that fetches access tokens. Its requests don't count against any bucket's limit
// on concurrent requests.
var loginClient = &http.Client{Transport: connections, Timeout: loginTimeout}

// CloseIdleConnections closes the connections that no request is using.
func CloseIdleConnections() { connections.CloseIdleConnections() }

// transport is an http.RoundTripper that enforces a server's budget (its limit on concurrent requests). It also
// cancels stalled requests.
type transport struct {
	server      *server
	connections *http.Transport
}

// client returns an HTTP client that follows no redirect.
func (t transport) client() *http.Client {
	return &http.Client{Transport: t, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
}

// RoundTrip implements http.RoundTripper. A request stops counting against the budget when its response begins. So
// a caller can keep any number of bodies open without blocking its own next request.
func (t transport) RoundTrip(req *http.Request) (*http.Response, error) {
	if t.server.isStore {
		return t.send(req)
	}
	round, err := t.server.budget.acquire(req.Context())
	if err != nil {
		return nil, err
	}
	resp, err := t.send(req)
	throttled := err == nil && (resp.StatusCode == http.StatusServiceUnavailable || resp.StatusCode == http.StatusTooManyRequests)
	t.server.budget.release(round, throttled)
	return resp, err
}

var errStalled = errors.New("the connection has stalled")

func (t transport) send(req *http.Request) (*http.Response, error) {
	idle := t.server.idleTimeout
	if req.Method != http.MethodGet && req.Method != http.MethodHead {
		idle *= 2 // allow more time, because the server copies or stores data before it answers
	}
	ctx, cancel := context.WithCancelCause(req.Context())
	stalled := time.AfterFunc(idle, func() { cancel(errStalled) })
	req = req.WithContext(ctx)
	if req.ContentLength > 0 {
		req.Body = requestBody{req.Body, stalled, idle}
	}
	resp, err := t.connections.RoundTrip(req)
	stalled.Stop()
	if err != nil {
		cancel(nil)
		return nil, err
	}
	t.server.answered.Store(true)
	resp.Body = responseBody{resp.Body, stalled, idle, cancel}
	return resp, nil
}

// requestBody wraps the body of a request. It restarts the timer that detects stalls whenever the connection reads
// more of the body.
type requestBody struct {
	io.ReadCloser
	stalled *time.Timer
	idle    time.Duration
}

func (b requestBody) Read(p []byte) (int, error) {
	b.stalled.Reset(b.idle)
	return b.ReadCloser.Read(p)
}

// responseBody runs the stall timer only during Read, so that a slow caller doesn't look like a stalled server.
type responseBody struct {
	body    io.ReadCloser
	stalled *time.Timer
	idle    time.Duration
	cancel  context.CancelCauseFunc
}

func (b responseBody) Read(p []byte) (int, error) {
	b.stalled.Reset(b.idle)
	defer b.stalled.Stop()
	return b.body.Read(p)
}

func (b responseBody) Close() error {
	defer b.cancel(nil)
	return b.body.Close()
}
