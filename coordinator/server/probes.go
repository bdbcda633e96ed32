package server

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"sync/atomic"

	"github.com/millrace/millrace/internal/cluster/telemetry/export"
)

// probeServer answers the HTTP probes of a supervisor or load balancer that has no client certificate. Because callers
// are not authenticated, each of its two paths reveals only one bit.
//
// It starts before the store is opened and stops last, so that a supervisor doesn't restart a coordinator that is
// merely waiting for its store.
type probeServer struct {
	addr   string
	stop   func()
	checks atomic.Pointer[probeChecks] // nil until the coordinator runs
}

// probeChecks reports the state of a running coordinator. The functions must not block.
type probeChecks struct{ isHung, isLeader func() bool }

// start serves the probes at an address until close is called. It does nothing if the address is empty.
func (p *probeServer) start(address string, logger *slog.Logger) error {
	if address == "" {
		return nil
	}
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return fmt.Errorf("--probe-listen: %w", err)
	}
	p.addr = listener.Addr().String()

	ctx, cancel := context.WithCancel(context.Background())
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		if err := export.ServeHTTP(ctx, listener, nil, p, logger); err != nil {
			logger.Error("probes are no longer served", "error", err)
		}
	}()
	p.stop = func() {
		cancel()
		<-stopped
	}
	return nil
}

func (p *probeServer) close() {
	if p.stop != nil {
		p.stop()
	}
}

// ServeHTTP answers a probe with a status code and no body.
func (p *probeServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	checks := p.checks.Load()
	var passed bool
	switch r.URL.Path {
	case "/healthz":
		passed = checks == nil || !checks.isHung()
	case "/leader":
		passed = checks != nil && checks.isLeader()
	default:
		w.WriteHeader(http.StatusNotFound)
		return
	}

	if !passed {
		w.WriteHeader(http.StatusServiceUnavailable)
	}
}

// ProbeAddr returns the HOST:PORT that is bound for probes, or "" if they are disabled.
func (s *Server) ProbeAddr() string { return s.probes.addr }
