package planner

import (
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
)

// A stage's `function` names either a Go function or a Python function that workers have deployed with --function. The
// planner treats the second kind like any other Python function of single records. Its step has the name instead of code,
// and each worker resolves the name itself. The step's call size and its flag async only guide the scheduling.

// DeployedFunction describes a Python function of the planning worker.
type DeployedFunction struct {
	// CallSize is the most records in a call of a function over batches, and 0 for other functions.
	CallSize int
	// IsAsync means that the calls of many batches can run at once in a process.
	IsAsync bool
}

// withDeployedFunctionsAsPython returns the spec with a Python stage in place of each stage that names a deployed
// function.
func withDeployedFunctionsAsPython(spec *pb.JobSpec, deployed map[string]DeployedFunction) *pb.JobSpec {
	isDeployed := func(s *pb.Stage) bool {
		_, ok := deployed[s.GetFunction()]
		return ok
	}
	if !slices.ContainsFunc(jobspec.FlattenedStages(spec), isDeployed) {
		return spec
	}

	spec = proto.CloneOf(spec)
	for _, s := range jobspec.FlattenedStages(spec) {
		if isDeployed(s) {
			s.PythonOptions = &pb.PythonOptions{Size: uint32(deployed[s.GetFunction()].CallSize)}
			s.Processor = &pb.Stage_Python{Python: s.GetFunction()}
		}
	}
	return spec
}

// checkFunctionStage refuses a stage whose function doesn't exist, or that sets what belongs to the workers.
func (p *planner) checkFunctionStage(s *pb.Stage) error {
	if jobspec.IsDeployedFunction(s.GetPython()) && (s.GetCpus() > 0 || s.GetMemoryBytes() > 0) {
		return processor.Fatal("the function %s runs in processes that belong to the workers, so a job can't set its cores or memory: "+
			"leave out --cpus and --memory", s.GetPython())
	}
	if s.GetFunction() == "" {
		return nil
	}

	if _, err := p.lookupGoFunction(s.GetFunction()); err != nil {
		return err
	}
	if s.GetColumns() != "" {
		return processor.Fatal("the result type of the Go function %s determines its columns: leave out --columns", s.GetFunction())
	}
	return nil
}
