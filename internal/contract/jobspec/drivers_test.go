package jobspec

import (
	"fmt"
	"testing"

	"google.golang.org/protobuf/encoding/prototext"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestRequiredDrivers_CoverInputsOutputsAndPlan(t *testing.T) {
	for _, c := range []struct{ spec, plan, want string }{
		{`source {files: "/a.csv"} sink {files {folder: "/out"}}`, `format: FORMAT_CSV`, "[]"},
		{`source {folder: "s3://b/" records: "s3://b/a"}`, ``, "[]"},
		{`source {folder: "s3://b/" files: "a.csv"}`, ``, "[buckets]"},
		{`source {files: ["/a", "https://h/a"]}`, ``, "[buckets]"},
		{`source {kafka {}} sink {postgres {}}`, ``, "[kafka postgres]"},
		{`source {files: "postgresql://h/d?table=t"} sink {webhook {url: "https://h"}}`, ``, "[postgres webhook]"},
		{`tables {key: "t" value: "iceberg://h/a/b"} sink {kafka {}}`, ``, "[kafka lakehouse]"},
		{`table_options {key: "t" value {format: FORMAT_AVRO}}`, ``, "[avro]"},
		{`sink {format: FORMAT_DELTA files {folder: "gs://b/t"}}`, ``, "[buckets lakehouse]"},
		{``, `format: FORMAT_AVRO output_table {}`, "[avro lakehouse]"},
		{``, `fragments {path: "s3://b/a.parquet" lake {}}`, "[buckets lakehouse]"},
		{``, `table {source {files: "az://b/a.csv"}}`, "[buckets]"},
		{``, `stages {steps {encode {format: FORMAT_AVRO}}}`, "[avro]"},
		{``, `stages {scan {table {source {files: "postgres://h/d"} files {format: FORMAT_AVRO}}}}`, "[avro postgres]"},
	} {
		spec, plan := &pb.JobSpec{}, &workpb.Plan{}
		must.OK(t, prototext.Unmarshal([]byte(c.spec), spec))
		must.OK(t, prototext.Unmarshal([]byte(c.plan), plan))
		if got := fmt.Sprint(RequiredDrivers(spec, plan)); got != c.want {
			t.Errorf("spec %s, plan %s: got %s, want %s", c.spec, c.plan, got, c.want)
		}
	}
}
