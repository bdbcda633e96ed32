package model

import (
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func planWithLaterStages(later ...*workpb.StagePlan) *workpb.Plan {
	return &workpb.Plan{Fragments: []*workpb.Fragment{{Extent: 1}}, Stages: append([]*workpb.StagePlan{{Input: workpb.StageInput_STAGE_INPUT_SOURCE}}, later...)}
}

func TestValidatePlan_RejectsInvalidStageGraphs(t *testing.T) {
	collect, first := &workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_COLLECT}, []uint32{1}
	for want, p := range map[string]*workpb.Plan{
		"":                      planWithLaterStages(slices.Repeat([]*workpb.StagePlan{collect}, jobspec.MaxPlanStages-1)...),
		"has 1000 stages":       planWithLaterStages(slices.Repeat([]*workpb.StagePlan{collect}, jobspec.MaxPlanStages)...),
		"the first stage must":  {Stages: []*workpb.StagePlan{collect}},
		"has 0 partitions":      planWithLaterStages(&workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_PARTITIONS}),
		"has 65537 partitions":  planWithLaterStages(&workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_PARTITIONS, Partitions: jobspec.MaxPartitions + 1}),
		"reads stage 0":         planWithLaterStages(&workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_COLLECT, Reads: []*workpb.StageRead{{Stages: []uint32{0}}}}),
		"more than 999 stages":  planWithLaterStages(&workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_COLLECT, Reads: []*workpb.StageRead{{Stages: slices.Repeat(first, jobspec.MaxPlanStages+1)}}}),
		"has two inputs":        planWithLaterStages(&workpb.StagePlan{Reads: []*workpb.StageRead{{Stages: first}}}),
		"must read all outputs": planWithLaterStages(&workpb.StagePlan{Reads: []*workpb.StageRead{{Stages: first, Mode: workpb.ReadMode_READ_MODE_FORWARD, Table: "t"}}}),
		"it must be one batch":  planWithLaterStages(&workpb.StagePlan{Replans: true}),
		"if a stage replans":    planWithLaterStages(&workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_COLLECT, Replans: true, Reason: strings.Repeat("x", maxReplannedStageBytes)}),
	} {
		if err := ValidatePlan(p); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}
