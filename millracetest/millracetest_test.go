package millracetest_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"reflect"
	"runtime/metrics"
	"strings"
	"testing"
	"time"

	"github.com/apache/arrow-go/v18/parquet/compress"
	"go.opentelemetry.io/otel"
	"google.golang.org/grpc/encoding"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/millracetest"
	"github.com/millrace/millrace/worker"
)

func startCluster(t *testing.T, config millracetest.Config, functions ...worker.Function) *millracetest.Cluster {
	cluster := millracetest.Start(config, functions...)
	t.Cleanup(func() {
		if err := cluster.Close(); err != nil {
			t.Error(err)
		}
	})
	return cluster
}

// A job that the cluster can't run must fail, and not let the user's test wait for another worker.
func TestRun_FailsIfJobIsNotAllowed(t *testing.T) {
	broken := worker.Map("broken", func(context.Context, string, func(string)) error { return errors.New("out of flour") })
	cluster := startCluster(t, millracetest.Config{}, worker.Map("shout", shout), broken)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for job, want := range map[string]string{
		"{source: {records: [a]}, stages: [{sql: FROM input}]}":                "sql",
		"{source: {records: [a]}, stages: [{command: cat}]}":                   "cat",
		"{source: {records: [a]}, stages: [{function: whisper}]}":              "whisper",
		"{source: {records: [a]}, stages: [{function: broken}], retries: 0}":   "out of flour",
		"{source: {files: [testdata/sales.csv]}, stages: [{function: shout}]}": "sales.csv",
	} {
		_, err := cluster.Run(ctx, job)
		t.Log(err)
		if api.CodeOf(err) != api.Failed || !strings.Contains(strings.ToLower(err.Error()), want) {
			t.Errorf("%s: got %v, want a failure that names %q", job, err, want)
		}
	}
}

func TestRun_ExecutesAllowedProgram(t *testing.T) {
	cluster := startCluster(t, millracetest.Config{AllowCommands: []string{"cat"}})
	if got, err := cluster.Run(t.Context(), "{source: {records: [a]}, stages: [{command: cat}]}"); got != "a\n" || err != nil {
		t.Errorf("got %q, %v", got, err)
	}
}

func TestRun_IncompleteResultIsError(t *testing.T) {
	cluster := startCluster(t, millracetest.Config{AllowCommands: []string{"expr"}})
	const job = `{source: {records: ["1", "0", "2"]}, stages: [{command: "expr 2 / {}", command_options: {each_line: true}}], retries: 0`
	if got, err := cluster.Run(t.Context(), job+"}"); got != "" || api.CodeOf(err) != api.Conflict || !strings.Contains(err.Error(), "1 item failed, out of 3") {
		t.Errorf("got %q, %v", got, err)
	}
	if got, err := cluster.Run(t.Context(), job+", limits: {max_bad: 1}}"); got != "2\n1\n" || err != nil {
		t.Errorf("with max_bad: got %q, %v", got, err)
	}
}

func TestRun_DecodesFieldExactlyOrFails(t *testing.T) {
	type record struct {
		Hash  uint64 `csv:"id"`
		Ratio float32
	}
	folder := t.TempDir()
	show := worker.Map("show", func(_ context.Context, r record, emit func(string)) error { emit(fmt.Sprint(r)); return nil })
	cluster := startCluster(t, millracetest.Config{DataRoots: []string{folder}}, show)
	for _, c := range []struct{ name, text, want string }{
		{"max.csv", "id,ratio\n18446744073709551615,0.5\n", "{18446744073709551615 0.5}"},
		{"large.csv", "id,ratio\n1,1e300\n", "does not fit into float32"},
		{"tag.jsonl", `{"id": 1, "ratio": 0.5}`, "add a json tag"},
	} {
		path := filepath.Join(folder, c.name)
		if err := os.WriteFile(path, []byte(c.text), 0o600); err != nil {
			t.Fatal(err)
		}
		got, err := cluster.Run(t.Context(), fmt.Sprintf("{source: {files: [%q]}, stages: [{function: show}]}", path))
		if !strings.Contains(fmt.Sprint(got, err), c.want) {
			t.Errorf("%s: got %q, %v; want %s", c.name, got, err, c.want)
		}
	}
}

// With SQL, DuckDB reads Parquet files. Without SQL, a function must still get their records.
func TestParquet_IsReadWithoutSQL(t *testing.T) {
	folder := t.TempDir()
	cluster := startCluster(t, millracetest.Config{DataRoots: []string{"testdata:ro", folder}}, worker.Map("double", double))
	parquet, err := cluster.Run(t.Context(), "{source: {files: [testdata/sales.csv]}, stages: [{function: double}], sink: {format: parquet}}")
	if err := errors.Join(err, os.WriteFile(folder+"/a.parquet", []byte(parquet), 0o600)); err != nil {
		t.Fatal(err)
	}
	got, err := cluster.Run(t.Context(), fmt.Sprintf("{source: {files: [%q]}, stages: [{function: double}], sink: {format: csv}}", folder+"/a.parquet"))
	if want := "item,cents\nwheel,360000\nsack,1200\nwheel,40000\n"; got != want || err != nil {
		t.Errorf("got %q, %v; want %q", got, err, want)
	}
}

