package connector_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/connector"
	_ "github.com/millrace/millrace/internal/engine/connectors/files" // the core's connector; these tests must link no driver
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/tests/must"
)

// writeDriverInputs returns a folder with two tables, two Avro files and a CSV file.
func writeDriverInputs(t *testing.T) string {
	folder := t.TempDir()
	for name, content := range map[string]string{
		"delta/_delta_log/00000000000000000000.json": "{}",
		"iceberg/metadata/v1.metadata.json":          "{}",
		"a.avro":                                     "Obj\x01\x00",
		"avro.txt":                                   "Obj\x01\x00",
		"plain/a.csv":                                "a\n1\n",
	} {
		path := filepath.Join(folder, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(content), 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	return folder
}

// wantMissingDriver checks that err names a driver, or is nil if want is empty.
func wantMissingDriver(t *testing.T, subject any, err error, want drivers.Name) {
	t.Helper()
	if missing, _ := errors.AsType[drivers.MissingError](err); missing.Driver != want || want == "" && err != nil {
		t.Errorf("%v: got %v, want the missing driver %q", subject, err, want)
	}
}

func TestCore_RecognizesInputsOfMissingDrivers(t *testing.T) {
	folder := writeDriverInputs(t)
	for path, want := range map[string]drivers.Name{
		"plain":                             "",
		"a.avro":                            drivers.Avro,
		"avro.txt":                          drivers.Avro,
		"delta":                             drivers.Lakehouse,
		"delta?version=0":                   drivers.Lakehouse,
		"iceberg":                           drivers.Lakehouse,
		"iceberg/metadata/v1.metadata.json": drivers.Lakehouse,
		"iceberg://host/sales/orders":       drivers.Lakehouse,
		"postgres://host/db?table=t":        drivers.Postgres,
		"postgresql://host/db?table=t":      drivers.Postgres,
	} {
		src := &pb.Source{Folder: folder, Files: []string{path}}
		fragments, err := connector.Env{}.ListFragments(t.Context(), src, "UTC")
		if err == nil {
			_, err = source.Sniff(t.Context(), src, fragments, source.Options{})
		}
		wantMissingDriver(t, path, err, want)
	}

	_, _, err := connector.Env{}.OpenSource(t.Context(), &pb.Source{Kafka: &pb.Kafka{}})
	wantMissingDriver(t, "a topic", err, drivers.Kafka)
}

func TestCore_RecognizesOutputsOfMissingDrivers(t *testing.T) {
	folder := writeDriverInputs(t)
	for to, want := range map[*pb.Sink]drivers.Name{
		{}: "",
		{Files: &pb.FileSink{Folder: folder + "/plain"}}:                               "",
		{Files: &pb.FileSink{Folder: folder + "/delta"}}:                               drivers.Lakehouse,
		{Files: &pb.FileSink{Folder: folder + "/new"}, Format: pb.Format_FORMAT_DELTA}: drivers.Lakehouse,
		{Files: &pb.FileSink{Folder: "iceberg://host/sales/orders"}}:                   drivers.Lakehouse,
		{Kafka: &pb.Kafka{}}:           drivers.Kafka,
		{Postgres: &pb.PostgresSink{}}: drivers.Postgres,
		{Webhook: &pb.Webhook{}}:       drivers.Webhook,
	} {
		wantMissingDriver(t, to, connector.Env{}.CheckSinkDriver(t.Context(), to), want)
	}
}

// A service with a small worker may also be a client, whose jobs run on other workers.
func TestCore_AcceptsJobsForMissingDrivers(t *testing.T) {
	for _, job := range []string{
		`{source: {files: ["postgres://host/db?table=t"]}, stages: [{function: f}]}`,
		`{source: {kafka: {brokers: [host], topics: [t]}}, stages: [{function: f}]}`,
		`{source: {records: [a]}, stages: [{function: f}], sink: {postgres: {url: "postgres://host/db", table: t}}}`,
	} {
		if faults := jobspec.Check(must.Get(jobspec.ParseJob([]byte(job), "job.yaml"))); len(faults) > 0 {
			t.Errorf("%s: %v", job, faults)
		}
	}
}
