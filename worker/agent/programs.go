package agent

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/processors/python"
	"github.com/millrace/millrace/internal/engine/processors/python/pyimports"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides which programs and Python functions a job may run on this worker, and makes their steps. A program
// must be listed in Config.AllowCommands, unless the job belongs to the worker's owner. A Python function needs either
// one of the worker's named environments or an allowed interpreter. A refusal is an Ineligible error, because another
// worker may accept the job.

// checkServesUser refuses a job if the worker doesn't serve the job's user.
func (a *Agent) checkServesUser(job *workpb.JobContext) error {
	if users := a.config.OnlyForUsers; len(users) > 0 && !slices.Contains(users, job.GetUser()) {
		return processor.Ineligible("this worker is only for %s, and the job belongs to %s (--only-for)", strings.Join(users, ", "), job.GetUser())
	}
	return nil
}

// commandsAllowedForSomeUser returns the programs that at least one user may run.
func (a *Agent) commandsAllowedForSomeUser() command.Allowlist {
	if a.config.Owner != "" {
		return command.Allowlist{command.AnyProgram}
	}
	return a.config.AllowCommands
}

// commandsAllowedForJob returns the programs that a job may run. If the worker has an owner and AllowCommands is empty,
// it returns an error for the jobs of all other users. This error also blocks their Python functions, because such a
// worker may lack a sandbox.
func (a *Agent) commandsAllowedForJob(job *workpb.JobContext) (command.Allowlist, error) {
	switch c := &a.config; {
	case c.Owner == "" || c.Owner == job.GetUser():
		return a.commandsAllowedForSomeUser(), nil
	case len(c.AllowCommands) == 0:
		return nil, processor.Ineligible("only %s may run programs on this worker, and the job belongs to %s (--allow-command allows programs for all users)", c.Owner, job.GetUser())
	default:
		return c.AllowCommands, nil
	}
}

// newCommandStep makes the step of a program, if this worker allows it.
func (a *Agent) newCommandStep(job *workpb.JobContext, step *workpb.Step) (processor.Step, error) {
	allowed, err := a.commandsAllowedForJob(job)
	if err != nil {
		return nil, err
	}
	hasWorkDirUploads := slices.ContainsFunc(job.GetUploads(), jobspec.IsWorkDirUpload)
	if err := allowed.CheckStep(step.GetCommand(), hasWorkDirUploads, a.sandbox); err != nil {
		return nil, err
	}

	pooled := a.processPool.NewPooledStep(job, step, func(gpus []string) processor.Step {
		return command.New(step.GetCommand(), a.sandbox.ForUser(job.GetUser(), gpus))
	})
	return a.withDefaultEnv(pooled, job, step.GetCommand().GetOptions().GetEnv())
}

// newPythonStep makes the step of a Python function.
func (a *Agent) newPythonStep(job *workpb.JobContext, step *workpb.Step) (processor.Step, error) {
	if jobspec.IsDeployedFunction(step.GetPython().GetFunction()) {
		return a.newDeployedFunctionStep(step.GetPython())
	}

	function, err := a.resolveAllowedPython(job, step.GetPython())
	if err != nil {
		return nil, err
	}
	pooled := a.processPool.NewPooledStep(job, step, func(gpus []string) processor.Step {
		return python.New(function, a.sandbox.ForUser(job.GetUser(), gpus))
	})
	return a.withDefaultEnv(pooled, job, function.GetOptions().GetEnv())
}

// detectAsyncFunction asks Python whether a stage's function is async. Python runs with the same permissions and
// sandbox as for the function's calls.
func (a *Agent) detectAsyncFunction(ctx context.Context, job *workpb.JobContext, s *pb.Stage) (bool, error) {
	planned := &workpb.PythonStep{Function: s.GetPython(), Options: jobspec.PythonOptionsWithParams(job.GetSpec(), s)}
	function, err := a.resolveAllowedPython(job, planned)
	if err != nil {
		return false, err
	}
	if job.GetNoAsyncFunctions() {
		return false, nil
	}

	// In `run`, the client has already inspected the module, so try to use its result.
	if a.config.IsSingleUser {
		_, name, _ := jobspec.ParsePythonReference(s.GetPython())
		kind := pyimports.ParseModule(function.GetOptions().GetModule()).Globals[name]
		if kind == pyimports.SyncFunction || kind == pyimports.AsyncFunction {
			return kind == pyimports.AsyncFunction, nil
		}
	}

	trial := a.runner.NewPlannerTrialAttempt(job)
	trial.DefaultEnv = a.config.Environment.defaultVariables(job)
	trial.IsOnCluster = !a.config.IsSingleUser
	trial.ProgramWorkDir = a.runner.Uploads.OpenJobFiles(ctx, job).FetchWorkDirFiles
	trial.PythonModuleRoot = a.runner.Uploads.OpenJobFiles(ctx, job).FetchPythonModules
	trial.TempDir = func() (string, error) { return a.tempFolder.Path(), nil }
	trial.SetStatus = func(string) {}
	trial.AddToCounter = func(string, int64) {}

	mayRunHere := s.GetGpus() == 0 && s.GetMemoryBytes() == 0 && len(s.GetWorkerLabels()) == 0
	return a.asyncDetector.Detect(ctx, trial, job.GetUser(), function, a.sandbox.ForUser(job.GetUser(), nil), mayRunHere)
}

