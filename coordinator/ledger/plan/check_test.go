package plan

import (
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

func planWith(later ...*pb.StagePlan) *pb.Plan {
	return &pb.Plan{Fragments: []*pb.Fragment{{Extent: 1}}, Stages: append([]*pb.StagePlan{{Input: pb.StageInput_STAGE_INPUT_SOURCE}}, later...)}
}

func TestInvalidGraphs(t *testing.T) {
	collect, first := &pb.StagePlan{Input: pb.StageInput_STAGE_INPUT_COLLECT}, []uint32{1}
	for want, p := range map[string]*pb.Plan{
		"":                      planWith(slices.Repeat([]*pb.StagePlan{collect}, api.MaxPlanStages-1)...),
		"has 1000 stages":       planWith(slices.Repeat([]*pb.StagePlan{collect}, api.MaxPlanStages)...),
		"the first stage must":  {Stages: []*pb.StagePlan{collect}},
		"has 0 partitions":      planWith(&pb.StagePlan{Input: pb.StageInput_STAGE_INPUT_PARTITIONS}),
		"has 65537 partitions":  planWith(&pb.StagePlan{Input: pb.StageInput_STAGE_INPUT_PARTITIONS, Partitions: api.MaxPartitions + 1}),
		"reads stage 0":         planWith(&pb.StagePlan{Input: pb.StageInput_STAGE_INPUT_COLLECT, Reads: []*pb.Read{{Stages: []uint32{0}}}}),
		"more than 999 stages":  planWith(&pb.StagePlan{Input: pb.StageInput_STAGE_INPUT_COLLECT, Reads: []*pb.Read{{Stages: slices.Repeat(first, api.MaxPlanStages+1)}}}),
		"has two inputs":        planWith(&pb.StagePlan{Reads: []*pb.Read{{Stages: first}}}),
		"must read all outputs": planWith(&pb.StagePlan{Reads: []*pb.Read{{Stages: first, Mode: pb.ReadMode_READ_MODE_FORWARD, Table: "t"}}}),
		"it must be one batch":  planWith(&pb.StagePlan{Replans: true}),
		"if a stage replans":    planWith(&pb.StagePlan{Input: pb.StageInput_STAGE_INPUT_COLLECT, Replans: true, Reason: strings.Repeat("x", maxReplanned)}),
	} {
		if err := Check(p); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}
