package jobspec

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// checkLabelConflicts rejects a label that has one value in a stage and a different value in the job.
func (c *specChecker) checkLabelConflicts(spec *pb.JobSpec) {
	for _, stage := range FlattenedStages(spec) {
		for _, name := range slices.Sorted(maps.Keys(stage.GetWorkerLabels())) {
			if value, has := spec.GetWorkerLabels()[name]; has && value != stage.GetWorkerLabels()[name] {
				c.addError(joinFieldPath("worker_labels", name), "has another value in a stage",
					"no worker has both; give the label only to the stages")
			}
		}
	}
}

// checkMemoryLimit rejects a job whose own memory limit leaves no room for one of its processes.
func (c *specChecker) checkMemoryLimit(spec *pb.JobSpec) {
	limit := spec.GetLimits().GetMaxMemoryBytes()
	if limit > 0 && MaxStepMemory(spec) > limit {
		c.addError("limits.max_memory_bytes", "is less than the memory that one process needs", "raise --max-memory, or lower --memory")
	}
}

// MaxStepMemory returns the largest memory requirement among a job's stages, in bytes, or 0 if none declares one.
func MaxStepMemory(spec *pb.JobSpec) (bytes int64) {
	for _, stage := range FlattenedStages(spec) {
		bytes = max(bytes, stage.GetMemoryBytes())
	}
	return bytes
}

// checkStageResources checks the GPUs and the environment that a stage requests.
func (c *specChecker) checkStageResources(at string, stage *pb.Stage) {
	if gpus := stage.GetGpus(); gpus > 1 && gpus != math.Trunc(gpus) {
		c.addError(at+".gpus", fmt.Sprint("is ", gpus), "give a whole number, or a share of one GPU such as 0.5")
	}

	python := stage.GetPythonOptions()
	at += ".python_options"
	c.checkEnvNames(at, python.GetEnv())
	c.checkMutuallyExclusive("keep one", fieldPresence{at + ".environment", python.GetEnvironment() != ""},
		fieldPresence{at + ".interpreter", python.GetInterpreter() != ""})
}

// checkEnvNames checks the environment variables of a program or a Python function.
func (c *specChecker) checkEnvNames(at string, env map[string]string) {
	for _, name := range slices.Sorted(maps.Keys(env)) {
		if strings.Contains(name, "=") {
			c.addError(joinFieldPath(at+".env", name), "has = in its name", "a variable's name can't contain =")
		}
	}
}
