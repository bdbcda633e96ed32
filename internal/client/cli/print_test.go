package cli

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"unicode"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/view"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// evil is a name with control characters that would forge other output on a terminal.
const evil = "a\x1b[2J\a\rb\nstate     done\u202e"

// Control characters in text from other users, such as names, never reach the terminal.
func TestNamesOfOthersArePlain(t *testing.T) {
	file, err := os.Create(filepath.Join(t.TempDir(), "out"))
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	a := &app{stdout: file, stderr: file}
	bad := []*pb.BadRecord{{File: evil, Reason: evil, Record: evil}}
	job := &pb.Job{
		Id: "a-1", Name: evil, User: evil, State: pb.JobState_JOB_STATE_FAILED, Notes: []*pb.Note{{Text: evil}},
		Failure: &pb.Failure{Message: evil, Signal: evil, BadRecords: bad},
		Stats:   &pb.JobStats{Skipped: bad, Counters: &pb.Counters{RecordsSkipped: 1}},
	}
	plan := &workpb.Plan{
		Columns: []*workpb.Column{{Name: evil, Type: evil}},
		Stages: []*workpb.StagePlan{{
			Name: evil, Reason: evil, Requires: []string{evil},
			Scan:  &workpb.Scan{Table: &workpb.Table{Name: evil}},
			Reads: []*workpb.StageRead{{Stages: []uint32{0, 1, 9}, Mode: workpb.ReadMode_READ_MODE_HASH, Key: evil, Table: evil}},
			Steps: []*workpb.Step{
				{Processor: &workpb.Step_Sql{Sql: &workpb.SqlStep{Query: evil, Tables: []*workpb.Table{{Name: evil, Files: &workpb.Plan{Fragments: []*workpb.Fragment{{Name: evil, Path: evil}}}}}}}},
				{Processor: &workpb.Step_Command{Command: &workpb.CommandStep{Argv: []string{"echo", evil}}}},
				{Processor: &workpb.Step_Function{Function: &workpb.FunctionStep{Name: evil}}},
			},
		}},
	}
	for _, err := range []error{
		a.print("%s", new(connection).jobReport(job, []string{evil})), a.printTable(view.JobTable([]*pb.Job{job}, job.GetSubmitted().AsTime())),
		view.WriteLogEntry(file, &pb.LogEntry{Worker: evil, Text: evil}),
		a.printPlan(&workpb.ExplainJobResponse{Plan: plan, Cutting: []string{evil}, Waiting: []string{evil}}, &pb.Job{Notes: []*pb.Note{{Text: evil}}}),
		a.printTable(view.WorkerTable([]*pb.Worker{{Name: evil, Labels: map[string]string{evil: evil}, Zone: evil, Reason: evil}})),
	} {
		if err != nil {
			t.Error(err)
		}
	}
	printed, err := os.ReadFile(file.Name())
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(printed)) {
		if strings.ContainsFunc(line, func(r rune) bool { return r != '\n' && !unicode.IsGraphic(r) }) || strings.HasPrefix(line, "state     done") {
			t.Errorf("%q", line)
		}
	}
}

func TestJSONHasNoControls(t *testing.T) {
	file, err := os.Create(filepath.Join(t.TempDir(), "out"))
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	const text, escaped = "é\x1b\u009b\u202e", `"é\u001b\u009b\u202e"` + "\n"
	a := &app{stdout: file}
	if err := errors.Join(a.printJSON(text), a.printJSONLine(text)); err != nil {
		t.Fatal(err)
	}
	if got, _ := os.ReadFile(file.Name()); string(got) != escaped+escaped {
		t.Errorf("got %q", got)
	}
}
