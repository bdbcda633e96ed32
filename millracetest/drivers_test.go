package millracetest_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/millracetest"
	"github.com/millrace/millrace/worker"
)

// The only driver that this package's tests import is DuckDB.

// runToFailure runs a job that may have a sink, and returns the message with which it fails, or "".
func runToFailure(t *testing.T, cluster *millracetest.Cluster, jobFile string) string {
	spec := must.Get(api.ParseJob([]byte(jobFile), "job.yaml"))
	spec.Source.Folder = must.Get(os.Getwd())
	job := must.Get(cluster.Client.Submit(t.Context(), spec, ""))
	for status, err := range cluster.Client.Watch(t.Context(), job.GetId()) {
		if err != nil {
			return err.Error()
		}
		job = status
	}
	return job.GetFailure().GetMessage()
}

func TestRun_MissingDriverNamesImport(t *testing.T) {
	folder := t.TempDir()
	must.OK(t, os.MkdirAll(filepath.Join(folder, "table/_delta_log"), 0o700))
	must.OK(t, os.WriteFile(filepath.Join(folder, "unnamed"), []byte("Obj\x01\x00"), 0o600))
	config := millracetest.Config{DataRoots: []string{"testdata:ro", folder}, SQL: drivers.DuckDB.IsLinked()}
	cluster := startCluster(t, config, worker.Map("double", double))

	const double = "stages: [{function: double}], "
	const sales = "source: {files: [testdata/sales.csv]}, "
	query := func(table string) string { return sales + `stages: [{sql: "FROM input, '` + table + `'"}]` }
	jobs := map[string]drivers.Name{
		double + "source: {files: [DIR/unnamed]}":                         drivers.Avro,
		double + "source: {files: [DIR/table]}":                           drivers.Lakehouse,
		double + "source: {files: ['s3://bucket/a.csv']}":                 drivers.Buckets,
		double + "source: {files: ['postgres://db/shop?table=t']}":        drivers.Postgres,
		double + "source: {kafka: {brokers: ['k:9092'], topics: [t]}}":    drivers.Kafka,
		double + sales + "sink: {webhook: {url: 'https://example.com/'}}": drivers.Webhook,
		double + sales + "sink: {files: {folder: DIR/table}}":             drivers.Lakehouse,
		double + sales + "follow: {}, sink: {files: {folder: DIR/table}}": drivers.Lakehouse,
		double + "source: {files: [DIR/table]}, follow: {}":               drivers.Lakehouse,
	}
	if config.SQL {
		jobs[query("DIR/unnamed")] = drivers.Avro
		jobs[query("DIR/table")] = drivers.Lakehouse
		jobs[query("s3://bucket/a.csv")] = drivers.Buckets
		jobs[query("postgres://db/shop?table=t")] = drivers.Postgres
	}

	var running sync.WaitGroup
	defer running.Wait()
	for job, driver := range jobs {
		running.Go(func() {
			got := runToFailure(t, cluster, "{"+strings.ReplaceAll(job, "DIR", folder)+"}")
			if !strings.Contains(got, "no worker could run it") || !strings.Contains(got, driver.ImportPath()) {
				t.Errorf("%s: got %s", job, got)
			}
		})
	}
}

// DuckDB and the Parquet decoder write some values differently as text, so only a worker with SQL may convert them.
func TestRun_ParquetAsTextNeedsDuckDB(t *testing.T) {
	type stored struct {
		ID    int64
		Price float64
	}
	type idAsText struct{ ID string }
	type priceAsText struct{ Price string }
	folder := t.TempDir()
	cluster := startCluster(t, millracetest.Config{DataRoots: []string{folder}},
		worker.Map("write", func(_ context.Context, _ string, emit func(stored)) error { emit(stored{7, 100}); return nil }),
		worker.Map("id", func(_ context.Context, r idAsText, emit func(string)) error { emit(r.ID); return nil }),
		worker.Map("price", func(_ context.Context, r priceAsText, emit func(string)) error { emit(r.Price); return nil }))

	read := "{source: {files: [" + folder + "/out]}, stages: [{function: %s}]}"
	write := "{source: {records: [a]}, stages: [{function: write}], sink: {format: parquet, files: {folder: " + folder + "/out}}}"
	for _, job := range []string{write, fmt.Sprintf(read, "id")} {
		if got := runToFailure(t, cluster, job); got != "" {
			t.Fatalf("%s: %s", job, got)
		}
	}
	if got := runToFailure(t, cluster, fmt.Sprintf(read, "price")); !strings.Contains(got, drivers.DuckDB.ImportPath()) {
		t.Errorf("got %q, want advice to import DuckDB", got)
	}
}

func TestStart_URLInDataRootsNeedsDriver(t *testing.T) {
	defer func() {
		if got := fmt.Sprint(recover()); !strings.Contains(got, drivers.Buckets.ImportPath()) {
			t.Errorf("got the panic %s", got)
		}
	}()
	millracetest.Start(millracetest.Config{DataRoots: []string{"s3://bucket/data/"}})
}
