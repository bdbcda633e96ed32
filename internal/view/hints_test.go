package view

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestCommandHint(t *testing.T) {
	for line, want := range map[string]bool{
		"a | b": true, "a >f": true, "a 2>&1": true, `a "$MILLRACE_FILE"`: true, "convert - out/{/.}.png": false,
		"xargs -I {{}} echo {{}}": false, "read u; curl $u": true, "while read u; do curl $u; done": false, "read h; echo $h; sort": false,
		"sh -c 'wc {}'": false, `sh -c 'wc "$0"' {}`: false, "train {%} {}": true, "jq '.a // {}'": true,
		"tr '|' ,": false, "awk '$1 > 2'": false, "xargs -I {} echo {}": true, `sh -c 'wc "$MILLRACE_FILE"'`: false,
	} {
		spec := &pb.JobSpec{Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: line}}}}
		if hint := CommandHint(spec); (hint != "") != want {
			t.Errorf("%s: the hint is %q", line, hint)
		}
	}
}

// Two reasons for waiting count as the same if only their durations differ.
func TestReasonsWithoutTheirTimes(t *testing.T) {
	same := [2]string{"1 of 2 workers is busy; the first in 59m26.9s", "1 of 2 workers is busy; the first in 31ms"}
	if WithoutDurations(same[0]) != WithoutDurations(same[1]) || WithoutDurations("1 of 2 workers is busy") == WithoutDurations("2 of 2 workers are busy") {
		t.Errorf("%q, %q", WithoutDurations(same[0]), WithoutDurations(same[1]))
	}
}
