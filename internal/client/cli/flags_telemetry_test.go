package cli

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"maps"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil/promlint"
	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	collector "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	tracepb "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/grpc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/client/pool"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// metricFamilies are a process's Prometheus metrics, by name.
type metricFamilies map[string]*dto.MetricFamily

// scrapeMetrics reads a process's metrics as Prometheus does. It also checks that their names follow Prometheus's
// conventions.
func (p *serverProcess) scrapeMetrics(tlsConfig *tls.Config) metricFamilies {
	p.Helper()
	client := http.Client{Transport: &http.Transport{TLSClientConfig: tlsConfig}, Timeout: processTimeout}
	defer client.CloseIdleConnections()
	answer, err := client.Get("https://" + p.startupInfo["metrics"] + "/metrics")
	if err != nil {
		p.Fatal(err)
	}
	defer answer.Body.Close()
	parser := expfmt.NewTextParser(model.UTF8Validation)
	families, err := parser.TextToMetricFamilies(answer.Body)
	if err != nil || answer.StatusCode != http.StatusOK {
		p.Fatalf("%s: %v", answer.Status, err)
	}
	problems, err := promlint.NewWithMetricFamilies(slices.Collect(maps.Values(families))).Lint()
	if err != nil || len(problems) > 0 {
		p.Errorf("%v %v", problems, err)
	}
	return families
}

// seriesValue returns the value of the series with the given label values.
func (f metricFamilies) seriesValue(t *testing.T, name string, values ...string) float64 {
	t.Helper()
	for _, m := range f[name].GetMetric() {
		if !slices.EqualFunc(m.GetLabel(), values, func(l *dto.LabelPair, v string) bool { return l.GetValue() == v }) {
			continue
		}
		return m.GetGauge().GetValue() + m.GetCounter().GetValue() + float64(m.GetHistogram().GetSampleCount())
	}
	t.Errorf("there is no %s %v", name, values)
	return -1
}

