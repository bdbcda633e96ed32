package storetest

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// This file is an HTTP proxy through which a test observes and disturbs a client's requests. For each request, serve
// records it, calls the fault hook, and waits for the configured delay. The hook's Fault then decides whether the
// request is dropped, rejected or forwarded, and so do the rules in cloud_rules.go. Panicking with http.ErrAbortHandler
// is how a handler closes its connection.

// Fault specifies what the proxy does to a request. The zero value forwards the request unchanged.
type Fault struct {
	// HTTPStatus is sent instead of the server's response, unless it is 0. ErrorCode is the cloud's error code. Status
	// 503 means throttling.
	HTTPStatus int
	ErrorCode  string
	// DropRequest closes the connection before the server sees the request. DropResponse closes the connection after
	// the server has responded, so the request takes effect but the response is lost.
	DropRequest, DropResponse bool
	// TruncateBody and StallBody interrupt the response's body once AfterBytes bytes are sent. TruncateBody closes the
	// connection, whereas StallBody keeps it open and sends nothing more.
	TruncateBody, StallBody bool
	AfterBytes              int64
	// OnResponse is called after the server has responded, and before the client gets the response. It may change the
	// response.
	OnResponse func(*http.Response)
}

// Proxy sits in front of an emulator or a web server. It records requests, and injects faults.
type Proxy struct {
	// Endpoint is the proxy's URL.
	Endpoint string

	target    *url.URL
	bucket    string
	transport *http.Transport
	testCtx   context.Context // done when the test ends
	// directories is nil unless the proxy belongs to a Bucket on Azure.
	directories *lastingDirectories

	mu           sync.Mutex
	requests     []*Request
	requestDelay time.Duration
	faultHook    func(Request) Fault
}

// NewProxy starts a proxy for a web server's URL. It stops with the test.
func NewProxy(t testing.TB, target string) *Proxy { return newProxy(t, target, "") }

func newProxy(t testing.TB, target, bucket string) *Proxy {
	t.Helper()
	u, err := url.Parse(target)
	if err != nil {
		t.Fatal(err)
	}

	// Close idle connections early. Azurite closes them after 5 s, which would break a request now and then.
	transport := &http.Transport{DisableCompression: true, MaxIdleConnsPerHost: 256, IdleConnTimeout: 2 * time.Second}
	p := &Proxy{target: u, bucket: bucket, transport: transport, testCtx: t.Context()}
	server := httptest.NewServer(http.HandlerFunc(p.serve))
	t.Cleanup(func() {
		server.Config.Close() // unlike server.Close, this doesn't wait for hooks
		transport.CloseIdleConnections()
	})
	p.Endpoint = server.URL
	return p
}

// Requests returns the requests since ResetRequests, in the order of arrival. If ops are given, it returns only
// requests of those kinds.
func (p *Proxy) Requests(ops ...Op) (found []Request) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, r := range p.requests {
		if len(ops) == 0 || MatchOps(ops...)(*r) {
			found = append(found, *r)
		}
	}
	return found
}

// BytesRead returns how many bytes of objects were sent to clients since ResetRequests.
func (p *Proxy) BytesRead() (n int64) {
	for _, r := range p.Requests(OpRead) {
		n += r.ResponseBytes
	}
	return n
}

// ResetRequests forgets the requests so far.
func (p *Proxy) ResetRequests() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.requests = nil
}

// SetDelay adds latency to each request.
func (p *Proxy) SetDelay(d time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.requestDelay = d
}

// SetFaultHook sets a function that is called for each request before the server gets it; nil removes the function.
// Calls are concurrent, and may block. The methods InjectOnce, BlockUntilReleased and BlockUntilConcurrent each replace
// the hook.
func (p *Proxy) SetFaultHook(hook func(Request) Fault) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.faultHook = hook
}

// InjectOnce injects a fault into the next request that matches. The channel is closed when that request arrives.
func (p *Proxy) InjectOnce(match func(Request) bool, fault Fault) <-chan struct{} {
	arrived := make(chan struct{})
	var once sync.Once
	p.SetFaultHook(func(r Request) (f Fault) {
		if match(r) {
			once.Do(func() { f = fault; close(arrived) })
		}
		return f
	})
	return arrived
}

// BlockUntilReleased blocks all matching requests until release is called. The channel is closed when n requests have
// arrived.
func (p *Proxy) BlockUntilReleased(n int, match func(Request) bool) (arrived <-chan struct{}, release func()) {
	released, release := context.WithCancel(p.testCtx)
	full := make(chan struct{})
	p.blockRequests(n, match, full, released.Done())
	return full, release
}

