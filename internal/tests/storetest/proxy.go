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

// Fault says what the proxy does to a request. The zero value forwards the request unchanged.
type Fault struct {
	// Status is sent instead of the server's response, unless it is 0. Code is the cloud's error code. Status 503
	// means throttling.
	Status int
	Code   string
	// Drop closes the connection before the server sees the request. Lose closes the connection after the server
	// has answered, so the request takes effect but the response is lost.
	Drop, Lose bool
	// Cut and Stall interrupt the response's body once the number of bytes in After is sent. Cut closes the
	// connection. Stall keeps it open and sends nothing more.
	Cut, Stall bool
	After      int64
	// Answered is called after the server has answered, and before the client gets the response. It may change the
	// response.
	Answered func(*http.Response)
}

// Proxy sits in front of an emulator or a web server. It records requests, and injects faults.
type Proxy struct {
	// Endpoint is the proxy's URL.
	Endpoint string

	target    *url.URL
	bucket    string
	transport *http.Transport
	ended     context.Context // done when the test ends

	mu       sync.Mutex
	requests []*Request
	delay    time.Duration
	hook     func(Request) Fault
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
	p := &Proxy{target: u, bucket: bucket, transport: transport, ended: t.Context()}
	server := httptest.NewServer(http.HandlerFunc(p.serve))
	t.Cleanup(func() {
		server.Config.Close() // unlike server.Close, this doesn't wait for hooks
		transport.CloseIdleConnections()
	})
	p.Endpoint = server.URL
	return p
}

// Requests returns the requests since Reset, in the order of arrival. If ops are given, it returns only requests
// of those kinds.
func (p *Proxy) Requests(ops ...Op) (found []Request) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, r := range p.requests {
		if len(ops) == 0 || Is(ops...)(*r) {
			found = append(found, *r)
		}
	}
	return found
}

// Bytes returns how many bytes of objects were sent to clients since Reset.
func (p *Proxy) Bytes() (n int64) {
	for _, r := range p.Requests(Read) {
		n += r.Bytes
	}
	return n
}

// Reset forgets the requests so far.
func (p *Proxy) Reset() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.requests = nil
}

// Delay adds latency to each request.
func (p *Proxy) Delay(d time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.delay = d
}

// Hook sets a function that is called for each request before the server gets it; nil removes the function. Calls
// are concurrent, and may block. The methods Once, Hold and Gather each replace the hook.
func (p *Proxy) Hook(hook func(Request) Fault) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.hook = hook
}

// Once injects a fault into the next request that matches. The channel is closed when that request arrives.
func (p *Proxy) Once(match func(Request) bool, fault Fault) <-chan struct{} {
	arrived := make(chan struct{})
	var once sync.Once
	p.Hook(func(r Request) (f Fault) {
		if match(r) {
			once.Do(func() { f = fault; close(arrived) })
		}
		return f
	})
	return arrived
}

// Hold blocks all matching requests until release is called. The channel is closed when n requests have arrived.
func (p *Proxy) Hold(n int, match func(Request) bool) (arrived <-chan struct{}, release func()) {
	released, release := context.WithCancel(p.ended)
	full := make(chan struct{})
	p.hold(n, match, full, released.Done())
	return full, release
}

// Gather blocks matching requests until n of them wait at once. It then closes the channel and lets all requests
// pass. A client that sends fewer than n at once never gets an answer.
func (p *Proxy) Gather(n int, match func(Request) bool) <-chan struct{} {
	full := make(chan struct{})
	p.hold(n, match, full, full)
	return full
}

func (p *Proxy) hold(n int, match func(Request) bool, full chan struct{}, released <-chan struct{}) {
	var waiting atomic.Int64
	announce := sync.OnceFunc(func() { close(full) })
	p.Hook(func(r Request) Fault {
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
			return Fault{Drop: true}
		}
	})
}

func (p *Proxy) serve(w http.ResponseWriter, req *http.Request) {
	// Read the body first. Only then can the server notice that a client has gone.
	body, err := io.ReadAll(req.Body)
	if err != nil {
		panic(http.ErrAbortHandler)
	}
	r := describe(req, p.bucket)
	r.Sent = int64(len(body))
	p.mu.Lock()
	p.requests = append(p.requests, r)
	hook := p.hook
	delay := p.delay
	p.mu.Unlock()
	var f Fault
	if hook != nil {
		f = hook(*r)
	}
	time.Sleep(delay)
	switch {
	case f.Drop:
		panic(http.ErrAbortHandler)
	case f.Status != 0:
		w.Header().Set("X-Ms-Error-Code", f.Code)
		w.WriteHeader(f.Status)
		fmt.Fprintf(w, "<Error><Code>%s</Code><Message>injected fault</Message></Error>", cmp.Or(f.Code, "Injected"))
	default:
		p.forward(w, r, body, f)
	}
}

func (p *Proxy) forward(w http.ResponseWriter, r *Request, body []byte, f Fault) {
	// The clone keeps the Host header, which the request's signature covers.
	out := r.HTTP.Clone(r.HTTP.Context())
	out.URL.Scheme = p.target.Scheme
	out.URL.Host = p.target.Host
	out.Body = nil
	if len(body) > 0 {
		out.Body = io.NopCloser(bytes.NewReader(body))
	}
	resp, err := p.transport.RoundTrip(out)
	if err != nil {
		panic(http.ErrAbortHandler)
	}
	defer resp.Body.Close()
	if f.Answered != nil {
		f.Answered(resp)
	}
	if f.Lose {
		panic(http.ErrAbortHandler)
	}
	maps.Copy(w.Header(), resp.Header)
	if path, own := strings.CutPrefix(resp.Header.Get("Location"), p.target.String()); own {
		w.Header().Set("Location", p.Endpoint+path)
	}
	w.WriteHeader(resp.StatusCode)
	content := io.Reader(resp.Body)
	broken := f.Cut || f.Stall
	if broken {
		content = io.LimitReader(content, f.After)
	}
	if _, err := io.Copy(countingWriter{w, p, r}, content); err == nil && !broken {
		return
	}
	w.(http.Flusher).Flush()
	if f.Stall {
		<-r.HTTP.Context().Done()
	}
	panic(http.ErrAbortHandler)
}

// countingWriter counts bytes before it passes them to the client.
type countingWriter struct {
	to      io.Writer
	proxy   *Proxy
	request *Request
}

func (w countingWriter) Write(p []byte) (int, error) {
	w.proxy.mu.Lock()
	w.request.Bytes += int64(len(p))
	w.proxy.mu.Unlock()
	return w.to.Write(p)
}
