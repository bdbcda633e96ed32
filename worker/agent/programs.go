package agent

import (
	"fmt"
	"maps"
	"path/filepath"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/processors/python"
)

// makeCommand makes the step of a program, if this worker allows it.
func (a *Agent) makeCommand(job *pb.JobContext, step *pb.Step) (processor.Step, error) {
	if err := a.config.AllowCommands.Check(step.GetCommand(), slices.ContainsFunc(job.GetUploads(), (*pb.Upload).GetProgram), a.box); err != nil {
		return nil, err
	}
	return a.processes.Step(job, step, func(gpus []string) processor.Step {
		return command.New(step.GetCommand(), a.box.For(job.GetUser(), gpus))
	}), nil
}

// makePython makes the step of a Python function, if this worker has its environment or allows its
// interpreter.
func (a *Agent) makePython(job *pb.JobContext, step *pb.Step) (processor.Step, error) {
	function, allowed := step.GetPython(), a.config.AllowCommands
	if name := function.GetOptions().GetEnvironment(); name != "" {
		env, ok := a.pythons[name]
		if !ok {
			return nil, processor.Unable("this worker has no Python environment %q (see its --python-env)", name)
		}
		function = proto.CloneOf(function)
		function.Options.Interpreter = env.Interpreter
		allowed = append(slices.Clone(allowed), env.Interpreter)
	}
	if err := allowed.Check(python.Command(function), false, a.box); err != nil {
		return nil, err
	}
	return a.processes.Step(job, step, func(gpus []string) processor.Step {
		return python.New(function, a.box.For(job.GetUser(), gpus))
	}), nil
}

// findPythons inspects the worker's Python environments. That runs them outside the sandbox, so jobs
// must not be able to change them.
func (a *Agent) findPythons() error {
	a.pythons = map[string]python.Environment{}
	for name, path := range a.config.PythonEnvs {
		err := a.config.Roots.CheckUnwritable(path)
		if err == nil {
			a.pythons[name], err = python.Inspect(path)
		}
		if err != nil {
			return fmt.Errorf("--python-env %s=%s: %w", name, path, err)
		}
		a.log.Info("Python environment", "name", name, "version", a.pythons[name].Version)
	}
	return nil
}

// programPaths returns the files and folders of the programs that the operator has named by path. It
// leaves out a path that jobs could turn into a link to any other.
func (a *Agent) programPaths() (paths []string) {
	for _, name := range slices.Sorted(maps.Keys(a.pythons)) {
		paths = append(paths, a.pythons[name].Paths...)
	}
	return slices.DeleteFunc(append(paths, a.config.AllowCommands...), func(path string) bool {
		return filepath.Base(path) == path || a.config.Roots.CheckFixed(path) != nil
	})
}
