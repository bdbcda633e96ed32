// Package export serves a process's Prometheus metrics and Go profiles, and sends its traces. It decides the limits
// on readers. Its libraries add handlers to http.DefaultServeMux and a compressor to gRPC, so no package that a
// user's program links for worker.Run may import it.
package export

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
	"github.com/millrace/millrace/internal/cluster/telemetry"
)

// The limits on clients.
const (
	maxConcurrentRequests = 16 // the limit on concurrent requests to one address
	maxPendingHandshakes  = 32 // the limit on connections to one address that have sent no request yet
	maxHeaderBytes        = 16 << 10
	readTimeout           = 5 * time.Second
	idleTimeout           = 2 * time.Minute
	// writeTimeout limits the time for writing a response. Package pprof extends it by the requested duration of a
	// profile.
	writeTimeout = 10 * time.Second
)

// Server serves metrics and profiles.
type Server struct {
	addresses                         telemetry.ListenAddresses
	logger                            *slog.Logger
	metricsListener, profilesListener net.Listener // nil if disabled
}

// Listen binds the addresses, which must have passed their Check.
func Listen(a telemetry.ListenAddresses, log *slog.Logger) (*Server, error) {
	s := &Server{addresses: a, logger: log}
	var errMetrics, errProfiles error
	s.metricsListener, errMetrics = listenIfEnabled("--metrics", a.Metrics)
	s.profilesListener, errProfiles = listenIfEnabled("--pprof", a.Profiles)
	if err := errors.Join(errMetrics, errProfiles); err != nil {
		s.Close()
		return nil, err
	}
	return s, nil
}

// listenIfEnabled returns a nil listener if the address is empty.
func listenIfEnabled(flag, address string) (net.Listener, error) {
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
	for _, listener := range []net.Listener{s.metricsListener, s.profilesListener} {
		if listener != nil {
			listener.Close()
		}
	}
}

// MetricsAddr returns the bound HOST:PORT of the metrics, or "" if they are disabled.
func (s *Server) MetricsAddr() string { return listenerAddress(s.metricsListener) }

// ProfilesAddr returns the bound HOST:PORT of the profiles, or "" if they are disabled.
func (s *Server) ProfilesAddr() string { return listenerAddress(s.profilesListener) }

func listenerAddress(l net.Listener) string {
	if l == nil {
		return ""
	}
	return l.Addr().String()
}

// Run serves the metrics and profiles until ctx ends. Call it only once. The reloader holds the process's
// certificate, and is nil without TLS.
func (s *Server) Run(ctx context.Context, reloader *identity.CertReloader, metrics ...prometheus.Collector) error {
	// Find out whether the addresses passed their Check only because of --insecure.
	hasTLS := reloader != nil
	if err := s.addresses.Check(hasTLS, false /* insecure */); err != nil {
		s.logger.Warn("metrics or profiles are served without authentication (--insecure)", "metrics", s.MetricsAddr(), "pprof", s.ProfilesAddr())
	}

	var serving errgroup.Group
	if s.metricsListener != nil {
		serving.Go(func() error {
			return ServeHTTP(ctx, s.metricsListener, reloader, s.metricsHandler(reloader, metrics), s.logger)
		})
	}
	if s.profilesListener != nil {
		serving.Go(func() error { return ServeHTTP(ctx, s.profilesListener, nil, profilesHandler(), s.logger) })
	}
	err := serving.Wait()
	<-ctx.Done() // even if both endpoints are disabled
	return err
}

// ServeHTTP serves HTTPS with the certificate that reloader holds, or plain HTTP if reloader is nil, until ctx ends. It
// limits the number of connections, and how long each may take.
func ServeHTTP(ctx context.Context, listener net.Listener, reloader *identity.CertReloader, handler http.Handler, log *slog.Logger) error {
	limited := connlimit.Listen(listener, maxPendingHandshakes, maxConcurrentRequests, log)
	listener = limited
	if reloader != nil {
		listener = tls.NewListener(listener, reloader.ServerTLSConfig())
	}

	server := &http.Server{
		Handler:        handler,
		ReadTimeout:    readTimeout,
		WriteTimeout:   writeTimeout,
		IdleTimeout:    idleTimeout,
		MaxHeaderBytes: maxHeaderBytes,
		// Log at debug level, because most of these errors are failed handshakes.
		ErrorLog: slog.NewLogLogger(log.Handler(), slog.LevelDebug),
		ConnState: func(c net.Conn, state http.ConnState) {
			switch state {
			case http.StateActive:
				limited.Admit(c.RemoteAddr(), connlimit.HostWithoutPort(c.RemoteAddr()), maxConcurrentRequests)
			case http.StateClosed:
				limited.RecordClosed(c.RemoteAddr())
			}
		},
	}

	// Force a new handshake for each request, so that the client's certificate is checked every time.
	server.SetKeepAlivesEnabled(false)

	stopWatching := context.AfterFunc(ctx, func() { server.Close() })
	defer stopWatching()
	if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// metricsHandler serves the given metrics and the standard metrics of a process.
func (s *Server) metricsHandler(reloader *identity.CertReloader, extraCollectors []prometheus.Collector) http.Handler {
	registry := prometheus.NewRegistry()
	registry.MustRegister(extraCollectors...)
	registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	if reloader != nil {
		registry.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "millrace_certificate_expiry_timestamp_seconds",
			Help: "When the process's own certificate expires, in seconds since 1970.",
		}, func() float64 { return float64(reloader.ExpiresAt().Unix()) }))
	}
	if queue := telemetry.QueueFromLogger(s.logger); queue != nil {
		registry.MustRegister(prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "millrace_log_lines_dropped_total",
			Help: "Log lines that were dropped, because the log's reader was too slow.",
		}, func() float64 { return float64(queue.DroppedLineCount()) }))
	}

	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	if reloader != nil {
		return reloader.Bans().RejectBannedPeers(mux)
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
