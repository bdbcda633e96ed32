package clients

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/storage/bucket"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// pipeServer is a server for all three clouds that is reached through in-memory connections, so that a test can use a
// simulated clock.
type pipeServer struct {
	mu sync.Mutex
	// shouldIgnore decides whether a request on the connection with the given number is left unanswered.
	shouldIgnore func(connection int, r *http.Request) bool
	connections  int
	waits        []time.Duration // how long the client has waited for each ignored request
}

// openOnPipeServer opens a bucket whose requests go to a new pipeServer.
func openOnPipeServer(t *testing.T, scheme string, isClusterStore bool) (*cloudBucket, *pipeServer) {
	s, old := &pipeServer{}, sharedHTTPTransport
	sharedHTTPTransport = &http.Transport{MaxIdleConnsPerHost: maxConcurrentRequests, DialContext: s.dial}
	t.Cleanup(func() { sharedHTTPTransport.CloseIdleConnections(); sharedHTTPTransport = old })
	setFakeCredentials(t)
	b := open(t, scheme+"://bucket?endpoint=http://127.0.0.1").(*cloudBucket)
	b.isClusterStore = isClusterStore
	return b, s
}

func (s *pipeServer) dial(context.Context, string, string) (net.Conn, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.connections++
	client, server := net.Pipe()
	go s.serve(s.connections, server)
	return client, nil
}

func (s *pipeServer) serve(connection int, conn net.Conn) {
	defer conn.Close()
	for in := bufio.NewReader(conn); ; {
		r, err := http.ReadRequest(in)
		if err != nil {
			return
		}
		io.Copy(io.Discard, r.Body) //nolint:errcheck // the client would notice

		s.mu.Lock()
		isIgnored := s.shouldIgnore != nil && s.shouldIgnore(connection, r)
		s.mu.Unlock()
		if isIgnored {
			start := time.Now()
			in.ReadByte() //nolint:errcheck // it returns when the client closes the connection
			s.mu.Lock()
			defer s.mu.Unlock()
			s.waits = append(s.waits, time.Since(start).Truncate(time.Second))
			return
		}

		time.Sleep(time.Millisecond) // concurrent requests overlap, and so need their own connections
		w := httptest.NewRecorder()
		switch query := r.URL.Query(); {
		case query.Has("prefix") && strings.HasPrefix(r.URL.Path, "/storage/"):
			fmt.Fprint(w, "{}")
		case query.Has("prefix"), query.Has("uploads"), query.Has("uploadId"):
			fmt.Fprint(w, "<R><UploadId>1</UploadId><Bucket>bucket</Bucket></R>")
		case r.Method == http.MethodGet:
			serveDigits(w, r)
		case r.Method == http.MethodDelete:
			w.WriteHeader(http.StatusNoContent)
		case r.Header.Get("X-Ms-Version") != "":
			w.WriteHeader(http.StatusCreated)
		}
		resp := w.Result()
		resp.ContentLength = int64(w.Body.Len())
		resp.Write(conn) //nolint:errcheck // the client would notice
	}
}

// ignoreNext leaves the next n requests that match unanswered.
func (s *pipeServer) ignoreNext(n int, match func(*http.Request) bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.shouldIgnore = func(_ int, r *http.Request) bool {
		if match(r) {
			n--
		}
		return match(r) && n >= 0
	}
}

// wantWaits checks how many whole seconds the client has waited for each ignored request since the last call.
func (s *pipeServer) wantWaits(t *testing.T, what string, seconds ...int) {
	t.Helper()
	synctest.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	if !slices.EqualFunc(s.waits, seconds, func(got time.Duration, want int) bool { return got == time.Duration(want)*time.Second }) {
		t.Errorf("%s: the client waited for %v, want %v seconds", what, s.waits, seconds)
	}
	s.waits = nil
}

func anyRequest(*http.Request) bool { return true }

func TestClusterStore_RepeatsUnansweredRequestsEarly(t *testing.T) {
	for _, scheme := range storetest.Schemes {
		synctest.Test(t, func(t *testing.T) {
			b, server := openOnPipeServer(t, scheme, true)
			for name, request := range map[string]func(){
				"create": func() { must.OK(t, b.Create(t.Context(), "a", strings.NewReader("entry"))) },
				"read":   func() { wantContent(t, b, bucket.Object{Key: "a"}, 0, 2, "01") },
				"list":   func() { must.Get(listKeys(t, b, "a", "", false)) },
			} {
				server.ignoreNext(3, anyRequest)
				request()
				server.wantWaits(t, scheme+" "+name, 2, 4, 8)
			}
		})
	}
}

// A firewall has forgotten all open connections.
func TestClusterStore_RepeatsOnNewConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, server := openOnPipeServer(t, "s3", true)
		create := func() { must.OK(t, b.Create(t.Context(), "a", strings.NewReader("entry"))) }
		var group sync.WaitGroup
		for range 3 {
			group.Go(create)
		}
		group.Wait()
		synctest.Wait()

		forgotten := server.connections
		server.shouldIgnore = func(connection int, _ *http.Request) bool { return connection <= forgotten }
		create()
		server.wantWaits(t, "create", 2)
	})
}

func TestStallTimeout_IsLongerForOtherRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, server := openOnPipeServer(t, "s3", true)
		server.ignoreNext(1, anyRequest)
		must.OK(t, b.Create(t.Context(), "a", bytes.NewReader(make([]byte, 3<<20))))
		server.wantWaits(t, "a write of 3 MiB", 5)

		server.ignoreNext(1, func(r *http.Request) bool { return r.Method == http.MethodPost && r.URL.Query().Has("uploadId") })
		must.OK(t, b.Create(t.Context(), "a", bytes.NewReader(make([]byte, uploadPartBytes+1))))
		server.wantWaits(t, "the completion of an upload", 60)

		server.ignoreNext(1, anyRequest)
		must.OK(t, b.Delete(t.Context(), "a"))
		server.wantWaits(t, "a deletion", 60)

		b.isClusterStore = false
		server.ignoreNext(1, anyRequest)
		wantContent(t, b, bucket.Object{Key: "a"}, 0, 2, "01")
		server.wantWaits(t, "a read of a job's input", 30)
	})
}
