package server

import (
	"context"
	"io"
	"net"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

func probeStatus(t *testing.T, s *Server, path string) int {
	t.Helper()
	response, err := (&http.Client{Timeout: testTimeout}).Get("http://" + s.ProbeAddr() + path)
	must.OK(t, err)
	defer response.Body.Close()
	return response.StatusCode
}

func wantProbes(t *testing.T, when string, s *Server, healthz, leader int) {
	t.Helper()
	if h, l := probeStatus(t, s, "/healthz"), probeStatus(t, s, "/leader"); h != healthz || l != leader {
		t.Errorf("%s: /healthz is %d and /leader is %d, want %d and %d", when, h, l, healthz, leader)
	}
}

func awaitLeaderProbe(t *testing.T, s *Server) {
	t.Helper()
	for ctx := testContext(t); probeStatus(t, s, "/leader") != 200; time.Sleep(10 * time.Millisecond) {
		must.OK(t, ctx.Err())
	}
}

func probedConfig(storeDir string) Config {
	c := loopbackConfig()
	c.ProbeAddr = "127.0.0.1:0"
	c.StoreURL = storeDir
	return c
}

func TestProbes_FollowFailover(t *testing.T) {
	c := probedConfig(t.TempDir())
	first, stopFirst := startServer(t, c)
	awaitLeaderProbe(t, first)
	c.JoinAddrs = []string{first.GossipAddr()}
	second, _ := startServer(t, c)

	wantProbes(t, "the leader", first, 200, 200)
	wantProbes(t, "the standby", second, 200, 503)
	for _, path := range []string{"/", "/metrics", "/debug/pprof/", "/leader/", "//healthz"} {
		if got := probeStatus(t, first, path); got != 404 {
			t.Errorf("%s is %d, want 404", path, got)
		}
	}

	stopFirst()
	awaitLeaderProbe(t, second)
}

func TestProbes_AnswerWhileStoreIsOpened(t *testing.T) {
	s := &Server{config: probedConfig(t.TempDir()).withDefaults()}
	s.config.OpenStore = func(context.Context, string) (store.Store, error) {
		wantProbes(t, "at startup", s, 200, 503)
		return nil, io.ErrUnexpectedEOF
	}
	if err := s.open(); err != io.ErrUnexpectedEOF {
		t.Errorf("got %v, want the store's error", err)
	}
	must.OK(t, s.close())
}

func TestProbes_LeaderFailsAsSoonAsShutdownBegins(t *testing.T) {
	s, err := New(probedConfig(t.TempDir()))
	must.OK(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- s.Run(ctx) }()
	awaitLeaderProbe(t, s)

	cancel()
	if checks := s.probes.checks.Load(); checks.isLeader() || checks.isHung() {
		t.Error("a stopping coordinator must neither lead nor count as hung")
	}
	must.OK(t, <-ended)
}

func TestProbes_ReportHangDespiteSilentCallers(t *testing.T) {
	s := &Server{}
	must.OK(t, s.probes.start("127.0.0.1:0", loopbackConfig().Logger))
	defer s.probes.close()
	var isHung atomic.Bool
	s.probes.checks.Store(&probeChecks{isHung: isHung.Load, isLeader: func() bool { return false }})
	for range 100 {
		conn, err := net.Dial("tcp", s.ProbeAddr())
		must.OK(t, err)
		defer conn.Close()
		io.WriteString(conn, "GET /hea") //nolint:errcheck // the server may have closed the connection
	}

	wantProbes(t, "before the hang", s, 200, 503)
	isHung.Store(true)
	wantProbes(t, "during the hang", s, 503, 503)
}
