package advice

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

func TestForCommand(t *testing.T) {
	for line, want := range map[string]bool{
		"a | b": true, "a >f": true, "a 2>&1": true, `a "$MILLRACE_FILE"`: true, "convert - out/{/.}.png": false,
		"xargs -I {{}} echo {{}}": false, "read u; curl $u": true, "while read u; do curl $u; done": false, "read h; echo $h; sort": false,
		"sh -c 'wc {}'": false, `sh -c 'wc "$0"' {}`: false, "jq '.a // {}'": true,
		"tr '|' ,": false, "awk '$1 > 2'": false, "xargs -I {} echo {}": true, `sh -c 'wc "$MILLRACE_FILE"'`: false,
	} {
		spec := &pb.JobSpec{Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: line}}}}
		if hint := ForCommand(spec); (hint != nil) != want {
			t.Errorf("%s: the hint is %q", line, hint)
		}
	}
}

// The advice for a failure depends on the kind of its cause, not on the wording of its message.
func TestForFailure(t *testing.T) {
	for _, c := range []struct {
		command string
		failure *pb.Failure
		want    *note.Kind
	}{
		{"read u; curl $u", &pb.Failure{ExitStatus: 2}, note.ReadsOneLine},
		{"xargs -I {} echo {}", &pb.Failure{ExitStatus: 2}, note.OwnBraces},
		{"a", &pb.Failure{ExitStatus: 2, Detail: "Usage: a FILE"}, note.CheckArguments},
		{"a", &pb.Failure{Notes: []*pb.Note{note.WorkerCrashed.New()}}, note.SeeWorkerLog},
		{"a", &pb.Failure{Notes: []*pb.Note{note.NoCallSucceeded.New()}}, note.AllBad},
		{"a", &pb.Failure{Notes: []*pb.Note{note.NoBatchSucceeded.New()}}, note.FirstBad},
		{"a", &pb.Failure{Notes: []*pb.Note{note.BatchFailed.New()}, AfterSource: true}, note.BadAfterSource},
	} {
		spec, err := jobspec.ParseJob([]byte("{source: {files: [a]}, limits: {max_bad: 1}, stages: [{command: '"+c.command+"'}]}"), "job.yaml")
		if err != nil {
			t.Fatal(err)
		}
		if got := ForFailure(c.failure, spec); len(got) != 1 || !c.want.Is(got[0]) {
			t.Errorf("got %v, want %s", got, c.want.Name)
		}
	}
}
