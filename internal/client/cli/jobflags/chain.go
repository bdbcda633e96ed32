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
// before the first step, it applies to every step that supports it.

// step is one occurrence of a flag that adds a step, such as --command.
type step struct{ flag, text string }

// use is one occurrence of a job flag on the command line.
type use struct {
	// step is the number of steps that precede the flag on the command line.
	step   int
	parsed any
}

// stepFlag defines a flag, such as --sql, that adds a step to the job each time it is used. The flag has the same
// name as the field that it sets in the step's stage.
func (f *Flags) stepFlag(name, placeholder, usage string) {
	added := repeatable(f, name, "stages[]."+name, placeholder, usage, func(text string) (string, error) {
		f.steps = append(f.steps, step{name, text})
		return text, nil
	})
	added.apply = func(*pb.JobSpec, any) {} // do nothing here, because addStages creates the stages
	settings.BeginsStep(f.cmd.Flags().Lookup(name).Value)
}

// addStages gives a job one stage for each step.
func (f *Flags) addStages(spec *pb.JobSpec) {
	for _, s := range f.steps {
		stage := &pb.Stage{}
		setField(stage.ProtoReflect(), s.flag, s.text)
		spec.Stages = append(spec.Stages, stage)
	}
}

func (f *Flags) isChain() bool { return len(f.steps) > 1 }

// stageField returns the path of the stage's field that a flag sets when it follows a step in a chain. The
// argument is the path of the field that the flag sets otherwise. It returns "" if the flag always applies to the
// whole job.
func stageField(path string) string {
	if strings.HasPrefix(path, "stages[].") {
		return path
	}
	if own, ok := jobspec.StepLimitFields[path]; ok {
		return "stages[]." + own
	}
	return ""
}

// applyUse updates spec with one use of a flag.
func (f *Flags) applyUse(spec *pb.JobSpec, flag *jobFlag, u use) {
	switch own := stageField(flag.field); {
	// Before the first step, --each-line describes the job's input. So don't apply it to a step that reads the
	// files that the previous step wrote to {out}.
	case f.isChain() && u.step == 0 && flag.name == "each-line":
		getsFiles := func(s *pb.Stage) bool { return jobspec.FollowsOut(spec, s) }
		flag.apply(&pb.JobSpec{Stages: slices.DeleteFunc(slices.Clone(spec.Stages), getsFiles)}, u.parsed)
	// Don't apply --tag to a step whose output goes to a program, because that program would read the tags as
	// data.
	case f.isChain() && u.step == 0 && flag.name == "tag":
		feedsProgram := func(s *pb.Stage) bool {
			next := slices.Index(spec.Stages, s) + 1
			return next < len(spec.Stages) && spec.Stages[next].GetCommand() != ""
		}
		flag.apply(&pb.JobSpec{Stages: slices.DeleteFunc(slices.Clone(spec.Stages), feedsProgram)}, u.parsed)
	case !f.isChain() || u.step == 0 || own == "":
		flag.apply(spec, u.parsed)
	case own != flag.field:
		setField(spec.Stages[u.step-1].ProtoReflect(), strings.TrimPrefix(own, "stages[]."), u.parsed)
	default:
		flag.apply(&pb.JobSpec{Stages: spec.Stages[u.step-1 : u.step]}, u.parsed)
	}
}

// ownLimitWarning returns a warning if a flag such as -j has no effect on a stage, because the job file gives that
// stage its own limit.
func (f *Flags) ownLimitWarning(spec *pb.JobSpec) string {
	for _, flag := range f.all {
		if !f.fromFile || !f.anyGiven(flag.name) {
			continue
		}
		if n := jobspec.StepWithOwn(spec, flag.field); n > 0 {
			return fmt.Sprintf("--%s doesn't hold for stage %d, which has its own: change it in the job file", flag.name, n)
		}
	}
	return ""
}

// stepAt returns the step that a field path belongs to, counted from 1. For example, it returns 1 for
// stages[0].sql. It returns 0 if the job is not a chain, or the path is not in a stage.
func (f *Flags) stepAt(path string) int {
	var index int
	if _, err := fmt.Sscanf(path, "stages[%d]", &index); err != nil || !f.isChain() {
		return 0
	}
	return index + 1
}

// givenAfter reports whether a flag appears on the command line after exactly the given number of steps.
func (f *Flags) givenAfter(name string, steps int) bool {
	return slices.ContainsFunc(f.all, func(flag *jobFlag) bool {
		return flag.name == name && slices.ContainsFunc(flag.uses, func(u use) bool { return u.step == steps })
	})
}

// setsOwn reports whether a flag of the given step sets a certain field or one of its subfields. The field is a
// path such as stages.command_options.
func (f *Flags) setsOwn(step int, field string) bool {
	return slices.ContainsFunc(f.all, func(flag *jobFlag) bool {
		_, sets := cutPath(strings.ReplaceAll(stageField(flag.field), "[]", ""), field)
		return sets && f.givenAfter(flag.name, step)
	})
}

// withStep prefixes a fault with the step that it is about, as in "step 2 (--sql): ". It returns the fault
// unchanged if the field at path doesn't belong to a step of a chain.
func (f *Flags) withStep(fault jobspec.Fault, path string) jobspec.Fault {
	n := f.stepAt(path)
	if n == 0 {
		return fault
	}
	fault.Path = fmt.Sprintf("step %d (--%s): %s", n, f.steps[n-1].flag, fault.Path)
	if fault.OutOfScope {
		fault.Meant += ", or move it: a flag belongs to the step before it, and before the first step it holds for each"
	}
	return fault
}
