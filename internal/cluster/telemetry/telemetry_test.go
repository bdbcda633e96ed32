package telemetry

import (
	"context"
	"crypto/tls"
	"io"
	"log/slog"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/cluster/identity"
)

// serve serves on free ports until the test ends.
func serve(t *testing.T, reloader *identity.Reloader) *Server {
	t.Helper()
	s, err := Listen(Addresses{Metrics: "127.0.0.1:0", Profiles: "127.0.0.1:0"}, reloader, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- s.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := <-ended; err != nil {
			t.Error(err)
		}
	})
	return s
}

// get returns a response's status and body. The status is 0 if the request failed.
func get(t *testing.T, url string, as *tls.Config) (int, string) {
	t.Helper()
	client := http.Client{Transport: &http.Transport{TLSClientConfig: as, DisableKeepAlives: true}}
	answer, err := client.Get(url)
	if err != nil {
		return 0, err.Error()
	}
	defer answer.Body.Close()
	text, err := io.ReadAll(answer.Body)
	if err != nil {
		t.Fatal(err)
	}
	return answer.StatusCode, string(text)
}

func TestNothingElseIsServed(t *testing.T) {
	s := serve(t, nil)
	metrics, profiles := "http://"+s.MetricsAddr(), "http://"+s.ProfilesAddr()
	for url, want := range map[string]int{
		metrics + "/metrics": 200, metrics + "/": 404, metrics + "/debug/pprof/": 404,
		profiles + "/debug/pprof/heap": 200, profiles + "/debug/pprof/": 200, profiles + "/debug/pprof/cmdline": 404, profiles + "/metrics": 404,
	} {
		if got, text := get(t, url, nil); got != want {
			t.Errorf("%s: %d, and not %d: %s", url, got, want, text)
		}
	}
}

// With TLS, only clients with a certificate from the same CA can read metrics.
func TestMetricsRequireACertificate(t *testing.T) {
	reloaderOf := func(dir string) *identity.Reloader {
		if err := identity.MakeCA(dir, time.Hour); err != nil {
			t.Fatal(err)
		}
		files, err := identity.Issue(dir, "w", []identity.Role{identity.Worker}, nil, time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		reloader, err := identity.Open(files)
		if err != nil {
			t.Fatal(err)
		}
		return reloader
	}
	own, other := reloaderOf(t.TempDir()), reloaderOf(t.TempDir())
	at := serve(t, own).MetricsAddr()
	if got, text := get(t, "https://"+at+"/metrics", own.Client(identity.Worker)); got != 200 || !strings.Contains(text, "\nmillrace_certificate_expiry_timestamp_seconds ") {
		t.Errorf("%d: %s", got, text)
	}
	stranger := other.Client()
	stranger.VerifyConnection = nil
	for who, as := range map[string]*tls.Config{"nobody": {InsecureSkipVerify: true}, "a stranger": stranger} {
		if got, text := get(t, "https://"+at+"/metrics", as); got != 0 {
			t.Errorf("%s reads %s", who, text)
		}
	}
	if got, text := get(t, "http://"+at+"/metrics", nil); got == 200 {
		t.Errorf("without TLS one reads %s", text)
	}
}

func TestCheckRejectsExposedAddresses(t *testing.T) {
	for _, c := range []struct {
		at            Addresses
		tls, insecure bool
		fault         string
	}{
		{at: Addresses{}},
		{at: Addresses{Metrics: "127.0.0.1:1", Profiles: "[::1]:1"}},
		{at: Addresses{Metrics: ":1"}, fault: "--metrics :1 lets anyone"},
		{at: Addresses{Metrics: "0.0.0.0:1"}, tls: true},
		{at: Addresses{Profiles: "0.0.0.0:1"}, tls: true, fault: "--pprof 0.0.0.0:1 lets anyone"},
		{at: Addresses{Metrics: ":1", Profiles: ":1"}, insecure: true},
		{at: Addresses{Metrics: "here"}, insecure: true, fault: `--metrics is "here"`},
	} {
		err := c.at.Check(c.tls, c.insecure)
		if (err == nil) != (c.fault == "") || err != nil && !strings.Contains(err.Error(), c.fault) {
			t.Errorf("%+v: %v", c, err)
		}
	}
}
