package plan

import (
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/vmihailenco/msgpack/v5"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

func planWith(later ...Stage) *Plan {
	return &Plan{Fragments: []Fragment{{Extent: 1}}, Stages: append([]Stage{{Input: pb.StageInput_STAGE_INPUT_SOURCE}}, later...)}
}

func TestInvalidGraphs(t *testing.T) {
	collect, first := Stage{Input: pb.StageInput_STAGE_INPUT_COLLECT}, []int{1}
	for want, p := range map[string]*Plan{
		"":                      planWith(slices.Repeat([]Stage{collect}, api.MaxPlanStages-1)...),
		"has 1000 stages":       planWith(slices.Repeat([]Stage{collect}, api.MaxPlanStages)...),
		"the first stage must":  {Stages: []Stage{collect}},
		"has 0 partitions":      planWith(Stage{Input: pb.StageInput_STAGE_INPUT_PARTITIONS}),
		"has 65537 partitions":  planWith(Stage{Input: pb.StageInput_STAGE_INPUT_PARTITIONS, Partitions: api.MaxPartitions + 1}),
		"reads stage 0":         planWith(Stage{Input: pb.StageInput_STAGE_INPUT_COLLECT, Reads: []Read{{Stages: []int{0}}}}),
		"more than 999 stages":  planWith(Stage{Input: pb.StageInput_STAGE_INPUT_COLLECT, Reads: []Read{{Stages: slices.Repeat(first, api.MaxPlanStages+1)}}}),
		"has two inputs":        planWith(Stage{Reads: []Read{{Stages: first}}}),
		"must read all outputs": planWith(Stage{Reads: []Read{{Stages: first, Mode: pb.ReadMode_READ_MODE_FORWARD, Table: true}}}),
		"it must be one batch":  planWith(Stage{Replans: true}),
		"if a stage replans":    planWith(Stage{Input: pb.StageInput_STAGE_INPUT_COLLECT, Replans: true, Payload: make([]byte, maxReplanned+1)}),
	} {
		if err := p.Check(); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

// olderPlan decodes as versions with file lists, but without graphs, do.
type olderPlan struct {
	Fragments []Fragment
	List      *FileList
	Stages    []struct{ Name string }
	Payload   []byte
}

func TestAnOlderVersionRefusesAGraph(t *testing.T) {
	for name, p := range map[string]*Plan{
		"chain":       planWith(Stage{Input: pb.StageInput_STAGE_INPUT_COLLECT}),
		"second scan": planWith(Stage{Input: pb.StageInput_STAGE_INPUT_SOURCE}),
		"partitions":  planWith(Stage{Input: pb.StageInput_STAGE_INPUT_PARTITIONS, Partitions: 2}),
		"read":        planWith(Stage{Input: pb.StageInput_STAGE_INPUT_COLLECT, Reads: []Read{{Stages: []int{1}}}}),
		"replan":      planWith(Stage{Input: pb.StageInput_STAGE_INPUT_COLLECT, Replans: true}),
		"part":        {Stages: []Stage{{Scan: &Scan{}}}},
	} {
		data, err := msgpack.Marshal(p)
		read := &Plan{}
		if err != nil || msgpack.Unmarshal(data, read) != nil || !reflect.DeepEqual(read, p) {
			t.Errorf("%s is read as %+v, %v", name, read, err)
		}
		accepted := msgpack.Unmarshal(data, &olderPlan{}) == nil || msgpack.Unmarshal(data, &[1]olderPlan{}) == nil
		if accepted != (name == "chain") {
			t.Errorf("%s: accepted by an older version: %v", name, accepted)
		}
	}
}

// A cut is stored by the Go names of its fields, so a field that is renamed in proto/ would be lost.
func TestAStoredCutIsRead(t *testing.T) {
	stored := map[string]any{"Rule": uint8(4), "Size": 2, "MaxFiles": 3, "WholeFiles": true, "Seen": true, "Serial": true, "LeastBytes": 5}
	want := &pb.Cut{Rule: pb.CutRule_CUT_RULE_RECORDS, Size: 2, MaxFiles: 3, WholeFiles: true, Seen: true, Serial: true, LeastBytes: 5}
	data, err := msgpack.Marshal(map[string]any{"Cut": stored})
	var read Stage
	if err != nil || msgpack.Unmarshal(data, &read) != nil || !proto.Equal(read.Cut, want) {
		t.Errorf("the cut is read as %v, %v", read.Cut, err)
	}
}
