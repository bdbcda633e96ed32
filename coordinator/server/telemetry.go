package server

import (
	"context"
	"io"
	"strings"
	"time"

	grpcprometheus "github.com/grpc-ecosystem/go-grpc-middleware/providers/prometheus"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/cluster/telemetry/export"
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
func (s *Server) Watched() *export.Server { return s.watched }

// collector gives the coordinator's metrics to Prometheus.
type collector struct{ coordinator *coordinator.Coordinator }

// Describe sends no descriptors, because the set of metrics depends on whether this coordinator leads.
func (collector) Describe(chan<- *prometheus.Desc) {}

// Collect sends the current metrics.
func (c collector) Collect(to chan<- prometheus.Metric) {
	all, err := c.coordinator.Metrics()
	if err != nil {
		to <- prometheus.NewInvalidMetric(prometheus.NewInvalidDesc(err), err)
	}
	for _, m := range all {
		kind := prometheus.GaugeValue
		if strings.HasSuffix(m.Name, "_total") {
			kind = prometheus.CounterValue
		}
		names := m.Label[:len(m.Label)/2]
		values := m.Label[len(m.Label)/2:]
		to <- prometheus.MustNewConstMetric(prometheus.NewDesc("millrace_"+m.Name, m.Help, names, nil), kind, m.Value, values...)
	}
}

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
