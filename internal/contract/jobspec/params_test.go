package jobspec

import (
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

// jobWithParams returns a job that appends to a folder, and whose program has the variable TOKEN.
func jobWithParams(params map[string]string, token string) *pb.JobSpec {
	options := &pb.CommandOptions{Env: map[string]string{"TOKEN": token}}
	return &pb.JobSpec{
		Source: &pb.Source{Files: []string{"/in"}},
		Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}, CommandOptions: options}},
		Sink:   &pb.Sink{Files: &pb.FileSink{Folder: "/out", IfExists: pb.IfExists_IF_EXISTS_APPEND}},
		Params: params,
	}
}

func TestParams_RejectInvalidNamesAndValues(t *testing.T) {
	for _, c := range []struct {
		params map[string]string
		want   string
	}{
		{map[string]string{"day": "", "_N1": strings.Repeat("x", MaxEnvVariableBytes-5)}, ""},
		{map[string]string{"n": strings.Repeat("x", MaxEnvVariableBytes-2)}, "too long"},
		{map[string]string{"my-day": "1"}, "params.my-day is not a valid name"},
		{map[string]string{"a=b": "1"}, "not a valid name"},
		{map[string]string{"a\n": "1"}, "not a valid name"},
		{map[string]string{"1": "1"}, "not a valid name"},
		{map[string]string{"": "1"}, "empty name"},
		{map[string]string{"MILLRACE_INVOCATION": "1"}, "own variables"},
		{map[string]string{"day": "1", "DAY": "2"}, "only in case"},
		{map[string]string{"TOKEN": "1"}, "also set by --env"},
		{map[string]string{"day": "a\x00"}, "NUL"},
		{map[string]string{"day": "\xff"}, "UTF-8"},
	} {
		got := Check(jobWithParams(c.params, "a")).Error()
		if !strings.Contains(got, c.want) || c.want == "" && got != "" {
			t.Errorf("%.50v: got %q, want %q", c.params, got, c.want)
		}
	}
}

func TestParams_ArePartOfJobIdentity(t *testing.T) {
	request := func(params map[string]string, token string) *pb.SubmitJobRequest {
		return &pb.SubmitJobRequest{Spec: jobWithParams(params, token)}
	}
	monday := ComputeIdentity(request(map[string]string{"day": "mon"}, "a"), nil)
	for _, params := range []map[string]string{nil, {"day": "tue"}, {"day": "mon", "n": ""}} {
		other := ComputeIdentity(request(params, "a"), nil)
		if got := DifferingOptions(monday, other); !slices.Equal(got, []string{"params"}) || Supersedes(other, monday, true, true) {
			t.Errorf("%v differs in %v, or supersedes the job", params, got)
		}
	}
	if again := ComputeIdentity(request(map[string]string{"day": "mon"}, "b"), nil); !Supersedes(again, monday, true, true) {
		t.Error("another variable makes another job")
	}
	change := &pb.RetryJobRequest{Changes: &pb.JobSpec{Params: map[string]string{"day": "tue"}}}
	if _, faults := ApplyRetryChanges(jobWithParams(map[string]string{"day": "mon"}, "a"), change); len(faults) == 0 {
		t.Error("a retry has changed a parameter")
	}
}

func TestParams_RelativePathAddsFolderToIdentity(t *testing.T) {
	in := func(folder string) *pb.SubmitJobRequest {
		return &pb.SubmitJobRequest{Spec: &pb.JobSpec{
			Source: &pb.Source{Folder: folder},
			Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: "FROM read_csv($path)"}}},
			Params: map[string]string{"path": "a.csv"},
		}}
	}
	if len(DifferingOptions(ComputeIdentity(in("/a"), nil), ComputeIdentity(in("/b"), nil))) == 0 {
		t.Error("/a/a.csv and /b/a.csv are the same input")
	}
}
