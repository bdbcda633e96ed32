// Package needs says what the programs and functions of a stage need: cores, GPUs and labels. The planner, the
// ledger and the workers all use it to count resources. It doesn't decide where a batch runs.
package needs

import (
	"iter"
	"maps"
	"math"
	"math/bits"
	"slices"
	"strconv"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// The limits of one process. MaxGPUs also limits a worker.
const (
	MaxCPUs = 4096
	MaxGPUs = 64
)

// Share is an amount of GPUs, in thousandths.
type Share int

// Whole is one GPU.
const Whole Share = 1000

// Devices returns the number of GPUs that the amount uses.
func (s Share) Devices() int { return int((s + Whole - 1) / Whole) }

// Each returns how much the amount takes of each GPU that it uses.
func (s Share) Each() Share { return min(s, Whole) }

// FitsInto returns how many times the amount, which must be above 0, fits into a number of GPUs.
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

// Usage is the amount that is taken of each GPU of a worker.
type Usage [MaxGPUs]Share

// Add marks an amount as taken on the given GPUs.
func (u *Usage) Add(on Devices, s Share) {
	for i := range on.All() {
		u[i] += s.Each()
	}
}

// Lacking returns the GPUs of a set that have no room for an amount.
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
	if s.GetCpus() == 0 && s.GetGpus() == 0 && len(s.GetLabels()) == 0 {
		return nil
	}
	const inexact = 1e-6 // the share is rounded down, so that six times 0.1666 fit
	return &workpb.Needs{Cpus: s.GetCpus(), MilliGpus: uint32(math.Floor(s.GetGpus()*float64(Whole) + inexact)), Labels: s.GetLabels()}
}

// Sum is the total needs of one lease of a stage.
type Sum struct {
	// CPUs counts only the cores that steps ask for; it may be 0.
	CPUs   int
	GPUs   Share
	Labels map[string]string
	// Warm is the number of processes that outlast the lease.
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
		s.GPUs += Share(n.GetMilliGpus())
		s.Labels = Union(s.Labels, n.GetLabels())
		if IsWarm(step) {
			s.Warm++
		}
		if stream := step.GetStream(); stream != nil {
			s.add(slices.Concat(stream.GetRows(), stream.GetDistinct().GetRows(), stream.GetPartial(), stream.GetMerge()))
		}
	}
}

// Slots returns how many slots a lease takes on a worker with ofWorker slots. If the worker has too few, the lease
// takes all of them.
func (s Sum) Slots(ofWorker int) int { return max(min(s.CPUs, ofWorker), 1) }

// Admits reports whether one more step can join the stage without making the stage harder to place than its steps
// are alone. That requires that steps with GPUs fit on one GPU together, and that one step's labels include the
// labels of all others.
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

// Includes reports whether every label in some is also in all.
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
