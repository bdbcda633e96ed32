package runner

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/resources"
)

// slotsForResources returns the number of slots that a job needs so that each stage gets the cores it asks for, and all
// GPUs are used. It is the cores of one lease times the number of concurrent leases. For example, a stage with --cpus 2
// and --gpus 0.5 on a machine with two GPUs runs four leases at once, and so needs eight slots.
func slotsForResources(spec *pb.JobSpec, local LocalConfig) int {
	if !local.AllowExtraSlots {
		return local.Slots
	}

	cpus := 0
	leases := 1
	concurrency := 0
	for _, stage := range jobspec.FlattenedStages(spec) {
		cpus += int(stage.GetCpus()) // add up the cores, because the stages may run together in one lease
		if stage.GetCpus() > 0 {
			concurrency = max(concurrency, int(jobspec.EffectiveLimits(spec, stage).GetConcurrency()))
		}
		if share := resources.MilliGPUs(resources.FromStageSpec(stage).GetMilliGpus()); share > 0 {
			leases = max(leases, share.CountFittingOn(len(local.GPUs)))
		}
	}

	if cpus > 1 {
		leases = max(leases, concurrency)
	}
	return min(max(cpus, 1)*leases, embedded.MaxSlots)
}

// checkResourcesAvailable returns an error if a job needs GPUs, memory or a Python environment that this process lacks.
func checkResourcesAvailable(spec *pb.JobSpec, gpus int, memoryBytes int64) error {
	for _, stage := range jobspec.FlattenedStages(spec) {
		switch name := stage.GetPythonOptions().GetEnvironment(); {
		case name != "":
			return invalidRequestf("the Python environment %s can be used only on a cluster, whose workers define it with --python-env: use millrace submit, or name a Python with --python-interpreter", name)
		case stage.GetGpus() > 0 && gpus == 0:
			return invalidRequestf("the job needs a GPU (--gpus %v), and none was found in CUDA_VISIBLE_DEVICES or /dev: use --gpus 0, or name the devices with --gpu-devices", stage.GetGpus())
		case stage.GetGpus() > float64(gpus):
			return invalidRequestf("each process needs %v GPUs, and this machine has %d: lower --gpus, or name the devices with --gpu-devices", stage.GetGpus(), gpus)
		case stage.GetMemoryBytes() > memoryBytes:
			return invalidRequestf("each process needs %s of memory, and the job may use %s on this machine: lower --memory, or raise --max-memory",
				resources.FormatMemory(stage.GetMemoryBytes()), resources.FormatMemory(memoryBytes))
		}
	}
	return nil
}

// dropStageWorkerLabels removes the labels of a job's stages, because a local run has no choice of workers.
func dropStageWorkerLabels(spec *pb.JobSpec) {
	for _, stage := range jobspec.FlattenedStages(spec) {
		stage.WorkerLabels = nil
	}
}
