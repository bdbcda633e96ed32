package web

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/must"
)

func TestSharedSite_StrangersCannotExhaustConnections(t *testing.T) {
	site := NewSharedSite(&canarySource{}, teamSecret, noLog)
	server := httptest.NewUnstartedServer(site)
	server.Listener = LimitConnections(server.Config, server.Listener, noLog)
	server.Start()
	defer server.Close()
	dial := func() net.Conn {
		c, err := net.Dial("tcp", server.Listener.Addr().String())
		must.OK(t, err)
		t.Cleanup(func() { c.Close() })
		must.OK(t, c.SetDeadline(time.Now().Add(time.Minute)))
		return c
	}
	ask := func(c net.Conn, path string, want int) net.Conn {
		t.Helper()
		fmt.Fprintf(c, "HEAD %s HTTP/1.1\r\nHost: x\r\n\r\n", path)
		got, err := http.ReadResponse(bufio.NewReader(c), &http.Request{Method: http.MethodHead})
		must.OK(t, err)
		if got.StatusCode != want {
			t.Fatalf("%s: got status %d, want %d", path, got.StatusCode, want)
		}
		return c
	}

	viewer := ask(dial(), site.RootPath(), http.StatusOK)
	silent := dial()
	for range maxSharedConnections {
		ask(dial(), "/", http.StatusUnauthorized)
	}
	if _, err := io.ReadAll(silent); err != nil {
		t.Errorf("the oldest stranger's connection was not closed: %v", err)
	}
	ask(viewer, site.RootPath(), http.StatusOK)
	ask(dial(), site.RootPath(), http.StatusOK)

	// Viewers who have left no longer count against the limit.
	for range maxSharedConnections {
		ask(dial(), "/"+teamSecret, http.StatusSeeOther).Close()
	}
}
