package advice

import (
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
)

func TestRepeatedCallsCaution_FollowsAllRebuildAdvice(t *testing.T) {
	program, query := &pb.Stage{Processor: &pb.Stage_Command{Command: "mail"}}, &pb.Stage{Processor: &pb.Stage_Sql{Sql: "FROM input"}}
	for spec, warns := range map[*pb.JobSpec]bool{
		{Incremental: true, Stages: []*pb.Stage{query, program}}:                                  true,
		{Incremental: true, Stages: []*pb.Stage{{Processor: &pb.Stage_Python{Python: "f.py:f"}}}}: true,
		{Incremental: true, Stages: []*pb.Stage{{Processor: &pb.Stage_Function{Function: "f"}}}}:  true,
		{Incremental: true, Stages: []*pb.Stage{query}}:                                           false,
		{Incremental: true, Stages: []*pb.Stage{program}, StartOver: true}:                        false,
		{Stages: []*pb.Stage{program}}:                                                            false,
	} {
		for _, kind := range note.Kinds {
			n := kind.New()
			before := strings.ReplaceAll(n.Text, "--overwrite-partitions", "")
			advises := strings.Contains(before, "--overwrite") || strings.Contains(before, "--if-changed replace")
			AppendRepeatedCallsCaution(spec, n)
			if got := n.Text != kind.New().Text; got != (warns && (advises || kind == note.ReplacedRuns)) {
				t.Errorf("%v: %s: %s", spec, kind.Name, n.Text)
			}
		}
		for message, advises := range map[string]bool{
			note.QueryChanged.New().Text:                           true,
			"the marker is damaged: run once with --overwrite":     true,
			note.FailedCommandPrefix + `"sync --overwrite" failed`: false,
			"the disk is full":                                     false,
		} {
			if got := overwriteCautionHint(&pb.Failure{Message: message}, spec); note.RepeatsCalls.Is(got) != (warns && advises) {
				t.Errorf("%v: %q has the hint %v", spec, message, got)
			}
		}
	}
}
