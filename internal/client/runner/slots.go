package runner

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/connlimit"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processors/python/pyimports"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// By default a local run has one slot per core, and each call of a program or a synchronous function occupies a slot.
// A job with -j 100 on eight cores would therefore run only eight calls at once. This file raises the number of slots
// to match the job's concurrency, as far as the limit on open files allows. A Python function that is async or uses
// threads needs only one slot, because all its calls run in one process.

const (
	// openFilesPerProcess is how many open files a batch needs for one program: its pipes, input and output.
	openFilesPerProcess = 10
	// reservedOpenFiles is how many open files the rest of this process needs.
	reservedOpenFiles = 64
)

// chooseSlotCount returns the number of slots for a local job. It emits a note if there are too few for the job's
// concurrency.
func (r *jobRun) chooseSlotCount(local LocalConfig) int {
	slots, limit := slotsForConcurrency(r.spec, local)
	if limit != "" {
		stages, wanted := stagesNeedingSlotPerCall(r.spec)
		unless := ", unless the function is async"
		if slices.ContainsFunc(stages, func(s *pb.Stage) bool { return declaredFunctionKind(s) == pyimports.SyncFunction }) {
			unless = ""
		}
		r.emitNoticef("-j is %d, but %s allows only %d at once%s", wanted, limit, slots, unless)
	}
	return slots
}

// slotsForConcurrency returns the number of slots that a job needs for its concurrency. If a limit allows fewer
// slots, it returns that smaller number and the name of the limit.
func slotsForConcurrency(spec *pb.JobSpec, local LocalConfig) (slots int, limit string) {
	stages, wanted := stagesNeedingSlotPerCall(spec)
	pythonSlots := slotsForPythonFunctions(spec, local.Slots)
	if max(wanted, pythonSlots) <= local.Slots {
		return local.Slots, ""
	}

	maxSlots := embedded.MaxSlots
	cause := "one machine"
	if fit := (connlimit.MaxFiles() - reservedOpenFiles) / (openFilesPerProcess * max(len(stages), 1)); fit < maxSlots {
		maxSlots = max(fit, local.Slots)
		cause = "the limit of open files (ulimit -n)"
	}
	if !local.AllowExtraSlots {
		maxSlots = local.Slots
		cause = "--slots"
	}

	// Only the concurrency that the user asked for is worth a warning. The slots for Python are a best effort.
	if wanted > maxSlots {
		return maxSlots, cause
	}
	return max(wanted, min(pythonSlots, maxSlots)), ""
}

// fitSlotsToProcessLimit is embedded.FitSlotsToProcessLimit for a job, whose stages may all run in the same slot. If the
// slots are fewer than wanted, it also returns a notice for the user.
func fitSlotsToProcessLimit(spec *pb.JobSpec, wanted int) (slots int, notice string) {
	stages, _ := stagesNeedingSlotPerCall(spec)
	slots, limit := embedded.FitSlotsToProcessLimit(wanted, len(stages))
	if limit == "" {
		return slots, ""
	}
	return slots, fmt.Sprintf("%s allows only %d at once instead of %d: raise it to run more", limit, slots, wanted)
}

// slotsForPythonFunctions returns the number of slots that lets all of a job's Python functions run at their full
// concurrency at once. Functions without a concurrency setting share the cores.
func slotsForPythonFunctions(spec *pb.JobSpec, cores int) int {
	dedicatedSlots := 0
	sharedSlots := 0
	for _, s := range jobspec.FlattenedStages(spec) {
		switch limit := int(jobspec.EffectiveLimits(spec, s).GetConcurrency()); {
		case s.GetPython() == "" || spec.GetFollow() != nil:
			continue
		case runsCallsInOneProcess(s):
			dedicatedSlots++
		case limit > 0:
			dedicatedSlots += limit
		default:
			sharedSlots = cores
		}
	}
	return dedicatedSlots + sharedSlots
}

// stagesNeedingSlotPerCall returns the stages that need one slot for each concurrent call, and the highest concurrency
// among these stages.
func stagesNeedingSlotPerCall(spec *pb.JobSpec) (stages []*pb.Stage, concurrency int) {
	for _, s := range jobspec.FlattenedStages(spec) {
		if jobspec.RunsUserCode(s) && !runsCallsInOneProcess(s) {
			stages = append(stages, s)
			concurrency = max(concurrency, int(jobspec.EffectiveLimits(spec, s).GetConcurrency()))
		}
	}
	return stages, concurrency
}

func runsCallsInOneProcess(s *pb.Stage) bool {
	return s.GetPythonOptions().GetThreads() || declaredFunctionKind(s) == pyimports.AsyncFunction
}

// declaredFunctionKind returns the kind of a stage's Python function, such as sync or async, as far as the function's
// own file shows it. Unlike the planner, it doesn't look at other files.
func declaredFunctionKind(s *pb.Stage) pyimports.FunctionKind {
	if _, name, ok := jobspec.ParsePythonReference(s.GetPython()); ok && !isGeneratedPythonStage(s) {
		return pyimports.ParseModule(s.GetPythonOptions().GetModule()).Globals[name]
	}
	return pyimports.SyncFunction
}

// markNoAsyncFunctions is a submit option that spares the planner from starting Python, if the source text of the job's
// modules shows that no function is async.
func markNoAsyncFunctions(r *pb.SubmitJobRequest) {
	mayBeAsync := func(s *pb.Stage) bool { return declaredFunctionKind(s) != pyimports.SyncFunction }
	allSync := !slices.ContainsFunc(jobspec.FlattenedStages(r.GetSpec()), mayBeAsync)
	jobspec.WithClientOptions(&workpb.ClientOptions{NoAsyncFunctions: allSync})(r)
}

// stagesWithPerHostLimits returns a copy of a job's stages for one host. Each stage's concurrency is divided by the
// number of hosts, and rounded up.
func stagesWithPerHostLimits(spec *pb.JobSpec, hosts uint32) []*pb.Stage {
	hostSpec := proto.CloneOf(&pb.JobSpec{Stages: spec.GetStages()})
	for _, s := range jobspec.FlattenedStages(hostSpec) {
		s.Limits = &pb.StepLimits{Concurrency: (jobspec.EffectiveLimits(spec, s).GetConcurrency() + hosts - 1) / hosts}
	}
	return hostSpec.Stages
}
