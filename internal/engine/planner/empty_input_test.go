package planner

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestSampleCheck_WaitsOnlyForNeededColumns(t *testing.T) {
	if !drivers.DuckDB.IsLinked() {
		t.Skip("this build has no SQL")
	}
	for _, c := range []struct{ file, sample, types, query, want string }{
		{"a.csv", "k,v\n", "", "SELECT max(v) FROM input", "v"},
		{"a.csv", "k,v\n", "", "SELECT sum(V) FROM input", "v"},
		{"a.csv", "k,v\n", "v DOUBLE", "SELECT sum(v) FROM input", ""},
		{"a.csv", "k,v\n", "", "SELECT count(*) FROM input", ""},
		{"a.csv", "k,v\n", "", "FROM input", "k, v"},
		{"a.csv", "k,v\n1,\n", "", "FROM input", ""},
		{"a.csv", "k,v\n1,\n", "", "FROM input WHERE v > 1", "v"},
		{"a.csv", "k,v\n1,\n", "", "SELECT k AS v FROM input", ""},
		{"a.json", `{"k":1,"v":null}` + "\n", "", "SELECT sum(v) FROM input", "v"},
		{"a.json", `{"k":1,"v":null}` + "\n", "", "SELECT sum(k) FROM input", ""},
	} {
		path := filepath.Join(t.TempDir(), c.file)
		if err := os.WriteFile(path, []byte(c.sample), 0o644); err != nil {
			t.Fatal(err)
		}
		spec, err := jobspec.ParseJob([]byte("source: {files: ["+path+"]}\nfollow: {}\nstages: [{sql: '"+c.query+"'}]\n"), "job.yaml")
		if err != nil {
			t.Fatal(err)
		}
		spec.Source.Types = c.types

		got := "no sample"
		sample := func(_ context.Context, _ *pb.JobSpec, hooks SampleHooks) (*StreamStart, error) {
			if hooks.IsEnough(&StreamStart{SamplePath: path, Sample: []byte(c.sample)}) {
				got = ""
			}
			return nil, errors.New("stop planning")
		}
		onWait := func(notes []*pb.Note) {
			_, columns, _ := strings.Cut(notes[0].GetText(), "values of ")
			got, _, _ = strings.Cut(columns, ", from which")
		}
		_, err = Plan(t.Context(), &workpb.JobContext{Spec: spec, JobId: "job"}, Deps{SampleStreamStart: sample, OnWait: onWait})
		if got != c.want {
			t.Errorf("%s over %q waits for %q, want %q (%v)", c.query, c.sample, got, c.want, err)
		}
	}
}
