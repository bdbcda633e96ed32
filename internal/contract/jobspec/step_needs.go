package jobspec

import (
	"cmp"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/resources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A retry may change the cores and the memory of a step. Each step of a plan has a copy of these requirements, which
// workers compare with the spec, so the change must be applied to the plan as well.

// NeedsByStep holds the resources of each stage of a job, in the order of FlattenedStages. The entry for a stage without
// requirements is an empty message, because a list in a message can't contain nil.
type NeedsByStep []*workpb.Needs

// NewNeedsByStep returns the resources of a job's stages.
func NewNeedsByStep(spec *pb.JobSpec) (all NeedsByStep) {
	for _, s := range FlattenedStages(spec) {
		all = append(all, cmp.Or(resources.FromStageSpec(s), &workpb.Needs{}))
	}
	return all
}

// ForStep returns the resources of a plan's step, or nil if it has no requirements. If the list has no entry for the
// step, they are the step's own.
func (all NeedsByStep) ForStep(step *workpb.Step) *workpb.Needs {
	switch n := int(step.GetJobStage()); {
	case n < 1 || n > len(all):
		return step.GetNeeds()
	case proto.Size(all[n-1]) == 0:
		return nil
	default:
		return all[n-1]
	}
}

// ChangesStage reports whether any step in a plan's stage has other resources than those in the list.
func (all NeedsByStep) ChangesStage(stage *workpb.StagePlan) bool {
	differs := func(step *workpb.Step) bool { return !proto.Equal(all.ForStep(step), step.GetNeeds()) }
	return slices.ContainsFunc(UserCodeSteps(stage.GetSteps()), differs)
}

// ApplyToStage returns a plan's stage whose steps have the resources in the list. It doesn't modify its argument.
func (all NeedsByStep) ApplyToStage(stage *workpb.StagePlan) *workpb.StagePlan {
	if !all.ChangesStage(stage) {
		return stage
	}
	stage = proto.CloneOf(stage)
	for _, step := range UserCodeSteps(stage.GetSteps()) {
		step.Needs = all.ForStep(step)
	}
	return stage
}