// resolveAllowedPython returns a Python step with its interpreter filled in. It fails unless this worker has the step's
// environment, or allows the step's interpreter.
func (a *Agent) resolveAllowedPython(job *workpb.JobContext, function *workpb.PythonStep) (*workpb.PythonStep, error) {
	allowed, err := a.commandsAllowedForJob(job)
	if err != nil {
		return nil, err
	}

	name := function.GetOptions().GetEnvironment()
	choosesPython := name != "" || function.GetOptions().GetInterpreter() != ""
	if !choosesPython && a.hasDefaultPython() {
		name = defaultPythonEnvName
	}
	if name != "" {
		env, ok := a.pythonEnvsByName[name]
		if !ok {
			return nil, processor.Ineligible("this worker has no Python environment %q (see its --python-env)", name)
		}
		function = proto.CloneOf(function)
		function.Options = cmp.Or(function.Options, &pb.PythonOptions{})
		function.Options.Interpreter = env.Interpreter
		allowed = append(slices.Clone(allowed), env.Interpreter)
	}

	// A function can run any code, so restricting its variables would protect nothing. However, a job may name any
	// allowed program as its interpreter, and must not get to run wc, for example, with LD_PRELOAD.
	checked := python.InterpreterCommand(function)
	if name != "" || pythonInterpreterPattern.MatchString(filepath.Base(command.ProgramName(checked))) {
		checked.Options.Env = nil
	}
	return function, allowed.CheckStep(checked, false /* hasWorkDirUploads */, a.sandbox)
}

// pythonInterpreterPattern matches the file names of Python interpreters, such as python3.13t.
var pythonInterpreterPattern = regexp.MustCompile(`^(python|pypy)([0-9.]+t?)?$`)

// defaultPythonEnvName is the name of the Python environment for functions that choose none.
const defaultPythonEnvName = "default"

func (a *Agent) hasDefaultPython() bool {
	_, has := a.pythonEnvsByName[defaultPythonEnvName]
	return has
}

// checkCodeNotWritable refuses a path with Python code that a job could change, unless the worker confines no programs.
func (a *Agent) checkCodeNotWritable(path string) error {
	if a.config.Sandbox == nil {
		return nil
	}
	return a.config.DataRoots.CheckNotWritableByJobs(path)
}

// inspectPythonEnvs inspects the worker's Python environments.
func (a *Agent) inspectPythonEnvs() error {
	a.pythonEnvsByName = map[string]python.Environment{}
	for name, path := range a.config.PythonEnvs {
		env, err := python.InspectEnvironment(path, a.checkCodeNotWritable)
		if err != nil {
			return fmt.Errorf("--python-env %s=%s: %w", name, path, err)
		}
		a.pythonEnvsByName[name] = env
		a.logger.Info("Python environment", "name", name, "version", env.Version)
	}
	return nil
}

// programPaths returns the files and folders of the Python environments, of their installer, and of the allowed
// programs that are given as paths. It leaves out any path that a job could replace with a symbolic link.
func (a *Agent) programPaths() (paths []string) {
	for _, name := range slices.Sorted(maps.Keys(a.pythonEnvsByName)) {
		paths = append(paths, a.pythonEnvsByName[name].SandboxPaths...)
	}
	if installer, err := exec.LookPath(python.PackageInstaller); err == nil {
		paths = append(paths, installer)
	}
	return slices.DeleteFunc(append(paths, a.config.AllowCommands...), func(path string) bool {
		isBareName := filepath.Base(path) == path
		return isBareName || a.config.DataRoots.CheckNotReplaceableByJobs(path) != nil
	})
}
