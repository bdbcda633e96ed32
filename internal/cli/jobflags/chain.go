package jobflags

import (
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/settings"
	"github.com/millrace/millrace/internal/jobspec"
)

// Flags such as --sql and --command each add a step, and several steps form a chain. In a chain, a flag that sets
// a field of a stage applies to the step before it. If such a flag comes before the first step, it applies to
// every step that supports it.

// step is one occurrence of a flag that adds a step, such as --command.
type step struct{ flag, text string }

// use is one occurrence of a job flag on the command line.
type use struct {
	// step is the number of steps before the flag.
	step   int
	parsed any
}

// stepFlag adds a flag that adds a step. The flag has the name of the stage's field.
func (f *Flags) stepFlag(name, placeholder, usage string) {
	added := repeatable(f, name, "stages[]."+name, placeholder, usage, func(text string) (string, error) {
		f.steps = append(f.steps, step{name, text})
		return text, nil
	})
	added.apply = func(*pb.JobSpec, any) {} // see addStages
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

// stageField maps the path of a flag's usual field to the path of the field that the flag sets when it follows a
// step in a chain. It returns "" if the flag always applies to the whole job.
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
	// The flag --each-line describes the job's input, so skip the steps that read the files of an {out}.
	case f.isChain() && u.step == 0 && flag.name == "each-line":
		getsFiles := func(s *pb.Stage) bool { return jobspec.FollowsOut(spec, s) }
		flag.apply(&pb.JobSpec{Stages: slices.DeleteFunc(slices.Clone(spec.Stages), getsFiles)}, u.parsed)
	case f.isChain() && u.step == 0 && flag.name == "tag": // skip steps that feed a program, which would read the tags as data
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

// stepAt returns the number of the chain's step that a field path such as stages[0].sql belongs to, or 0.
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

// setsOwn reports whether any flag that follows the given step sets a field, such as stages.command_options, or
// one of its subfields.
func (f *Flags) setsOwn(step int, field string) bool {
	return slices.ContainsFunc(f.all, func(flag *jobFlag) bool {
		_, sets := cutPath(strings.ReplaceAll(stageField(flag.field), "[]", ""), field)
		return sets && f.givenAfter(flag.name, step)
	})
}

// withStep adds the name of the step to a translated fault, if the fault's field belongs to a step of a chain.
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