// Without SQL, a function must not get records that lack the columns of their folders, or have unconverted types.
func TestParquet_PartitionsAndMixedSchemasNeedSQL(t *testing.T) {
	folder := t.TempDir()
	type name struct {
		Item string `json:"item"`
	}
	onlyName := worker.Map("name", func(_ context.Context, s sale, emit func(name)) error { emit(name{s.Item}); return nil })
	cluster := startCluster(t, millracetest.Config{DataRoots: []string{"testdata:ro", folder}}, worker.Map("double", double), onlyName)
	for path, function := range map[string]string{"year=2026/a": "double", "mixed/a": "double", "mixed/b": "name"} {
		parquet, err := cluster.Run(t.Context(), "{source: {files: [testdata/sales.csv]}, stages: [{function: "+function+"}], sink: {format: parquet}}")
		path = filepath.Join(folder, path+".parquet")
		if err := errors.Join(err, os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(parquet), 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	for _, files := range []string{"year=*/*.parquet", "mixed/*.parquet"} {
		got, err := cluster.Run(t.Context(), fmt.Sprintf("{source: {files: [%q]}, stages: [{function: double}]}", folder+"/"+files))
		if err == nil || !strings.Contains(err.Error(), "worker/drivers/duckdb") {
			t.Errorf("%s: got %q, %v", files, got, err)
		}
	}

	appends := "{source: {files: [testdata/sales.csv]}, stages: [{function: double}], sink: {files: {folder: %q, if_exists: append}}}"
	if got := runToFailure(t, cluster, fmt.Sprintf(appends, folder+"/mixed")); !strings.Contains(got, "worker/drivers/duckdb") {
		t.Errorf("appending to mixed files: got %s", got)
	}
}

// A job whose caller has stopped waiting frees its slot. The test's clean-up then closes the cluster a second time.
func TestRun_CancelsJobWhenContextEnds(t *testing.T) {
	ctx, abandon := context.WithCancel(t.Context())
	ended := make(chan struct{})
	wait := worker.Batch("wait", func(batch context.Context, _ *worker.Input[string], _ func(string)) error {
		abandon()
		<-batch.Done()
		close(ended)
		return batch.Err()
	})
	cluster := startCluster(t, millracetest.Config{}, wait)
	if _, err := cluster.Run(ctx, "{source: {records: [a]}, stages: [{function: wait}]}"); err == nil {
		t.Error("the job has succeeded")
	}
	<-ended
	if err := cluster.Close(); err != nil {
		t.Error(err)
	}
}

// This test's binary links what a user's program links: the packages worker and millracetest.
// TestBannedCalls_LibrariesChangeNoProcessState in repo_test.go covers the settings that can't be read back.
func TestGlobalState_IsUnchangedInOtherLibraries(t *testing.T) {
	if drivers.DuckDB.IsLinked() {
		if _, err := startCluster(t, millracetest.Config{SQL: true}).Run(t.Context(), "{stages: [{sql: SELECT 42}], sink: {format: parquet}}"); err != nil {
			t.Fatal(err)
		}
	}
	snappy, _ := compress.GetCodec(compress.Codecs.Snappy)
	for what, c := range map[string]struct {
		value any
		home  string
	}{
		"Arrow's Snappy codec": {snappy, "compress."},
		"gRPC's codec":         {encoding.GetCodecV2("proto"), "proto.codecV2"},
		"slog's handler":       {slog.Default().Handler(), "slog.defaultHandler"},
		"the tracer provider":  {otel.GetTracerProvider(), "global.tracerProvider"},
	} {
		if got := reflect.TypeOf(c.value).String(); !strings.Contains(got, c.home) {
			t.Errorf("%s is a %s", what, got)
		}
	}
	if encoding.GetCompressor("gzip") != nil {
		t.Error("gRPC has a compressor")
	}
	for _, path := range []string{"/debug/pprof/", "/debug/vars", "/metrics"} {
		if _, pattern := http.DefaultServeMux.Handler(httptest.NewRequest("GET", path, nil)); pattern != "" {
			t.Errorf("http.DefaultServeMux serves %s", pattern)
		}
	}
	flag.VisitAll(func(f *flag.Flag) {
		if !strings.HasPrefix(f.Name, "test.") {
			t.Errorf("the program has the flag -%s", f.Name)
		}
	})
	gc := []metrics.Sample{{Name: "/gc/gogc:percent"}, {Name: "/gc/gomemlimit:bytes"}}
	metrics.Read(gc)
	isDefault := gc[0].Value.Uint64() == 100 && gc[1].Value.Uint64() == 1<<63-1
	if !isDefault && os.Getenv("GOGC")+os.Getenv("GOMEMLIMIT") == "" {
		t.Errorf("GOGC is %d, and GOMEMLIMIT %d", gc[0].Value.Uint64(), gc[1].Value.Uint64())
	}
}