// BlockUntilConcurrent blocks matching requests until n of them wait at once. It then closes the channel and lets all
// requests pass. A client that sends fewer than n at once never gets a response.
func (p *Proxy) BlockUntilConcurrent(n int, match func(Request) bool) <-chan struct{} {
	full := make(chan struct{})
	p.blockRequests(n, match, full, full)
	return full
}

func (p *Proxy) blockRequests(n int, match func(Request) bool, full chan struct{}, released <-chan struct{}) {
	var waiting atomic.Int64
	announce := sync.OnceFunc(func() { close(full) })
	p.SetFaultHook(func(r Request) Fault {
		if !match(r) {
			return Fault{}
		}
		if waiting.Add(1) == int64(n) {
			announce()
		}
		defer waiting.Add(-1)
		select {
		case <-released:
			return Fault{}
		case <-r.HTTP.Context().Done():
			return Fault{DropRequest: true}
		}
	})
}

func (p *Proxy) serve(w http.ResponseWriter, req *http.Request) {
	// Read the body first. Only then can the server notice that a client has gone.
	body, err := io.ReadAll(req.Body)
	if err != nil {
		panic(http.ErrAbortHandler)
	}

	r := parseRequest(req, p.bucket)
	r.RequestBytes = int64(len(body))
	p.mu.Lock()
	p.requests = append(p.requests, r)
	hook := p.faultHook
	delay := p.requestDelay
	p.mu.Unlock()

	f := checkCloudRules(r)
	if f.HTTPStatus == 0 && hook != nil {
		f = hook(*r)
	}

	time.Sleep(delay)
	switch {
	case f.DropRequest:
		panic(http.ErrAbortHandler)
	case f.HTTPStatus != 0:
		w.Header().Set("X-Ms-Error-Code", f.ErrorCode)
		w.WriteHeader(f.HTTPStatus)
		fmt.Fprintf(w, "<Error><Code>%s</Code><Message>injected fault</Message></Error>", cmp.Or(f.ErrorCode, "Injected"))
	default:
		p.forward(w, r, body, f)
	}
}

// forward sends a request to the server and relays the response, applying the faults that concern the response.
func (p *Proxy) forward(w http.ResponseWriter, r *Request, body []byte, f Fault) {
	// The clone keeps the Host header, which the request's signature covers.
	out := r.HTTP.Clone(r.HTTP.Context())
	out.URL.Scheme = p.target.Scheme
	out.URL.Host = p.target.Host
	out.Body = nil
	if len(body) > 0 {
		out.Body = io.NopCloser(bytes.NewReader(body))
	}

	resp, err := p.roundTrip(r, out)
	if err != nil {
		panic(http.ErrAbortHandler)
	}
	defer resp.Body.Close()
	if f.OnResponse != nil {
		f.OnResponse(resp)
	}
	if f.DropResponse {
		panic(http.ErrAbortHandler)
	}

	maps.Copy(w.Header(), resp.Header)
	if path, own := strings.CutPrefix(resp.Header.Get("Location"), p.target.String()); own {
		w.Header().Set("Location", p.Endpoint+path)
	}

	w.WriteHeader(resp.StatusCode)
	content := io.Reader(resp.Body)
	broken := f.TruncateBody || f.StallBody
	if broken {
		content = io.LimitReader(content, f.AfterBytes)
	}
	if _, err := io.Copy(countingWriter{w, p, r}, content); err == nil && !broken {
		return
	}

	w.(http.Flusher).Flush()
	if f.StallBody {
		<-r.HTTP.Context().Done()
	}
	panic(http.ErrAbortHandler)
}

func (p *Proxy) roundTrip(r *Request, out *http.Request) (*http.Response, error) {
	if p.directories == nil {
		return p.transport.RoundTrip(out)
	}
	return p.directories.roundTrip(r, func() (*http.Response, error) { return p.transport.RoundTrip(out) })
}

// countingWriter counts bytes before it passes them to the client.
type countingWriter struct {
	dst     io.Writer
	proxy   *Proxy
	request *Request
}

func (w countingWriter) Write(p []byte) (int, error) {
	w.proxy.mu.Lock()
	w.request.ResponseBytes += int64(len(p))
	w.proxy.mu.Unlock()
	return w.dst.Write(p)
}
