// Package telemetry lets others watch a process from outside: figures for Prometheus,
// profiles, and traces by OpenTelemetry. Where they are served and sent, who may read them,
// and what that may cost is decided here. Which figures and spans there are is decided by
// those who know them.
package telemetry

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"golang.org/x/sync/errgroup"

	"github.com/millrace/millrace/connlimit"
	"github.com/millrace/millrace/identity"
)

// Addresses are where a process is watched, each HOST:PORT; a port of 0 is chosen. What is
// empty is not served.
type Addresses struct {
	// Metrics is where Prometheus reads /metrics: by HTTPS from who shows a certificate of
	// the fleet's CA, where the process has one itself, and else by HTTP.
	Metrics string
	// Profiles is where Go's profiles are, by HTTP.
	Profiles string
}

// What a reader is held to.
const (
	maxReaders     = 16 // requests to one address at a time
	maxHandshakes  = 32 // connections to one address that have sent no request yet
	maxHeaderBytes = 16 << 10
	requestWithin  = 5 * time.Second
	idleWithin     = 2 * time.Minute
	// answerWithin is how long an answer may take, beside the time that its reader asks a
	// profile to go on for.
	answerWithin = 10 * time.Second
)

// Check says what strangers could read, unless insecure says that it is meant.
func (a Addresses) Check(hasTLS, insecure bool) error {
	var faults []error
	for _, at := range []struct {
		flag, address, shows, instead string
		safe                          bool
	}{
		{"--metrics", a.Metrics, "how the fleet is", "give --tls-cert, --tls-key and --tls-ca, or listen on 127.0.0.1", hasTLS},
		{"--pprof", a.Profiles, "what the process does, and slow it down", "listen on 127.0.0.1", false},
	} {
		if at.address == "" {
			continue
		}
		if _, _, err := net.SplitHostPort(at.address); err != nil {
			faults = append(faults, fmt.Errorf("%s is %q; it must be HOST:PORT, an IPv6 address in brackets", at.flag, at.address))
		} else if !at.safe && !insecure && !identity.IsLocal(at.address) {
			faults = append(faults, fmt.Errorf("%s %s lets everybody who reaches it see %s: %s, or say that it is meant with --insecure",
				at.flag, at.address, at.shows, at.instead))
		}
	}
	return errors.Join(faults...)
}

// Server serves what others watch a process by.
type Server struct {
	keeper            *identity.Keeper // nil without TLS
	log               *slog.Logger
	metrics, profiles net.Listener // nil where there is none
}

// Listen binds the addresses, which have passed Check. Keeper has the process's certificate;
// nil without TLS.
func Listen(a Addresses, keeper *identity.Keeper, log *slog.Logger) (*Server, error) {
	s := &Server{keeper: keeper, log: log}
	var errMetrics, errProfiles error
	s.metrics, errMetrics = listen("--metrics", a.Metrics)
	s.profiles, errProfiles = listen("--pprof", a.Profiles)
	if err := errors.Join(errMetrics, errProfiles); err != nil {
		s.Close()
		return nil, err
	}
	if a.Check(keeper != nil, false) != nil {
		log.Warn("strangers can watch this process, as --insecure says", "metrics", s.MetricsAddr(), "pprof", s.ProfilesAddr())
	}
	return s, nil
}

func listen(flag, address string) (net.Listener, error) {
	if address == "" {
		return nil, nil
	}
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", flag, err)
	}
	return listener, nil
}

// Close gives back the addresses.
func (s *Server) Close() {
	for _, listener := range []net.Listener{s.metrics, s.profiles} {
		if listener != nil {
			listener.Close()
		}
	}
}

// MetricsAddr is where the figures are, HOST:PORT; empty where there are none.
func (s *Server) MetricsAddr() string { return addressOf(s.metrics) }

// ProfilesAddr is where the profiles are, HOST:PORT; empty where there are none.
func (s *Server) ProfilesAddr() string { return addressOf(s.profiles) }

func addressOf(l net.Listener) string {
	if l == nil {
		return ""
	}
	return l.Addr().String()
}

// Run serves the figures, and the profiles, until ctx ends, and returns then. It is called
// once.
func (s *Server) Run(ctx context.Context, figures ...prometheus.Collector) error {
	var serving errgroup.Group
	if s.metrics != nil {
		serving.Go(func() error { return s.serve(ctx, s.metrics, s.keeper, s.figures(figures)) })
	}
	if s.profiles != nil {
		serving.Go(func() error { return s.serve(ctx, s.profiles, nil, profiles()) })
	}
	err := serving.Wait()
	<-ctx.Done()
	return err
}

// serve serves HTTP, or HTTPS if there is a keeper.
func (s *Server) serve(ctx context.Context, at net.Listener, keeper *identity.Keeper, what http.Handler) error {
	limited := connlimit.Listen(at, maxHandshakes, maxReaders, s.log)
	if at = limited; keeper != nil {
		at = tls.NewListener(at, keeper.Server())
	}
	server := &http.Server{
		Handler: what, ReadTimeout: requestWithin, WriteTimeout: answerWithin, IdleTimeout: idleWithin, MaxHeaderBytes: maxHeaderBytes,
		ErrorLog: slog.NewLogLogger(s.log.Handler(), slog.LevelDebug), // of strangers, mostly
		ConnState: func(c net.Conn, state http.ConnState) {
			switch state {
			case http.StateActive:
				limited.Admit(c.RemoteAddr(), connlimit.Host(c.RemoteAddr()), maxReaders)
			case http.StateClosed:
				limited.Closed(c.RemoteAddr())
			}
		},
	}
	server.SetKeepAlivesEnabled(false) // who was thrown out is let in no more
	defer context.AfterFunc(ctx, func() { server.Close() })()
	if err := server.Serve(at); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// figures serves those that are given, and those that every process has.
func (s *Server) figures(given []prometheus.Collector) http.Handler {
	registry := prometheus.NewRegistry()
	registry.MustRegister(given...)
	registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	if s.keeper != nil {
		registry.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "millrace_certificate_expiry_timestamp_seconds", Help: "When the process's own certificate ends, in seconds since 1970.",
		}, func() float64 { return float64(s.keeper.Expires().Unix()) }))
	}
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	if s.keeper != nil {
		return s.keeper.Bans().Guard(mux)
	}
	return mux
}

// profiles serves Go's profiles, but not the process's command line.
func profiles() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /debug/pprof/", pprof.Index)
	mux.HandleFunc("GET /debug/pprof/cmdline", http.NotFound)
	mux.HandleFunc("GET /debug/pprof/profile", pprof.Profile)
	mux.HandleFunc("GET /debug/pprof/trace", pprof.Trace)
	return mux
}
