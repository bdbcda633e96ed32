package runner

import (
	"slices"
	"syscall"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/embedded"
	"github.com/millrace/millrace/internal/jobspec"
)

const (
	// filesPerProcess is how many open files a batch needs for one program: its pipes, input and output.
	filesPerProcess = 10
	// spareFiles is how many open files the rest of this process needs.
	spareFiles = 64
)

// slots returns the number of slots for a local job. It emits a note if they are too few for the job's
// concurrency.
func (r *run) slots(local Local) int {
	slots, limit := slotsForConcurrency(r.spec, local)
	if limit != "" {
		r.notef("-j is %d, but %s allows only %d at once", r.spec.GetLimits().GetConcurrency(), limit, slots)
	}
	return slots
}

// slotsForConcurrency returns the slots for a job's concurrency. If they are too few, it also names their limit.
func slotsForConcurrency(spec *pb.JobSpec, local Local) (slots int, limit string) {
	wanted := int(spec.GetLimits().GetConcurrency())
	stages := slices.DeleteFunc(jobspec.Stages(spec), func(s *pb.Stage) bool {
		return !runsUsersCode(s) || jobspec.SharesProcess(s.GetPython(), s.GetPythonOptions())
	})
	if wanted <= local.Slots || len(stages) == 0 {
		return local.Slots, ""
	}
	most, cause := embedded.MaxSlots, "one machine"
	if fit := (maxOpenFiles() - spareFiles) / (filesPerProcess * len(stages)); fit < most {
		most, cause = max(fit, local.Slots), "the limit of open files (ulimit -n)"
	}
	if !local.AddSlots {
		most, cause = local.Slots, "--slots"
	}
	if wanted > most {
		return most, cause
	}
	return wanted, ""
}

// runsUsersCode reports whether a stage is a program or a function.
func runsUsersCode(s *pb.Stage) bool {
	return s.GetCommand() != "" || s.GetPython() != "" || s.GetFunction() != ""
}

// maxOpenFiles returns this process's limit. Go has raised it as far as the system allows.
func maxOpenFiles() int {
	const plenty = 1 << 30
	var limit syscall.Rlimit
	if syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) != nil {
		return plenty
	}
	return int(min(limit.Cur, plenty))
}