// setUpTLSEnv gives all processes of a test the same certificate. It returns a TLS configuration for scraping their
// metrics, which uses a separate certificate.
func setUpTLSEnv(t *testing.T) *tls.Config {
	t.Helper()
	dir := t.TempDir()
	if err := identity.CreateCA(dir, time.Hour); err != nil {
		t.Fatal(err)
	}
	own, err := identity.IssueCertificate(dir, "all", mtls.RegularRoles(), []string{"127.0.0.1"}, time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(dir+"/lease.key", []byte(strings.Repeat("ab", 32)), 0o600); err != nil {
		t.Fatal(err)
	}
	t.Setenv("MILLRACE_SHARE_STORE", "true")
	t.Setenv("MILLRACE_TLS_CERT", own.Cert)
	t.Setenv("MILLRACE_TLS_KEY", own.Key)
	t.Setenv("MILLRACE_TLS_CA", own.CA)
	reader, err := identity.IssueCertificate(dir, "prometheus", []identity.Role{identity.Client}, nil, time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	cert, err := tls.LoadX509KeyPair(reader.Cert, reader.Key)
	if err != nil {
		t.Fatal(err)
	}
	ca, err := os.ReadFile(reader.CA)
	if err != nil {
		t.Fatal(err)
	}
	cas := x509.NewCertPool()
	cas.AppendCertsFromPEM(ca)
	return &tls.Config{RootCAs: cas, Certificates: []tls.Certificate{cert}}
}

// The metrics match the job's statistics, and don't decrease when the job is removed. The alerts and
// the dashboard use only metrics that exist.
func TestMetrics_MatchJobStatisticsAndAlerts(t *testing.T) {
	tlsConfig := setUpTLSEnv(t)
	c := newSerialWorkspace(t, bookFiles).startCluster("--metrics", "127.0.0.1:0")
	w := c.startWorker("w1", "--metrics", "127.0.0.1:0")
	c.makeFIFO("go")
	id := c.submit("--shell", "--command", "cat go; cat", "books/a.txt")
	c.pollJobUntil(id, hasRunningBatch)
	if now := c.coordinator.scrapeMetrics(tlsConfig); now.seriesValue(t, "millrace_slots_used") != 1 || now.seriesValue(t, "millrace_batches", "leased") != 1 {
		t.Errorf("while a batch runs: %v", now)
	}
	if used := w.scrapeMetrics(tlsConfig).seriesValue(t, "millrace_worker_slots_used"); used != 1 {
		t.Errorf("the worker uses %v slots", used)
	}
	c.unblockFIFO("go")
	job := c.pollJobUntil(id, func(j *pb.Job) bool { return j.Ended != nil })
	c.runClient("rm", id)
	now := c.coordinator.scrapeMetrics(tlsConfig)
	for _, f := range []struct {
		name, label string
		want        float64
	}{
		{"millrace_is_leader", "", 1}, {"millrace_slots", "", 2}, {"millrace_workers", "ready", 1},
		{"millrace_jobs", "done", 0}, {"millrace_jobs_ended_total", "done", 1}, {"millrace_batches_done_total", "", float64(job.Stats.BatchesDone)},
		{"millrace_read_bytes_total", "", float64(job.Stats.Counters.BytesIn)}, {"millrace_read_records_total", "", float64(job.Stats.Counters.RecordsIn)},
		{"millrace_slot_seconds_total", "useful", job.Stats.SlotTime.Useful.AsDuration().Seconds()},
	} {
		if got := now.seriesValue(t, f.name, strings.Fields(f.label)...); got != f.want {
			t.Errorf("%s{%s} is %v, and the job's status has %v", f.name, f.label, got, f.want)
		}
	}
	worker := w.scrapeMetrics(tlsConfig)
	if got := worker.seriesValue(t, "millrace_worker_batch_seconds", "done"); got != float64(job.Stats.BatchesDone)+1 { // planning counts as a batch
		t.Errorf("the worker has done %v batches, and the job's status has %d", got, job.Stats.BatchesDone)
	}
	c.runClient("submit", "--wait", "--retries", "0", "--command", "false", "books/a.txt")
	now = c.coordinator.scrapeMetrics(tlsConfig)
	if ended, failed := now.seriesValue(t, "millrace_jobs_ended_total", "failed"), now.seriesValue(t, "millrace_batch_failures_total", "retryable"); ended != 1 || failed < 1 {
		t.Errorf("after a failed job: %v jobs, %v attempts", ended, failed)
	}
	c.writePrivateFile("stream.json", `{"n":1}`+"\n")
	stream := c.submit("--follow", "--sql", "FROM input", "stream.json", "-o", "out/")
	client, err := dialCoordinators(c.coordinator.startupInfo["listen"], identity.Files{Cert: os.Getenv("MILLRACE_TLS_CERT"), Key: os.Getenv("MILLRACE_TLS_KEY"), CA: os.Getenv("MILLRACE_TLS_CA")})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	if _, err := (pool.RemoteCluster{Client: client}).Report(t.Context(), &pb.ReportPoolRequest{Pool: &pb.Pool{Name: "p", Min: 1, Max: 1, Failing: true}}); err != nil {
		t.Fatal(err)
	}
	now = c.coordinator.scrapeMetrics(tlsConfig)
	if now.seriesValue(t, "millrace_stream_failed", stream) != 0 || now.seriesValue(t, "millrace_pool_failing", "p") != 1 {
		t.Errorf("with a healthy stream and a failing pool: %v", now)
	}
	maps.Copy(now, worker)
	checkDeployedSelectors(t, now)
}

// fakeTraceCollector collects the trace spans that processes send.
type fakeTraceCollector struct {
	collector.UnimplementedTraceServiceServer
	receivedSpans chan []*tracepb.Span
}

// Export receives spans from a process.
func (c fakeTraceCollector) Export(_ context.Context, r *collector.ExportTraceServiceRequest) (*collector.ExportTraceServiceResponse, error) {
	for _, resource := range r.GetResourceSpans() {
		for _, scope := range resource.GetScopeSpans() {
			c.receivedSpans <- scope.GetSpans()
		}
	}
	return &collector.ExportTraceServiceResponse{}, nil
}

// startTraceCollector starts a collector, and makes all processes of the test export to it.
func startTraceCollector(t *testing.T) fakeTraceCollector {
	t.Helper()
	s := fakeTraceCollector{receivedSpans: make(chan []*tracepb.Span, 100)}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	collector.RegisterTraceServiceServer(server, s)
	go server.Serve(listener) //nolint:errcheck // Serve returns when the test ends
	t.Cleanup(server.Stop)
	t.Setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "http://"+listener.Addr().String())
	t.Setenv("OTEL_BSP_SCHEDULE_DELAY", "50") // milliseconds
	return s
}

// A job's trace has spans for the submission, the job, each lease, and the work within a lease.
func TestTrace_HasSpansForJobAndLeases(t *testing.T) {
	received := startTraceCollector(t).receivedSpans
	c := newSerialWorkspace(t, bookFiles).startCluster()
	c.startWorker("w1")
	id := c.submit("--command", "wc -w", "books")
	c.pollJobUntil(id, func(j *pb.Job) bool { return j.Ended != nil })

	byID, count := map[string]*tracepb.Span{}, map[string]int{}
	timeout := time.After(processTimeout)
	// Expect four leases: one for planning, and one for each of the three files.
	for count["submit"] < 1 || count["job"] < 1 || count["lease"] < 4 || count["write"] < 3 {
		select {
		case batch := <-received:
			for _, s := range batch {
				byID[string(s.GetSpanId())] = s
				count[s.GetName()]++
			}
		case <-timeout:
			t.Fatalf("received only these spans: %v", count)
		}
	}
	parents := map[string]string{"submit": "", "job": "submit", "lease": "job", "read": "lease", "process": "lease", "write": "lease"}
	for _, s := range byID {
		parent := byID[string(s.GetParentSpanId())]
		if want, known := parents[s.GetName()]; !known || parent.GetName() != want || parent != nil && string(parent.GetTraceId()) != string(s.GetTraceId()) {
			t.Errorf("%s is below %q", s.GetName(), parent.GetName())
		}
		if s.GetName() != "lease" {
			continue
		}
		attributes := map[string]string{}
		for _, a := range s.GetAttributes() {
			attributes[a.GetKey()] = a.GetValue().GetStringValue()
		}
		if attributes["millrace.job"] != id || attributes["millrace.worker"] != "w1" || attributes["millrace.outcome"] != "done" {
			t.Errorf("a lease: %v", attributes)
		}
	}
	if count["read"] != 3 || count["process"] != 3 {
		t.Errorf("spans: %v", count)
	}
}
