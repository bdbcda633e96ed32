package server

import (
	"context"
	"io"
	"math"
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
		grpc.ChainUnaryInterceptor(metrics.UnaryServerInterceptor()),
		grpc.ChainStreamInterceptor(metrics.StreamServerInterceptor()),
	}
}

// TelemetryServer returns the server for metrics and profiles.
func (s *Server) TelemetryServer() *export.Server { return s.telemetryServer }

// metricsCollector exports the coordinator's metrics to Prometheus.
type metricsCollector struct{ coordinator *coordinator.Coordinator }

// Describe sends no descriptors, because the set of metrics depends on whether this coordinator leads.
func (metricsCollector) Describe(chan<- *prometheus.Desc) {}

// Collect sends the current metrics.
func (c metricsCollector) Collect(out chan<- prometheus.Metric) {
	metrics, err := c.coordinator.Metrics()
	if err != nil {
		out <- prometheus.NewInvalidMetric(prometheus.NewInvalidDesc(err), err)
	}

	for _, m := range metrics {
		kind := prometheus.GaugeValue
		if strings.HasSuffix(m.Name, "_total") {
			kind = prometheus.CounterValue
		}
		labelCount := len(m.LabelPair) / 2
		labelNames, labelValues := m.LabelPair[:labelCount], m.LabelPair[labelCount:]
		desc := prometheus.NewDesc("millrace_"+m.Name, m.Help, labelNames, nil)
		if m.Buckets != nil {
			out <- prometheus.MustNewConstHistogram(desc, m.Buckets[math.Inf(1)], m.Value, m.Buckets, labelValues...)
		} else {
			out <- prometheus.MustNewConstMetric(desc, kind, m.Value, labelValues...)
		}
	}
}

// logLatencyStore wraps a store, and measures how long it takes to write log entries.
type logLatencyStore struct {
	store.Store
	writeLatency prometheus.Observer
}

func newLogWriteHistogram() prometheus.Histogram {
	return prometheus.NewHistogram(prometheus.HistogramOpts{
		Name:    "millrace_log_write_seconds",
		Help:    "How long the store takes to write an entry of the coordinator's log: clients wait for it.",
		Buckets: prometheus.ExponentialBuckets(0.001, 4, 8), // 1 ms to 16 s
	})
}

// Create creates an object, and records the latency if the object is a log entry.
func (s logLatencyStore) Create(ctx context.Context, name string, content io.Reader) error {
	if _, isEntry := consensus.ParseEntryName(name); !isEntry {
		return s.Store.Create(ctx, name, content)
	}

	startedAt := time.Now()
	err := s.Store.Create(ctx, name, content)
	s.writeLatency.Observe(time.Since(startedAt).Seconds())
	return err
}

// Spare returns the free space of the wrapped store.
func (s logLatencyStore) Spare() int64 { return store.BytesAboveLogReserve(s.Store) }
