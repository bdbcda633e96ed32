package server

import (
	"context"
	"io"
	"time"

	grpcprometheus "github.com/grpc-ecosystem/go-grpc-middleware/providers/prometheus"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/cluster/telemetry"
	"github.com/millrace/millrace/internal/storage/store"
)

func newCalls() *grpcprometheus.ServerMetrics {
	return grpcprometheus.NewServerMetrics(grpcprometheus.WithServerHandlingTimeHistogram())
}

// countCalls returns the server options that record metrics of calls.
func countCalls(calls *grpcprometheus.ServerMetrics) []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.ChainUnaryInterceptor(calls.UnaryServerInterceptor()), grpc.ChainStreamInterceptor(calls.StreamServerInterceptor()),
	}
}

// Watched returns the server for metrics and profiles.
func (s *Server) Watched() *telemetry.Server { return s.watched }

// timed wraps a store, and measures how long it takes to write log entries.
type timed struct {
	store.Store
	took prometheus.Observer
}

func newLogTimes() prometheus.Histogram {
	return prometheus.NewHistogram(prometheus.HistogramOpts{
		Name: "millrace_log_write_seconds", Help: "How long the store takes to write an entry of the ledger's log: clients wait for it.",
		Buckets: prometheus.ExponentialBuckets(0.001, 4, 8), // 1 ms to 16 s
	})
}

// Create creates an object.
func (t timed) Create(ctx context.Context, name string, content io.Reader) error {
	if _, isEntry := consensus.ParseEntry(name); !isEntry {
		return t.Store.Create(ctx, name, content)
	}
	began := time.Now()
	defer func() { t.took.Observe(time.Since(began).Seconds()) }()
	return t.Store.Create(ctx, name, content)
}

// Spare returns the free space of the wrapped store.
func (t timed) Spare() int64 { return store.Spare(t.Store) }
