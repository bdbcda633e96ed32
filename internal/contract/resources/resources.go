// Package resources computes what the programs and functions of a stage need: cores, memory, GPUs and labels. The
// planner, the ledger and the workers all use it to count resources. It doesn't decide where a batch runs.
package resources

import (
	"iter"
	"maps"
	"math"
	"math/bits"
	"slices"
	"strconv"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The maximum cores and GPUs that one process may request. MaxGPUs also limits the GPUs that a worker may have.
const (
	MaxCPUs = 4096
	MaxGPUs = 64
)

// MilliGPUs is an amount of GPU capacity, in thousandths of a GPU. An amount is either a fraction of one GPU, or a
// whole number of GPUs.
type MilliGPUs int

// OneGPU is one GPU.
const OneGPU MilliGPUs = 1000

// DeviceCount returns how many GPUs the amount occupies, counting a partly used GPU as one.
func (m MilliGPUs) DeviceCount() int { return int((m + OneGPU - 1) / OneGPU) }

// PerDevice returns how much of each occupied GPU the amount takes: the amount itself, or OneGPU if it spans several
// GPUs.
func (m MilliGPUs) PerDevice() MilliGPUs { return min(m, OneGPU) }

// CountFittingOn returns how many processes that need this amount, which must be above 0, fit on the given number of
// GPUs. For example, five GPUs fit ten processes that need 0.4 each, or two that need 2 each.
func (m MilliGPUs) CountFittingOn(gpus int) int {
	return gpus / m.DeviceCount() * int(OneGPU/m.PerDevice())
}

// String returns the amount as the user writes it, such as 0.5.
func (m MilliGPUs) String() string {
	return strconv.FormatFloat(float64(m)/float64(OneGPU), 'f', -1, 64)
}

// GPUSet is a set of a worker's GPUs. Bit n stands for GPU n.
type GPUSet uint64

// All yields the numbers of the GPUs in ascending order.
func (s GPUSet) All() iter.Seq[int] {
	return func(yield func(int) bool) {
		for rest := uint64(s); rest != 0 && yield(bits.TrailingZeros64(rest)); {
			rest &= rest - 1 // clear the lowest bit
		}
	}
}

// GPUUsage records how much of each of a worker's GPUs is in use.
type GPUUsage [MaxGPUs]MilliGPUs

// Add records that an amount is in use on the given GPUs.
func (u *GPUUsage) Add(devices GPUSet, amount MilliGPUs) {
	for i := range devices.All() {
		u[i] += amount.PerDevice()
	}
}

// DevicesWithoutCapacity returns the subset of the given GPUs that lacks the capacity for an amount.
func (u *GPUUsage) DevicesWithoutCapacity(devices GPUSet, amount MilliGPUs) (full GPUSet) {
	for i := range devices.All() {
		if u[i]+amount.PerDevice() > OneGPU {
			full |= 1 << i
		}
	}
	return full
}

// FromStageSpec returns the resource requirements of a job's stage, or nil if it has none.
func FromStageSpec(s *pb.Stage) *workpb.Needs {
	if s.GetCpus() == 0 && s.GetMemoryBytes() == 0 && s.GetGpus() == 0 && len(s.GetWorkerLabels()) == 0 {
		return nil
	}

	// The share is rounded down, so that six shares of 0.1666 fit on one GPU. This small offset keeps a float
	// error from rounding an exact value down.
	const inexact = 1e-6
	return &workpb.Needs{
		Cpus:        s.GetCpus(),
		MemoryBytes: s.GetMemoryBytes(),
		MilliGpus:   uint32(math.Floor(s.GetGpus()*float64(OneGPU) + inexact)),
		Labels:      s.GetWorkerLabels(),
	}
}

// Totals holds the total resources that one lease of a stage needs.
type Totals struct {
	// CPUs counts only the cores that steps request; it may be 0.
	CPUs   int
	GPUs   MilliGPUs
	Labels map[string]string
	// MemoryBytes counts only the memory that steps declare; it may be 0.
	MemoryBytes int64
	// WarmProcessCount is the number of processes that keep running after the lease ends.
	WarmProcessCount int
}

// TotalsForStage adds up the needs of a stage's steps. The stage may be nil.
func TotalsForStage(stage *workpb.StagePlan) (sum Totals) {
	sum.addSteps(stage.GetSteps())
	return sum
}

func (t *Totals) addSteps(steps []*workpb.Step) {
	for _, step := range steps {
		n := step.GetNeeds()
		t.CPUs = min(t.CPUs+int(n.GetCpus()), MaxCPUs)
		t.MemoryBytes += min(n.GetMemoryBytes(), MaxMemoryBytes)
		t.GPUs += MilliGPUs(n.GetMilliGpus())
		t.Labels = MergeLabels(t.Labels, n.GetLabels())
		if KeepsProcessesWarm(step) {
			t.WarmProcessCount++
		}
		if stream := step.GetStream(); stream != nil {
			t.addSteps(StreamSubsteps(stream))
		}
	}
}

// StreamSubsteps returns the steps of a stream that may run the user's code.
func StreamSubsteps(s *workpb.StreamStep) []*workpb.Step {
	return slices.Concat(s.GetRows(), s.GetStateful(), s.GetDistinct().GetRows(), s.GetPartial(), s.GetMerge())
}

// SlotsForCPUs returns how many slots a lease takes for its cores, given the worker's total number of slots. If the
// worker has too few, the lease takes all of them.
func (t Totals) SlotsForCPUs(workerSlots int) int { return max(min(t.CPUs, workerSlots), 1) }

// CanColocateStep reports whether a step with the requirements n can join the stage without making it harder to find a
// worker than for the steps separately. That requires two things. All steps that use a GPU must fit on one GPU
// together. And either the stage or the step must already require all the labels of the other, and a GPU if one is
// needed at all.
func (t Totals) CanColocateStep(n *workpb.Needs) bool {
	stepGPUs := MilliGPUs(n.GetMilliGpus())
	if t.GPUs > 0 && stepGPUs > 0 && t.GPUs+stepGPUs > OneGPU {
		return false
	}

	if t.GPUs+stepGPUs == 0 {
		return ContainsLabels(t.Labels, n.GetLabels()) || ContainsLabels(n.GetLabels(), t.Labels)
	}
	fitsStageWorkers := t.GPUs > 0 && ContainsLabels(t.Labels, n.GetLabels())
	fitsStepWorkers := stepGPUs > 0 && ContainsLabels(n.GetLabels(), t.Labels)
	return fitsStageWorkers || fitsStepWorkers
}

// ContainsLabels reports whether the first map contains every label of the second map, with the same value.
func ContainsLabels(all, some map[string]string) bool {
	for key, want := range some {
		if value, has := all[key]; !has || value != want {
			return false
		}
	}
	return true
}

// KeepsProcessesWarm reports whether a step keeps its processes between batches.
func KeepsProcessesWarm(step *workpb.Step) bool {
	return step.GetPython() != nil || step.GetCommand().GetOptions().GetWarm()
}

// MergeLabels returns the labels of both maps, and changes neither map. If both have a key, b's value wins.
func MergeLabels(a, b map[string]string) map[string]string {
	if len(b) == 0 {
		return a
	}
	all := make(map[string]string, len(a)+len(b))
	maps.Copy(all, a)
	maps.Copy(all, b)
	return all
}
