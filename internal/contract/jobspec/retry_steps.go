package jobspec

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
)

// A retry can change a limit for single steps, as in `millrace retry ID --step 2 --timeout 5m`. Users count steps from
// 1, in the order of FlattenedStages.

// RunsUserCode reports whether a stage is a program or a function.
func RunsUserCode(s *pb.Stage) bool {
	return s.GetCommand() != "" || s.GetPython() != "" || s.GetFunction() != ""
}

// resolveRetrySteps returns the stages that are listed, by name or number, in RetryJobRequest.steps.
func (c *specChecker) resolveRetrySteps(spec *pb.JobSpec, names []string) (named []*pb.Stage) {
	stages := FlattenedStages(spec)
	for _, name := range names {
		// n is the step's number, or 0 if no stage has the name.
		n, err := strconv.Atoi(name)
		if err != nil && name != "" {
			n = 1 + slices.IndexFunc(stages, func(s *pb.Stage) bool { return strings.EqualFold(s.GetName(), name) })
		}

		switch {
		case n < 1 || n > len(stages):
			c.addRequestError("steps", "", "has no step "+quoteTruncated(name), fmt.Sprintf("give a stage's name, or a number from 1 to %d", len(stages)))
		case !RunsUserCode(stages[n-1]):
			c.addRequestError("steps", "step "+name, "is neither a program nor a function", "it uses the job's limits, so change those without naming a step")
		case !slices.Contains(named, stages[n-1]):
			named = append(named, stages[n-1])
		}
	}
	return named
}

// applyStepLimitChange applies a retry's change of one limit to the steps that the retry names, and reports whether it
// did so. If the retry names no step, the change is meant for the whole job. applyStepLimitChange then adds a fault if
// a step overrides that limit, because the change would not affect that step.
func (c *specChecker) applyStepLimitChange(spec *pb.JobSpec, named []*pb.Stage, changes *pb.JobSpec, path string) bool {
	stagePath, isStepLimit := StepLimitPathsByJobPath[path]
	if !isStepLimit {
		return false
	}

	from := &pb.Stage{Limits: EffectiveLimits(changes, nil)}
	for _, s := range named {
		copyRetryOptionAtPath(s.ProtoReflect(), from.ProtoReflect(), stagePath)
	}
	if len(named) > 0 {
		return true
	}

	if n := FirstStepOverridingLimit(spec, path); n > 0 {
		c.addRequestError("steps", fmt.Sprintf("step %d", n), "has its own "+strings.TrimPrefix(stagePath, "limits."),
			fmt.Sprintf("name the steps to change, as in --step %d", n))
	}
	return false
}

// FirstStepOverridingLimit returns the number, counted from 1, of the first stage that overrides the job's limit at the
// given path. It returns 0 if there is none.
func FirstStepOverridingLimit(spec *pb.JobSpec, path string) int {
	name, isStepLimit := strings.CutPrefix(StepLimitPathsByJobPath[path], "limits.")
	return 1 + slices.IndexFunc(FlattenedStages(spec), func(s *pb.Stage) bool {
		own := s.GetLimits().ProtoReflect()
		return isStepLimit && own.Has(own.Descriptor().Fields().ByName(protoreflect.Name(name)))
	})
}
