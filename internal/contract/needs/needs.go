// Package needs says what the programs and functions of a stage need: cores, memory, GPUs and labels. The planner,
// the ledger and the workers all use it to count resources. It doesn't decide where a batch runs.
package needs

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

// The most cores and GPUs that one process may ask for. MaxGPUs is also the most GPUs that a worker may have.
const (
	MaxCPUs = 4096
	MaxGPUs = 64
)

// Share is an amount of GPU capacity, in thousandths of a GPU.
type Share int

// Whole is one GPU.
const Whole Share = 1000

// Devices returns how many GPUs the share occupies, counting a partly used GPU as one.
func (s Share) Devices() int { return int((s + Whole - 1) / Whole) }

// Each returns how much of each occupied GPU the share takes: the share itself, or Whole if it spans several GPUs.
func (s Share) Each() Share { return min(s, Whole) }

// FitsInto returns how many shares of this size fit on the given number of GPUs. The share must be above 0.
func (s Share) FitsInto(gpus int) int { return gpus / s.Devices() * int(Whole/s.Each()) }

// String returns the amount as the user writes it, such as 0.5.
func (s Share) String() string { return strconv.FormatFloat(float64(s)/float64(Whole), 'f', -1, 64) }

// Devices is a set of a worker's GPUs. Bit n stands for GPU n.
type Devices uint64

// All yields the numbers of the GPUs in ascending order.
func (d Devices) All() iter.Seq[int] {
	return func(yield func(int) bool) {
		for rest := uint64(d); rest != 0 && yield(bits.TrailingZeros64(rest)); {
			rest &= rest - 1
		}
	}
}

// Usage records how much of each of a worker's GPUs is in use.
type Usage [MaxGPUs]Share

// Add records that the share s is in use on the given GPUs.
func (u *Usage) Add(on Devices, s Share) {
	for i := range on.All() {
		u[i] += s.Each()
	}
}

// Lacking returns the subset of the given GPUs that has no room for the share s.
func (u *Usage) Lacking(on Devices, s Share) (full Devices) {
	for i := range on.All() {
		if u[i]+s.Each() > Whole {
			full |= 1 << i
		}
	}
	return full
}

// OfSpec returns the needs of a job's stage, or nil if it has none.
func OfSpec(s *pb.Stage) *workpb.Needs {
	if s.GetCpus() == 0 && s.GetMemoryBytes() == 0 && s.GetGpus() == 0 && len(s.GetLabels()) == 0 {
		return nil
	}
	// The share is rounded down, so that six shares of 0.1666 fit on one GPU. This small offset keeps a float
	// error from rounding an exact value down.
	const inexact = 1e-6
	return &workpb.Needs{
		Cpus:        s.GetCpus(),
		MemoryBytes: s.GetMemoryBytes(),
		MilliGpus:   uint32(math.Floor(s.GetGpus()*float64(Whole) + inexact)),
		Labels:      s.GetLabels(),
	}
}

// Sum holds the total resources that one lease of a stage needs.
type Sum struct {
	// CPUs counts only the cores that steps ask for; it may be 0.
	CPUs   int
	GPUs   Share
	Labels map[string]string
	// MemoryBytes counts only the memory that steps declare; it may be 0.
	MemoryBytes int64
	// Warm is the number of processes that keep running after the lease ends.
	Warm int
}

// Of adds up the needs of a stage's steps. The stage may be nil.
func Of(stage *workpb.StagePlan) (sum Sum) {
	sum.add(stage.GetSteps())
	return sum
}

func (s *Sum) add(steps []*workpb.Step) {
	for _, step := range steps {
		n := step.GetNeeds()
		s.CPUs = min(s.CPUs+int(n.GetCpus()), MaxCPUs)
		s.MemoryBytes += min(n.GetMemoryBytes(), MaxMemoryBytes)
		s.GPUs += Share(n.GetMilliGpus())
		s.Labels = Union(s.Labels, n.GetLabels())
		if IsWarm(step) {
			s.Warm++
		}
		if stream := step.GetStream(); stream != nil {
			s.add(StepsOf(stream))
		}
	}
}

// StepsOf returns the steps of a stream that may run the user's code.
func StepsOf(s *workpb.StreamStep) []*workpb.Step {
	return slices.Concat(s.GetRows(), s.GetStateful(), s.GetDistinct().GetRows(), s.GetPartial(), s.GetMerge())
}

// Slots returns how many slots a lease takes for its cores, given the worker's total number of slots. If the worker
// has too few, the lease takes all of them.
func (s Sum) Slots(ofWorker int) int { return max(min(s.CPUs, ofWorker), 1) }

// Admits reports whether a step with the needs n can join the stage without making it harder to find a worker than
// for the steps separately. That requires two things. All steps that use a GPU must fit on one GPU together. And
// one step must already require all the labels that the other steps require.
func (s Sum) Admits(n *workpb.Needs) bool {
	more := Share(n.GetMilliGpus())
	if s.GPUs > 0 && more > 0 && s.GPUs+more > Whole {
		return false
	}
	if s.GPUs+more == 0 {
		return Includes(s.Labels, n.GetLabels()) || Includes(n.GetLabels(), s.Labels)
	}
	fitsOurGPUs := s.GPUs > 0 && Includes(s.Labels, n.GetLabels())
	fitsItsGPUs := more > 0 && Includes(n.GetLabels(), s.Labels)
	return fitsOurGPUs || fitsItsGPUs
}

// Includes reports whether the first map contains every label of the second map, with the same value.
func Includes(all, some map[string]string) bool {
	for key, want := range some {
		if value, has := all[key]; !has || value != want {
			return false
		}
	}
	return true
}

// IsWarm reports whether a step keeps its processes between batches.
func IsWarm(step *workpb.Step) bool {
	return step.GetPython() != nil || step.GetCommand().GetOptions().GetWarm()
}

// Union returns the labels of both maps, and changes neither map. If both have a key, b's value wins.
func Union(a, b map[string]string) map[string]string {
	if len(b) == 0 {
		return a
	}
	all := make(map[string]string, len(a)+len(b))
	maps.Copy(all, a)
	maps.Copy(all, b)
	return all
}
