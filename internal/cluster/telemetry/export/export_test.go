package export

import (
	"context"
	"crypto/tls"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/cluster/telemetry"
)

// startServer serves on free ports until the test ends.
func startServer(t *testing.T, reloader *identity.CertReloader) *Server {
	t.Helper()
	s, err := Listen(telemetry.ListenAddresses{Metrics: "127.0.0.1:0", Profiles: "127.0.0.1:0"}, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- s.Run(ctx, reloader) }()
	t.Cleanup(func() {
		cancel()
		if err := <-ended; err != nil {
			t.Error(err)
		}
	})
	return s
}

// httpGet returns a response's status and body. The status is 0 if the request failed.
func httpGet(t *testing.T, url string, tlsConfig *tls.Config) (int, string) {
	t.Helper()
	client := http.Client{Transport: &http.Transport{TLSClientConfig: tlsConfig, DisableKeepAlives: true}}
	response, err := client.Get(url)
	if err != nil {
		return 0, err.Error()
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil {
		t.Fatal(err)
	}
	return response.StatusCode, string(text)
}

func TestServer_ServesOnlyMetricsAndProfiles(t *testing.T) {
	s := startServer(t, nil)
	metrics, profiles := "http://"+s.MetricsAddr(), "http://"+s.ProfilesAddr()
	for url, want := range map[string]int{
		metrics + "/metrics": 200, metrics + "/": 404, metrics + "/debug/pprof/": 404,
		profiles + "/debug/pprof/heap": 200, profiles + "/debug/pprof/": 200, profiles + "/debug/pprof/cmdline": 404, profiles + "/metrics": 404,
	} {
		if got, text := httpGet(t, url, nil); got != want {
			t.Errorf("%s: %d, and not %d: %s", url, got, want, text)
		}
	}
}

// With TLS, only clients with a certificate from the same CA can read metrics.
func TestMetrics_RequireClientCertificateUnderTLS(t *testing.T) {
	reloaderOf := func(dir string) *identity.CertReloader {
		if err := identity.CreateCA(dir, time.Hour); err != nil {
			t.Fatal(err)
		}
		files, err := identity.IssueCertificate(dir, "w", []identity.Role{identity.Worker}, nil, time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		reloader, err := identity.OpenCertReloader(files)
		if err != nil {
			t.Fatal(err)
		}
		return reloader
	}
	own, other := reloaderOf(t.TempDir()), reloaderOf(t.TempDir())
	at := startServer(t, own).MetricsAddr()
	if got, text := httpGet(t, "https://"+at+"/metrics", own.ClientTLSConfig(identity.Worker)); got != 200 || !strings.Contains(text, "\nmillrace_certificate_expiry_timestamp_seconds ") {
		t.Errorf("%d: %s", got, text)
	}
	stranger := other.ClientTLSConfig()
	stranger.VerifyConnection = nil
	for who, as := range map[string]*tls.Config{"nobody": {InsecureSkipVerify: true}, "a stranger": stranger} {
		if got, text := httpGet(t, "https://"+at+"/metrics", as); got != 0 {
			t.Errorf("%s reads %s", who, text)
		}
	}
	if got, text := httpGet(t, "http://"+at+"/metrics", nil); got == 200 {
		t.Errorf("without TLS one reads %s", text)
	}
}

func TestMetrics_CountDroppedLogLines(t *testing.T) {
	queue := telemetry.NewLogQueue(io.Discard, func(io.Writer) slog.Handler { return slog.DiscardHandler })
	defer queue.Close()
	metrics := httptest.NewRecorder()
	(&Server{logger: queue.Logger()}).metricsHandler(nil, nil).ServeHTTP(metrics, httptest.NewRequest("GET", "/metrics", nil))
	if want := "\nmillrace_log_lines_dropped_total 0\n"; !strings.Contains(metrics.Body.String(), want) {
		t.Errorf("the metrics lack %q", want)
	}
}
