package jobflags

import (
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// Flags such as --sql and --command each add a step, and several steps form a chain. Other flags, such as --shell,
// configure a step. In a chain, such a flag applies to the step that precedes it on the command line. If it comes
// before the first step, it applies to every step that supports it. For example, only the second program
// runs in a shell in `--command A --command B --shell`, but both do in `--shell --command A --command B`.

// stepArgument is one occurrence of a flag that adds a step, such as --command.
type stepArgument struct{ flagName, value string }

// flagOccurrence is one occurrence of a job flag on the command line.
type flagOccurrence struct {
	// precedingSteps is the number of steps that precede the flag on the command line.
	precedingSteps int
	parsedValue    any
}

// addStepFlag defines a flag, such as --sql, that adds a step to the job each time it is used. The flag has the same
// name as the field that it sets in the step's stage.
func (f *Flags) addStepFlag(name, placeholder, usage string) {
	added := addRepeatableFlag(f, name, "stages[]."+name, placeholder, usage, func(text string) (string, error) {
		f.steps = append(f.steps, stepArgument{name, text})
		return text, nil
	})
	added.apply = func(*pb.JobSpec, any) {} // do nothing here, because appendStepStages creates the stages
	settings.MarkBeginsStep(f.cmd.Flags().Lookup(name).Value)
}

// appendStepStages gives a job one stage for each step.
func (f *Flags) appendStepStages(spec *pb.JobSpec) {
	for _, s := range f.steps {
		stage := &pb.Stage{}
		setField(stage.ProtoReflect(), s.flagName, s.value)
		spec.Stages = append(spec.Stages, stage)
	}
}

func (f *Flags) hasMultipleSteps() bool { return len(f.steps) > 1 }

// perStageFieldPath returns the path of the stage's field that a flag sets when it follows a step in a chain. The
// argument is the path of the field that the flag sets otherwise. It returns "" if the flag always applies to the
// whole job.
func perStageFieldPath(path string) string {
	if strings.HasPrefix(path, "stages[].") {
		return path
	}
	if own, ok := jobspec.StepLimitPathsByJobPath[path]; ok {
		return "stages[]." + own
	}
	return ""
}

// applyOccurrence updates spec with one use of a flag. To restrict a flag to some stages, it applies the flag to a
// temporary spec that points to only those stages.
func (f *Flags) applyOccurrence(spec *pb.JobSpec, flag *jobFlag, occurrence flagOccurrence) {
	precedesChain := f.hasMultipleSteps() && occurrence.precedingSteps == 0

	switch stagePath := perStageFieldPath(flag.fieldPath); {
	// Before the first step, --each-line describes the job's input. So don't apply it to a step that reads the
	// files that the previous step wrote to {out}.
	case precedesChain && flag.name == "each-line":
		getsFiles := func(s *pb.Stage) bool { return jobspec.RunsPerPreviousOutputFile(spec, s) }
		flag.apply(&pb.JobSpec{Stages: slices.DeleteFunc(slices.Clone(spec.Stages), getsFiles)}, occurrence.parsedValue)

	// Don't apply --tag to a step whose output goes to a program, because that program would read the tags as
	// data.
	case precedesChain && flag.name == "tag":
		feedsProgram := func(s *pb.Stage) bool {
			next := slices.Index(spec.Stages, s) + 1
			return next < len(spec.Stages) && spec.Stages[next].GetCommand() != ""
		}
		flag.apply(&pb.JobSpec{Stages: slices.DeleteFunc(slices.Clone(spec.Stages), feedsProgram)}, occurrence.parsedValue)

	// The flag applies to the whole job.
	case !f.hasMultipleSteps() || occurrence.precedingSteps == 0 || stagePath == "":
		flag.apply(spec, occurrence.parsedValue)

	// A limit such as -j follows a step, and so becomes that step's own limit.
	case stagePath != flag.fieldPath:
		setField(spec.Stages[occurrence.precedingSteps-1].ProtoReflect(), strings.TrimPrefix(stagePath, "stages[]."), occurrence.parsedValue)

	// An option of a stage applies to the preceding step.
	default:
		flag.apply(&pb.JobSpec{Stages: spec.Stages[occurrence.precedingSteps-1 : occurrence.precedingSteps]}, occurrence.parsedValue)
	}
}

// stageLimitOverrideWarning returns a warning if a flag such as -j has no effect on a stage, because the job file gives
// that stage its own limit.
func (f *Flags) stageLimitOverrideWarning(spec *pb.JobSpec) string {
	for _, flag := range f.definitions {
		if !f.hasJobFile || !f.isAnyFlagSet(flag.name) {
			continue
		}
		if n := jobspec.FirstStepOverridingLimit(spec, flag.fieldPath); n > 0 {
			return fmt.Sprintf("--%s doesn't apply to stage %d, which has its own limit: change that limit in the job file", flag.name, n)
		}
	}
	return ""
}

// stepNumberForPath returns the step that a field path belongs to, counted from 1. For example, it returns 1 for
// stages[0].sql. It returns 0 if the job is not a chain, or the path is not in a stage.
func (f *Flags) stepNumberForPath(path string) int {
	var index int
	if _, err := fmt.Sscanf(path, "stages[%d]", &index); err != nil || !f.hasMultipleSteps() {
		return 0
	}
	return index + 1
}

// isSetAfterStep reports whether a flag appears on the command line after exactly the given number of steps.
func (f *Flags) isSetAfterStep(name string, steps int) bool {
	return slices.ContainsFunc(f.definitions, func(flag *jobFlag) bool {
		return flag.name == name && slices.ContainsFunc(flag.occurrences, func(u flagOccurrence) bool { return u.precedingSteps == steps })
	})
}

// stepSetsField reports whether a flag of the given step sets a certain field or one of its subfields. The field is a
// path such as stages.command_options.
func (f *Flags) stepSetsField(step int, field string) bool {
	return slices.ContainsFunc(f.definitions, func(flag *jobFlag) bool {
		_, sets := cutParentPath(strings.ReplaceAll(perStageFieldPath(flag.fieldPath), "[]", ""), field)
		return sets && f.isSetAfterStep(flag.name, step)
	})
}

// prefixWithStep prefixes a validation error with the step that it is about, as in "step 2 (--sql): ". It returns the
// error unchanged if the field at path doesn't belong to a step of a chain.
func (f *Flags) prefixWithStep(fault jobspec.Fault, path string) jobspec.Fault {
	n := f.stepNumberForPath(path)
	if n == 0 {
		return fault
	}
	fault.Path = fmt.Sprintf("step %d (--%s): %s", n, f.steps[n-1].flagName, fault.Path)
	if fault.OutOfScope {
		fault.Meant += ", or move it: a flag belongs to the step before it, and a flag before the first step applies to all steps"
	}
	return fault
}
