package jobspec

import (
	"cmp"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/needs"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// StepLimitFields lists the job limits that a step can override. It maps each limit's path in the job to the
// corresponding path in a stage.
var StepLimitFields = map[string]string{
	"limits.concurrency":   "limits.concurrency",
	"limits.rate":          "limits.rate",
	"retries":              "limits.retries",
	"limits.batch_timeout": "limits.timeout",
}

// LimitsOf returns the effective limits of one of a job's stages. Each limit comes from the stage if it is set
// there, and otherwise from the job. For a nil stage, it returns the job's limits. Limits that the user hasn't set
// stay unset.
func LimitsOf(spec *pb.JobSpec, s *pb.Stage) *pb.StepLimits {
	own := cmp.Or(s.GetLimits(), &pb.StepLimits{})
	job := cmp.Or(spec, &pb.JobSpec{})
	return &pb.StepLimits{
		Concurrency: cmp.Or(own.Concurrency, job.Limits.GetConcurrency()),
		Rate:        cmp.Or(own.Rate, job.Limits.GetRate()),
		Retries:     cmp.Or(own.Retries, job.Retries),
		Timeout:     cmp.Or(own.Timeout, job.Limits.GetBatchTimeout()),
	}
}

// StepLimits holds the result of LimitsOf for each stage of a job, indexed by Step.job_stage. Entry 0 has the
// job's limits.
type StepLimits []*pb.StepLimits

// AllLimits returns the limits of a job and of its stages.
func AllLimits(spec *pb.JobSpec) StepLimits {
	all := StepLimits{LimitsOf(spec, nil)}
	for _, s := range Stages(spec) {
		all = append(all, LimitsOf(spec, s))
	}
	return all
}

// OfStep returns the limits of a plan's step. A step that corresponds to no stage of the job gets the job's
// limits.
func (all StepLimits) OfStep(step *workpb.Step) *pb.StepLimits {
	if n := step.GetJobStage(); n < uint32(len(all)) {
		return all[n]
	}
	return all[0]
}

// OfCalls returns the limits of the first step that makes calls in a plan's stage, or the job's limits if there is
// no such step.
func (all StepLimits) OfCalls(stage *workpb.StagePlan) *pb.StepLimits {
	if n, steps := stage.GetCalls().GetStep(), stage.GetSteps(); n < uint32(len(steps)) {
		return all.OfStep(steps[n])
	}
	return all[0]
}

// OfBatches combines the limits of the steps in a plan's stage into limits for whole batches. The stage may be
// nil. A batch gets the lowest concurrency and the fewest retries that any step sets. If the steps differ in
// timeout or concurrency, the batch gets no timeout, and the worker times each step instead. The rate is the
// lowest of the steps' rates, and is only for display.
func (all StepLimits) OfBatches(stage *workpb.StagePlan) *pb.StepLimits {
	steps := UsersSteps(stage.GetSteps())
	if len(steps) == 0 {
		return all[0]
	}
	first := all.OfStep(steps[0])
	batches := &pb.StepLimits{Concurrency: first.Concurrency, Rate: first.Rate, Retries: first.Retries, Timeout: first.Timeout}
	for _, step := range steps[1:] {
		own := all.OfStep(step)
		if batches.Retries == nil || own.Retries != nil && *own.Retries < *batches.Retries {
			batches.Retries = own.Retries
		}
		if Interval(own.Rate) > Interval(batches.Rate) {
			batches.Rate = own.Rate
		}
		if own.Concurrency > 0 {
			batches.Concurrency = min(cmp.Or(batches.Concurrency, own.Concurrency), own.Concurrency)
		}
		if !proto.Equal(own.Timeout, batches.Timeout) || own.Concurrency != first.Concurrency {
			batches.Timeout = nil
		}
	}
	return batches
}

// Uneven reports whether the steps of a plan's stage have different concurrency limits. The worker must then
// enforce each step's limit separately.
func (all StepLimits) Uneven(stage *workpb.StagePlan) bool {
	steps := UsersSteps(stage.GetSteps())
	return slices.ContainsFunc(steps, func(s *workpb.Step) bool { return all.OfStep(s).Concurrency != all.OfStep(steps[0]).Concurrency })
}

// UsersSteps returns the steps that run the user's programs and functions, including such steps inside a stream
// step.
func UsersSteps(steps []*workpb.Step) (found []*workpb.Step) {
	for _, step := range steps {
		if s := step.GetStream(); s != nil {
			found = append(found, UsersSteps(needs.StepsOf(s))...)
		} else if step.GetJobStage() > 0 {
			found = append(found, step)
		}
	}
	return found
}

// TimesItsCalls reports whether a step applies its timeout to each call or invocation, and not to a whole batch.
func TimesItsCalls(step *workpb.Step) bool {
	return step.GetPython() != nil || step.GetCommand().GetEach()
}

// TakesBatches reports whether a step's program or Python function gets many records per call.
func TakesBatches(step *workpb.Step) bool {
	return step.GetCommand() != nil && !step.GetCommand().GetEach() || step.GetPython().GetOptions().GetBatches()
}

// SameRetries reports whether two steps have the same retry limit, or both leave it unset.
func SameRetries(a, b *pb.StepLimits) bool {
	return (a.Retries == nil) == (b.Retries == nil) && a.GetRetries() == b.GetRetries()
}

// Conflict looks for two steps in the same stage of a plan whose limits are incompatible. It returns a message
// about them, or "" if there are none. The steps of a stream must have the same concurrency. In other jobs, all
// steps of a stage must have the same retry limit if one of them can be retried only by rerunning the whole batch.
func (all StepLimits) Conflict(stages []*workpb.StagePlan) string {
	isPiped := func(step *workpb.Step) bool { return step.GetCommand() != nil && !step.GetCommand().GetEach() }
	for _, stage := range stages {
		steps := UsersSteps(stage.GetSteps())
		sharesRetries := slices.ContainsFunc(steps, isPiped) && !stage.GetCut().GetSerial()
		for _, step := range steps {
			const text = "steps %d and %d work on each batch together, so they need the same %s"
			switch a, b := all.OfStep(steps[0]), all.OfStep(step); {
			case a.Concurrency != b.Concurrency && stage.GetCut().GetSerial():
				return fmt.Sprintf(text, steps[0].GetJobStage(), step.GetJobStage(), "concurrency (-j)")
			case sharesRetries && !SameRetries(a, b):
				return fmt.Sprintf(text, steps[0].GetJobStage(), step.GetJobStage(), "retries (--retries)")
			}
		}
	}
	return ""
}
