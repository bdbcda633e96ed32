// Package telemetry exposes a process's Prometheus metrics, Go profiles and OpenTelemetry
// traces. It decides where they are served or sent, who may read them, and the limits on
// readers. Other packages define the metrics and spans.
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

	"github.com/millrace/millrace/internal/base/connlimit"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// Addresses are the HOST:PORT addresses to listen on. Port 0 picks a free port. An empty
// address disables the endpoint.
type Addresses struct {
	// Metrics is the address that serves /metrics. If the process has a certificate, the endpoint uses HTTPS and
	// requires a client certificate from the cluster's CA. Otherwise it uses HTTP.
	Metrics string
	// Profiles serves /debug/pprof/ over HTTP.
	Profiles string
}

// The limits on clients.
const (
	maxReaders     = 16 // the limit on concurrent requests to one address
	maxHandshakes  = 32 // the limit on connections to one address that have sent no request yet
	maxHeaderBytes = 16 << 10
	readTimeout    = 5 * time.Second
	idleTimeout    = 2 * time.Minute
	// writeTimeout limits the time for writing a response. Package pprof extends it by the requested duration of a
	// profile.
	writeTimeout = 10 * time.Second
)

// Check validates the addresses. Unless insecure is set, it rejects an address that other
// machines could read without authentication.
func (a Addresses) Check(hasTLS, insecure bool) error {
	var errs []error
	for _, at := range []struct {
		flag, address, exposes, fix string
		safe                        bool
	}{
		{"--metrics", a.Metrics, "the cluster's metrics", "give --tls-cert, --tls-key and --tls-ca, or listen on 127.0.0.1", hasTLS},
		{"--pprof", a.Profiles, "the process's profiles and slow it down", "listen on 127.0.0.1", false},
	} {
		if at.address == "" {
			continue
		}
		if _, _, err := net.SplitHostPort(at.address); err != nil {
			errs = append(errs, fmt.Errorf("%s is %q; it must be HOST:PORT, an IPv6 address in brackets", at.flag, at.address))
		} else if !at.safe && !insecure && !identity.IsLocal(at.address) {
			errs = append(errs, fmt.Errorf("%s %s lets anyone who can reach it read %s: %s, or accept the risk with --insecure",
				at.flag, at.address, at.exposes, at.fix))
		}
	}
	return errors.Join(errs...)
}

// Server serves metrics and profiles.
type Server struct {
	reloader          *identity.Reloader // nil without TLS
	log               *slog.Logger
	metrics, profiles net.Listener // nil if disabled
}

// Listen binds the addresses, which must have passed Check. The keeper holds the process's
// certificate, and is nil without TLS.
func Listen(a Addresses, reloader *identity.Reloader, log *slog.Logger) (*Server, error) {
	s := &Server{reloader: reloader, log: log}
	var errMetrics, errProfiles error
	s.metrics, errMetrics = listen("--metrics", a.Metrics)
	s.profiles, errProfiles = listen("--pprof", a.Profiles)
	if err := errors.Join(errMetrics, errProfiles); err != nil {
		s.Close()
		return nil, err
	}
	if a.Check(reloader != nil, false) != nil {
		log.Warn("metrics or profiles are served without authentication (--insecure)", "metrics", s.MetricsAddr(), "pprof", s.ProfilesAddr())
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

// Close closes the listeners.
func (s *Server) Close() {
	for _, listener := range []net.Listener{s.metrics, s.profiles} {
		if listener != nil {
			listener.Close()
		}
	}
}

// MetricsAddr returns the bound HOST:PORT of the metrics, or "" if they are disabled.
func (s *Server) MetricsAddr() string { return addressOf(s.metrics) }

// ProfilesAddr returns the bound HOST:PORT of the profiles, or "" if they are disabled.
func (s *Server) ProfilesAddr() string { return addressOf(s.profiles) }

func addressOf(l net.Listener) string {
	if l == nil {
		return ""
	}
	return l.Addr().String()
}

// Run serves the metrics and profiles until ctx ends. Call it only once.
func (s *Server) Run(ctx context.Context, metrics ...prometheus.Collector) error {
	var serving errgroup.Group
	if s.metrics != nil {
		serving.Go(func() error { return s.serve(ctx, s.metrics, s.reloader, s.metricsHandler(metrics)) })
	}
	if s.profiles != nil {
		serving.Go(func() error { return s.serve(ctx, s.profiles, nil, profilesHandler()) })
	}
	err := serving.Wait()
	<-ctx.Done()
	return err
}

// serve serves HTTPS with the certificate that keeper holds, or plain HTTP if keeper is nil.
func (s *Server) serve(ctx context.Context, at net.Listener, reloader *identity.Reloader, handler http.Handler) error {
	limited := connlimit.Listen(at, maxHandshakes, maxReaders, s.log)
	at = limited
	if reloader != nil {
		at = tls.NewListener(at, reloader.Server())
	}
	server := &http.Server{
		Handler: handler, ReadTimeout: readTimeout, WriteTimeout: writeTimeout, IdleTimeout: idleTimeout, MaxHeaderBytes: maxHeaderBytes,
		// Log at debug level, because most of these errors are failed handshakes.
		ErrorLog: slog.NewLogLogger(s.log.Handler(), slog.LevelDebug),
		ConnState: func(c net.Conn, state http.ConnState) {
			switch state {
			case http.StateActive:
				limited.Admit(c.RemoteAddr(), connlimit.Host(c.RemoteAddr()), maxReaders)
			case http.StateClosed:
				limited.Closed(c.RemoteAddr())
			}
		},
	}
	// Force a new handshake for each request, so that the client's certificate is checked every time.
	server.SetKeepAlivesEnabled(false)
	defer context.AfterFunc(ctx, func() { server.Close() })()
	if err := server.Serve(at); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// metricsHandler serves the given metrics and the standard metrics of a process.
func (s *Server) metricsHandler(given []prometheus.Collector) http.Handler {
	registry := prometheus.NewRegistry()
	registry.MustRegister(given...)
	registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	if s.reloader != nil {
		registry.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "millrace_certificate_expiry_timestamp_seconds", Help: "When the process's own certificate expires, in seconds since 1970.",
		}, func() float64 { return float64(s.reloader.Expires().Unix()) }))
	}
	if h, ok := s.log.Handler().(queueHandler); ok {
		registry.MustRegister(h.queue.metric())
	}
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	if s.reloader != nil {
		return s.reloader.Bans().Guard(mux)
	}
	return mux
}

// profilesHandler serves Go's profiles. It hides the command line, which may hold secrets.
func profilesHandler() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /debug/pprof/", pprof.Index)
	mux.HandleFunc("GET /debug/pprof/cmdline", http.NotFound)
	mux.HandleFunc("GET /debug/pprof/profile", pprof.Profile)
	mux.HandleFunc("GET /debug/pprof/trace", pprof.Trace)
	return mux
}
