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

func newGRPCMetrics() *grpcprometheus.ServerMetrics {
	return grpcprometheus.NewServerMetrics(grpcprometheus.WithServerHandlingTimeHistogram())
}

// grpcMetricsOptions returns the server options that record metrics of calls.
func grpcMetricsOptions(metrics *grpcprometheus.ServerMetrics) []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.ChainUnaryInterceptor(metrics.UnaryServerInterceptor()), grpc.ChainStreamInterceptor(metrics.StreamServerInterceptor()),
	}
}

// TelemetryServer returns the server for metrics and profiles.
func (s *Server) TelemetryServer() *export.Server { return s.telemetryServer }

// metricsCollector gives the coordinator's metrics to Prometheus.
type metricsCollector struct{ coordinator *coordinator.Coordinator }

// Describe sends no descriptors, because the set of metrics depends on whether this coordinator leads.
func (metricsCollector) Describe(chan<- *prometheus.Desc) {}

// Collect sends the current metrics.
func (c metricsCollector) Collect(to chan<- prometheus.Metric) {
	all, err := c.coordinator.Metrics()
	if err != nil {
		to <- prometheus.NewInvalidMetric(prometheus.NewInvalidDesc(err), err)
	}
	for _, m := range all {
		kind := prometheus.GaugeValue
		if strings.HasSuffix(m.Name, "_total") {
			kind = prometheus.CounterValue
		}
		names := m.LabelPair[:len(m.LabelPair)/2]
		values := m.LabelPair[len(m.LabelPair)/2:]
		to <- prometheus.MustNewConstMetric(prometheus.NewDesc("millrace_"+m.Name, m.Help, names, nil), kind, m.Value, values...)
	}
}

// logLatencyStore wraps a store, and measures how long it takes to write log entries.
type logLatencyStore struct {
	store.Store
	writeLatency prometheus.Observer
}

func newLogWriteHistogram() prometheus.Histogram {
	return prometheus.NewHistogram(prometheus.HistogramOpts{
		Name: "millrace_log_write_seconds", Help: "How long the store takes to write an entry of the ledger's log: clients wait for it.",
		Buckets: prometheus.ExponentialBuckets(0.001, 4, 8), // 1 ms to 16 s
	})
}

// Create creates an object.
func (s logLatencyStore) Create(ctx context.Context, name string, content io.Reader) error {
	if _, isEntry := consensus.ParseEntryName(name); !isEntry {
		return s.Store.Create(ctx, name, content)
	}
	began := time.Now()
	defer func() { s.writeLatency.Observe(time.Since(began).Seconds()) }()
	return s.Store.Create(ctx, name, content)
}

// Spare returns the free space of the wrapped store.
func (s logLatencyStore) Spare() int64 { return store.Spare(s.Store) }
