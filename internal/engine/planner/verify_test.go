package planner

import (
	_ "github.com/millrace/millrace/internal/engine/connectors/files" // the core's connector
	_ "github.com/millrace/millrace/worker/drivers/all"               // the other connectors
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestVerify_AllowsOnlyFilesThatQueryReads(t *testing.T) {
	if !drivers.DuckDB.IsLinked() {
		t.Skip("this build has no SQL")
	}
	const query = "CREATE VIEW v AS FROM read_csv('/data/a.csv'); SELECT '/data/b.csv' FROM v"
	spec := &pb.JobSpec{Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: query}}}}
	csv := func(name, path string) *workpb.Table {
		return &workpb.Table{Name: name, Source: &pb.Source{Files: []string{path}, Format: pb.Format_FORMAT_CSV}}
	}
	for table, honest := range map[*workpb.Table]bool{
		csv("read_csv(/data/a.csv)", "/data/a.csv"): true,
		csv("read_csv(/data/a.csv)", "/data/b.csv"): false,
		csv("/data/b.csv", "/data/b.csv"):           false,
		csv("", "/data/b.csv"):                      false,
	} {
		err := VerifyStage(t.Context(), &workpb.JobContext{Spec: spec, Plan: &workpb.Plan{Table: table}}, Deps{OpenSQL: sql.OpenPlanner})
		if honest && err != nil || !honest && (err == nil || !strings.Contains(err.Error(), "does not match the job")) {
			t.Errorf("%v: %v", table, err)
		}
	}
}

// A plan must not set `each` unless the job asks for it. Otherwise records that the plan chooses would become
// arguments of the job's program.
func TestVerify_RejectsEachFlagThatDiffersFromSpec(t *testing.T) {
	for _, asked := range []bool{false, true} {
		s := &pb.Stage{Processor: &pb.Stage_Command{Command: "sort"}, CommandOptions: &pb.CommandOptions{EachLine: asked}}
		for _, planned := range []bool{false, true} {
			step := &workpb.CommandStep{Argv: []string{"sort"}, Options: commandOptionsWithDefaults(s.CommandOptions, pb.Format_FORMAT_LINES), Each: planned}
			err := verifyPlanMessage(t.Context(), &workpb.Step{JobStage: 1, Processor: &workpb.Step_Command{Command: step}}, &pb.JobSpec{Stages: []*pb.Stage{s}}, Deps{})
			if (err == nil) != (asked == planned) {
				t.Errorf("asked %v, planned %v: %v", asked, planned, err)
			}
		}
	}
}

func TestVerify_RejectsMembersOfOtherArchives(t *testing.T) {
	scope, _ := source.NewPathScope(&pb.Source{Files: []string{"/d/x.zip/*.csv", "/d/a.csv"}})
	for _, c := range []struct {
		archive, member string
		honest          bool
	}{
		{"/d/x.zip", "/d/x.zip/a.csv", true},
		{"/d/y.zip", "/d/y.zip/a.csv", false},
		{"/d/y.zip", "/d/x.zip/a.csv", false},
		{"/d/x.zip", "/d/y.zip/a.csv", false},
		{"/d/x.zip", "/d/x.zip/../../a.csv", false},
		{"/d/a.csv", "/d/a.csv/a.csv", false},
		{"", "/etc/passwd", false},
	} {
		f := &workpb.Fragment{Path: c.member, Member: &workpb.Member{Archive: &workpb.Fragment{Path: c.archive}}}
		if err := VerifyFragment(t.Context(), f, scope, "the source", Deps{}); (err == nil) != c.honest {
			t.Errorf("%v: %v", c, err)
		}
	}
}

func TestVerify_RejectsFilesOutsideTableFolder(t *testing.T) {
	folder := t.TempDir()
	const log = `{"protocol":{"minReaderVersion":1,"minWriterVersion":2}}
{"metaData":{"id":"1","format":{"provider":"parquet"},"partitionColumns":[],"schemaString":"{\"type\":\"struct\",\"fields\":[{\"name\":\"a\",\"type\":\"long\"}]}"}}`
	if err := lake.NewStorage(nil).Create(t.Context(), folder+"/t/_delta_log/00000000000000000000.json", []byte(log)); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		entry, file, deletes string
		honest               bool
	}{
		{"/t?version=0", "/t/_k=1/a.parquet", "/t/a.bin", true},
		{"/t", "/u/a.parquet", "/t/a.bin", false},
		{"/t", "/t/a.parquet", "/u/a.bin", false},
		{"/t?version=0", "/t/../u/a.parquet", "/t/a.bin", false},
		{"/u", "/u/.hidden", "/u/a.bin", false},
	} {
		scope, _ := source.NewPathScope(&pb.Source{Files: []string{folder + c.entry}})
		f := &workpb.Fragment{Path: folder + c.file, Lake: &workpb.LakeFile{Deletes: []*workpb.LakeDeletes{{Path: folder + c.deletes}}}}
		if err := VerifyFragment(t.Context(), f, scope, "the source", Deps{}); (err == nil) != c.honest {
			t.Errorf("%v: %v", c, err)
		}
	}
}
