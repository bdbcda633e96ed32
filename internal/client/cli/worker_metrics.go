package cli

import (
	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/server"
)

// workerMetrics are a worker's Prometheus metrics about the attempts that have ended.
type workerMetrics struct {
	attemptDurations *prometheus.HistogramVec
	// successDurations is the histogram for successful attempts. It is cached because it is used most often.
	successDurations        prometheus.Observer
	bytesRead, bytesWritten prometheus.Counter
}

func newWorkerMetrics() *workerMetrics {
	m := &workerMetrics{
		attemptDurations: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "millrace_worker_batch_seconds", Help: "How long attempts at batches took, by their outcome.",
			Buckets: prometheus.ExponentialBuckets(0.01, 10, 6), // 10 ms to 17 min
		}, []string{"outcome"}),
		bytesRead: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "millrace_worker_read_bytes_total", Help: "Bytes that attempts which are done have read.",
		}),
		bytesWritten: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "millrace_worker_written_bytes_total", Help: "Bytes in their outputs.",
		}),
	}
	m.successDurations = m.attemptDurations.WithLabelValues(jobspec.EnumShortName(pb.OutcomeClass_OUTCOME_CLASS_DONE))
	return m
}

func (m *workerMetrics) recordAttempt(o *workpb.Outcome) {
	times := m.successDurations
	if o.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_DONE {
		times = m.attemptDurations.WithLabelValues(jobspec.EnumShortName(o.GetClass()))
	}
	times.Observe(o.GetElapsed().AsDuration().Seconds())
	m.bytesRead.Add(float64(o.GetCounters().GetBytesIn()))
	m.bytesWritten.Add(float64(o.GetCounters().GetBytesOut()))
}

// collectors returns a worker's collectors for Prometheus.
func (m *workerMetrics) collectors(c server.Config, w *server.Server) []prometheus.Collector {
	gauge := func(name, help string, value func() int64) prometheus.Collector {
		opts := prometheus.GaugeOpts{Name: "millrace_worker_" + name, Help: help}
		return prometheus.NewGaugeFunc(opts, func() float64 { return float64(value()) })
	}
	return []prometheus.Collector{
		m.attemptDurations, m.bytesRead, m.bytesWritten,
		gauge("slots", "Batches that the worker can run at once.", func() int64 { return int64(c.Slots) }),
		gauge("slots_used", "Batches that it runs.", w.Agent().BusySlots),
		gauge("memory_limit_bytes", "The memory that its batches may use together.", func() int64 { return c.MemoryBytes }),
		gauge("temporary_bytes", "The size of its temporary files.", w.Agent().TempBytes),
	}
}
