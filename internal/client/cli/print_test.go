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

// nameWithControlChars is a name with control characters that would forge other output on a terminal.
const nameWithControlChars = "a\x1b[2J\a\rb\nstate     done\u202e"

// Control characters in text from other users, such as names, never reach the terminal.
func TestPrint_RemovesControlCharsFromUntrustedText(t *testing.T) {
	file, err := os.Create(filepath.Join(t.TempDir(), "out"))
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	a := &app{stdout: file, stderr: file}
	bad := []*pb.BadRecord{{File: nameWithControlChars, Reason: nameWithControlChars, Record: nameWithControlChars}}
	job := &pb.Job{
		Id: "a-1", Name: nameWithControlChars, User: nameWithControlChars, State: pb.JobState_JOB_STATE_FAILED, Notes: []*pb.Note{{Text: nameWithControlChars}},
		Failure: &pb.Failure{Message: nameWithControlChars, Signal: nameWithControlChars, BadRecords: bad},
		Stats:   &pb.JobStats{Skipped: bad, Counters: &pb.Counters{RecordsSkipped: 1}},
	}
	plan := &workpb.Plan{
		Columns: []*workpb.Column{{Name: nameWithControlChars, Type: nameWithControlChars}},
		Stages: []*workpb.StagePlan{{
			Name: nameWithControlChars, Reason: nameWithControlChars, Requires: []string{nameWithControlChars},
			Scan:  &workpb.Scan{Table: &workpb.Table{Name: nameWithControlChars}},
			Reads: []*workpb.StageRead{{Stages: []uint32{0, 1, 9}, Mode: workpb.ReadMode_READ_MODE_HASH, Key: nameWithControlChars, Table: nameWithControlChars}},
			Steps: []*workpb.Step{
				{Processor: &workpb.Step_Sql{Sql: &workpb.SqlStep{Query: nameWithControlChars, Tables: []*workpb.Table{{Name: nameWithControlChars, Files: &workpb.Plan{Fragments: []*workpb.Fragment{{Name: nameWithControlChars, Path: nameWithControlChars}}}}}}}},
				{Processor: &workpb.Step_Command{Command: &workpb.CommandStep{Argv: []string{"echo", nameWithControlChars}}}},
				{Processor: &workpb.Step_Function{Function: &workpb.FunctionStep{Name: nameWithControlChars}}},
			},
		}},
	}
	for _, err := range []error{
		a.printf("%s", new(connection).formatJobReport(job, []string{nameWithControlChars})), a.printTable(view.JobTable([]*pb.Job{job}, job.GetSubmitted().AsTime())),
		view.WriteLogEntry(file, &pb.LogEntry{Worker: nameWithControlChars, Text: nameWithControlChars}),
		a.printPlan(&workpb.ExplainJobResponse{Plan: plan, Cutting: []string{nameWithControlChars}, Waiting: []string{nameWithControlChars}}, &pb.Job{Notes: []*pb.Note{{Text: nameWithControlChars}}}),
		a.printTable(view.WorkerTable([]*pb.Worker{{Name: nameWithControlChars, Labels: map[string]string{nameWithControlChars: nameWithControlChars}, Zone: nameWithControlChars, Reason: nameWithControlChars}})),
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

func TestPrint_EscapesControlCharsInJSON(t *testing.T) {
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
