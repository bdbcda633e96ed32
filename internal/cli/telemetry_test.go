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
	"github.com/millrace/millrace/internal/identity"
	"github.com/millrace/millrace/internal/mtls"
)

// figures are what a process told Prometheus.
type figures map[string]*dto.MetricFamily

// scrape reads the figures of a process as Prometheus does, and sees whether their names
// are as it wants them.
func (p *process) scrape(as *tls.Config) figures {
	p.Helper()
	client := http.Client{Transport: &http.Transport{TLSClientConfig: as}, Timeout: patience}
	defer client.CloseIdleConnections()
	answer, err := client.Get("https://" + p.told["metrics"] + "/metrics")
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

// value is that of the series whose labels have the values given.
func (f figures) value(t *testing.T, name string, values ...string) float64 {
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

// secured gives all processes of a test one certificate, and returns how Prometheus shows
// another one.
func secured(t *testing.T) *tls.Config {
	t.Helper()
	dir := t.TempDir()
	if err := identity.MakeCA(dir, time.Hour); err != nil {
		t.Fatal(err)
	}
	own, err := identity.Issue(dir, "all", mtls.Roles(), []string{"127.0.0.1"}, time.Hour)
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
	reader, err := identity.Issue(dir, "prometheus", []identity.Role{identity.Client}, nil, time.Hour)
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

// What Prometheus reads is what clients are told, and does not go down when a job is
// forgotten. Alerts and dashboard ask for what there is.
func TestMetrics(t *testing.T) {
	as := secured(t)
	c := alone(t, books).cluster("--metrics", "127.0.0.1:0")
	w := c.worker("w1", "--metrics", "127.0.0.1:0")
	c.fifo("go")
	id := c.submit("--shell", "--command", "cat go; cat", "books/a.txt")
	c.until(id, running)
	if now := c.coordinator.scrape(as); now.value(t, "millrace_slots_used") != 1 || now.value(t, "millrace_batches", "leased") != 1 {
		t.Errorf("while a batch runs: %v", now)
	}
	if used := w.scrape(as).value(t, "millrace_worker_slots_used"); used != 1 {
		t.Errorf("the worker uses %v slots", used)
	}
	c.release("go")
	job := c.until(id, func(j *pb.Job) bool { return j.Ended != nil })
	c.ask("rm", id)
	now := c.coordinator.scrape(as)
	for _, f := range []struct {
		name, label string
		want        float64
	}{
		{"millrace_leads", "", 1}, {"millrace_slots", "", 2}, {"millrace_workers", "ready", 1},
		{"millrace_jobs", "done", 0}, {"millrace_jobs_ended_total", "done", 1}, {"millrace_batches_done_total", "", float64(job.Stats.BatchesDone)},
		{"millrace_read_bytes_total", "", float64(job.Stats.Counters.BytesIn)}, {"millrace_read_records_total", "", float64(job.Stats.Counters.RecordsIn)},
		{"millrace_slot_seconds_total", "useful", job.Stats.SlotTime.Useful.AsDuration().Seconds()},
	} {
		if got := now.value(t, f.name, strings.Fields(f.label)...); got != f.want {
			t.Errorf("%s{%s} is %v, and clients were told %v", f.name, f.label, got, f.want)
		}
	}
	worker := w.scrape(as)
	if got := worker.value(t, "millrace_worker_batch_seconds", "done"); got != float64(job.Stats.BatchesDone)+1 { // and the plan
		t.Errorf("the worker has done %v batches, and clients were told %d", got, job.Stats.BatchesDone)
	}
	c.ask("submit", "--wait", "--retries", "0", "--command", "false", "books/a.txt")
	now = c.coordinator.scrape(as)
	if ended, failed := now.value(t, "millrace_jobs_ended_total", "failed"), now.value(t, "millrace_batch_failures_total", "retryable"); ended != 1 || failed < 1 {
		t.Errorf("of a job that failed: %v jobs, %v attempts", ended, failed)
	}
	maps.Copy(now, worker)
	checkDeployed(t, now)
}

// spans collects the trace spans that processes send.
type spans struct {
	collector.UnimplementedTraceServiceServer
	come chan []*tracepb.Span
}

// Export takes some.
func (s spans) Export(_ context.Context, r *collector.ExportTraceServiceRequest) (*collector.ExportTraceServiceResponse, error) {
	for _, of := range r.GetResourceSpans() {
		for _, by := range of.GetScopeSpans() {
			s.come <- by.GetSpans()
		}
	}
	return &collector.ExportTraceServiceResponse{}, nil
}

// receiveSpans has all processes of a test send their spans here.
func receiveSpans(t *testing.T) spans {
	t.Helper()
	s := spans{come: make(chan []*tracepb.Span, 100)}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	collector.RegisterTraceServiceServer(server, s)
	go server.Serve(listener) //nolint:errcheck // it ends with the test
	t.Cleanup(server.Stop)
	t.Setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "http://"+listener.Addr().String())
	t.Setenv("OTEL_BSP_SCHEDULE_DELAY", "50") // milliseconds
	return s
}

// A job's trace has its submission, the job, each of its leases, and what they did.
func TestTrace(t *testing.T) {
	come := receiveSpans(t).come
	c := alone(t, books).cluster()
	c.worker("w1")
	id := c.submit("--command", "wc -w", "books")
	c.until(id, func(j *pb.Job) bool { return j.Ended != nil })

	byID, count := map[string]*tracepb.Span{}, map[string]int{}
	late := time.After(patience)
	for count["submit"] < 1 || count["job"] < 1 || count["lease"] < 4 || count["write"] < 3 { // of the plan, and of three files
		select {
		case some := <-come:
			for _, s := range some {
				byID[string(s.GetSpanId())] = s
				count[s.GetName()]++
			}
		case <-late:
			t.Fatalf("of the trace have come %v", count)
		}
	}
	parents := map[string]string{"submit": "", "job": "submit", "lease": "job", "read": "lease", "process": "lease", "write": "lease"}
	for _, s := range byID {
		above := byID[string(s.GetParentSpanId())]
		if want, known := parents[s.GetName()]; !known || above.GetName() != want || above != nil && string(above.GetTraceId()) != string(s.GetTraceId()) {
			t.Errorf("%s is below %q", s.GetName(), above.GetName())
		}
		if s.GetName() != "lease" {
			continue
		}
		about := map[string]string{}
		for _, a := range s.GetAttributes() {
			about[a.GetKey()] = a.GetValue().GetStringValue()
		}
		if about["millrace.job"] != id || about["millrace.worker"] != "w1" || about["millrace.outcome"] != "done" {
			t.Errorf("a lease: %v", about)
		}
	}
	if count["read"] != 3 || count["process"] != 3 {
		t.Errorf("spans: %v", count)
	}
}
