package jobspec

import (
	"cmp"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/resources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Concurrency, rate, retries and timeout can be set for a whole job, and overridden for one of its stages. The planner
// turns each stage of the job into a step, and may fuse several steps into one stage of the plan, whose batches then
// pass through all of them. This file resolves the limits of each step, and combines them for such a batch.

// StepLimitPathsByJobPath lists the job limits that a step can override. It maps each limit's path in the job to the
// corresponding path in a stage.
var StepLimitPathsByJobPath = map[string]string{
	"limits.concurrency":   "limits.concurrency",
	"limits.rate":          "limits.rate",
	"retries":              "limits.retries",
	"limits.batch_timeout": "limits.timeout",
}

// EffectiveLimits returns the effective limits of one of a job's stages. Each limit comes from the stage if it is set
// there, and otherwise from the job. For a nil stage, it returns the job's limits. Limits that the user hasn't set
// stay unset.
func EffectiveLimits(spec *pb.JobSpec, s *pb.Stage) *pb.StepLimits {
	own := cmp.Or(s.GetLimits(), &pb.StepLimits{})
	job := cmp.Or(spec, &pb.JobSpec{})
	return &pb.StepLimits{
		Concurrency: cmp.Or(own.Concurrency, job.Limits.GetConcurrency()),
		Rate:        cmp.Or(own.Rate, job.Limits.GetRate()),
		Retries:     cmp.Or(own.Retries, job.Retries),
		Timeout:     cmp.Or(own.Timeout, job.Limits.GetBatchTimeout()),
	}
}

// LimitsByStep holds the result of EffectiveLimits for each stage of a job, indexed by Step.job_stage. Entry 0 has the
// job's limits.
type LimitsByStep []*pb.StepLimits

// NewLimitsByStep returns the limits of a job and of its stages.
func NewLimitsByStep(spec *pb.JobSpec) LimitsByStep {
	all := LimitsByStep{EffectiveLimits(spec, nil)}
	for _, s := range FlattenedStages(spec) {
		all = append(all, EffectiveLimits(spec, s))
	}
	return all
}

// ForStep returns the limits of a plan's step. A step that corresponds to no stage of the job gets the job's
// limits.
func (l LimitsByStep) ForStep(step *workpb.Step) *pb.StepLimits {
	if n := step.GetJobStage(); n < uint32(len(l)) {
		return l[n]
	}
	return l[0]
}

// ForFirstCallingStep returns the limits of the first step that makes calls in a plan's stage, or the job's limits if
// there is no such step.
func (l LimitsByStep) ForFirstCallingStep(stage *workpb.StagePlan) *pb.StepLimits {
	if n, steps := stage.GetCalls().GetStep(), stage.GetSteps(); n < uint32(len(steps)) {
		return l.ForStep(steps[n])
	}
	return l[0]
}

// CombinedForBatch combines the limits of the steps in a plan's stage into limits for whole batches. The stage may be
// nil. A batch gets the lowest concurrency and the fewest retries that any step sets. If the steps differ in
// timeout or concurrency, the batch gets no timeout, and the worker times each step instead. The rate is the
// lowest of the steps' rates, and is only for display.
func (l LimitsByStep) CombinedForBatch(stage *workpb.StagePlan) *pb.StepLimits {
	steps := UserCodeSteps(stage.GetSteps())
	if len(steps) == 0 {
		return l[0]
	}

	first := l.ForStep(steps[0])
	combined := &pb.StepLimits{Concurrency: first.Concurrency, Rate: first.Rate, Retries: first.Retries, Timeout: first.Timeout}
	for _, step := range steps[1:] {
		own := l.ForStep(step)
		if combined.Retries == nil || own.Retries != nil && *own.Retries < *combined.Retries { // nil means unset
			combined.Retries = own.Retries
		}
		if IntervalBetweenCalls(own.Rate) > IntervalBetweenCalls(combined.Rate) {
			combined.Rate = own.Rate
		}
		if own.Concurrency > 0 { // 0 means unlimited
			combined.Concurrency = min(cmp.Or(combined.Concurrency, own.Concurrency), own.Concurrency)
		}
		if !proto.Equal(own.Timeout, combined.Timeout) || own.Concurrency != first.Concurrency {
			combined.Timeout = nil
		}
	}
	return combined
}

// HasMixedConcurrency reports whether the steps of a plan's stage have different concurrency limits. The worker must
// then enforce each step's limit separately.
func (l LimitsByStep) HasMixedConcurrency(stage *workpb.StagePlan) bool {
	steps := UserCodeSteps(stage.GetSteps())
	return slices.ContainsFunc(steps, func(s *workpb.Step) bool { return l.ForStep(s).Concurrency != l.ForStep(steps[0]).Concurrency })
}

// UserCodeSteps returns the steps that run the user's programs and functions, including such steps inside a stream
// step.
func UserCodeSteps(steps []*workpb.Step) (found []*workpb.Step) {
	for _, step := range steps {
		if s := step.GetStream(); s != nil {
			found = append(found, UserCodeSteps(resources.StreamSubsteps(s))...)
		} else if step.GetJobStage() > 0 {
			found = append(found, step)
		}
	}
	return found
}

// HasPerCallTimeout reports whether a step applies its timeout to each call or invocation, and not to a whole batch.
func HasPerCallTimeout(step *workpb.Step) bool {
	return step.GetPython() != nil || step.GetCommand().GetEach()
}

// TakesManyRecordsPerCall reports whether a step's program or Python function gets many records per call.
func TakesManyRecordsPerCall(step *workpb.Step) bool {
	return step.GetCommand() != nil && !step.GetCommand().GetEach() || step.GetPython().GetOptions().GetBatches()
}

// HaveSameRetryLimit reports whether two steps have the same retry limit, or both leave it unset.
func HaveSameRetryLimit(a, b *pb.StepLimits) bool {
	return (a.Retries == nil) == (b.Retries == nil) && a.GetRetries() == b.GetRetries()
}

// FindConflict looks for two steps in the same stage of a plan whose limits are incompatible. It returns a message
// about them, or "" if there are none. The steps of a stream must have the same concurrency. In other jobs, all
// steps of a stage must have the same retry limit if one of them can be retried only by rerunning the whole batch.
func (l LimitsByStep) FindConflict(stages []*workpb.StagePlan) string {
	// A program that reads a whole batch from a pipe has no single call to retry.
	isPiped := func(step *workpb.Step) bool { return step.GetCommand() != nil && !step.GetCommand().GetEach() }
	for _, stage := range stages {
		steps := UserCodeSteps(stage.GetSteps())
		isStream := stage.GetCut().GetSerial()
		sharesRetries := slices.ContainsFunc(steps, isPiped) && !isStream

		for _, step := range steps {
			const text = "steps %d and %d work on each batch together, so they need the same %s"
			switch a, b := l.ForStep(steps[0]), l.ForStep(step); {
			case a.Concurrency != b.Concurrency && isStream:
				return fmt.Sprintf(text, steps[0].GetJobStage(), step.GetJobStage(), "concurrency (-j)")
			case sharesRetries && !HaveSameRetryLimit(a, b):
				return fmt.Sprintf(text, steps[0].GetJobStage(), step.GetJobStage(), "retries (--retries)")
			}
		}
	}
	return ""
}
