package agent

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/python"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file deploys the Python functions of Config.PythonFunctions. It gives each its interpreter, its code, its GPUs and
// its sandbox, and package python then keeps it loaded. The operator has chosen this code, so it needs no entry in
// Config.AllowCommands. Its processes are outside processPool, and take no slots.

// functionsCacheOwner takes the place of a user's name for the functions' cache folder. Without TLS, a job can
// claim any name of up to 63 bytes, so this one is longer.
const functionsCacheOwner = "the Python functions that the operator has deployed on this worker with --function"

// maxReloadWait keeps calls from waiting for a large model to load again, since another worker may be able to run them.
const maxReloadWait = time.Second

// deployPythonFunctions loads the functions, and removes their GPUs from Config.GPUs. After an error, none is loaded.
func (a *Agent) deployPythonFunctions(ctx context.Context) error {
	deployments, err := a.parseDeployments()
	if err != nil {
		return err
	}
	gpusByFunction, freeGPUs, err := assignGPUs(deployments, a.config.GPUs)
	if err != nil {
		return err
	}
	a.config.GPUs = freeGPUs

	a.pythonFunctions = map[string]*python.DeployedFunction{}
	for _, d := range deployments {
		f, err := a.deployPythonFunction(ctx, d, gpusByFunction[d.Name])
		if err != nil {
			for _, loaded := range a.pythonFunctions {
				loaded.Close()
			}
			return fmt.Errorf("--function %s: %w", d.Name, err)
		}
		a.pythonFunctions[d.Name] = f
		a.callables[d.Name] = f
	}
	return nil
}

// parseDeployments returns the functions, sorted by name.
func (a *Agent) parseDeployments() (deployments []python.Deployment, err error) {
	for _, name := range slices.Sorted(maps.Keys(a.config.PythonFunctions)) {
		d, err := python.ParseDeployment(name, a.config.PythonFunctions[name])
		if err != nil {
			return nil, fmt.Errorf("--function %w", err)
		}
		if _, exists := a.config.Functions.Lookup(name); exists {
			return nil, fmt.Errorf("--function %s: this binary has a Go function with that name; choose another name", name)
		}
		deployments = append(deployments, d)
	}
	return deployments, nil
}

// assignGPUs returns the GPUs of each process, by function, and the GPUs that remain for jobs. Processes that need a
// fraction share a GPU with each other, but never with jobs.
func assignGPUs(deployments []python.Deployment, gpus []string) (byFunction map[string][][]string, free []string, err error) {
	byFunction = map[string][][]string{}
	var sharedGPUs []string
	var unusedShares []resources.MilliGPUs // for each of sharedGPUs
	free = gpus
	for _, d := range deployments {
		for range d.Processes * min(int(d.GPUShare), 1) {
			if i := slices.IndexFunc(unusedShares, func(unused resources.MilliGPUs) bool { return unused >= d.GPUShare }); i >= 0 {
				unusedShares[i] -= d.GPUShare
				byFunction[d.Name] = append(byFunction[d.Name], []string{sharedGPUs[i]})
				continue
			}

			count := max(int(d.GPUShare/resources.OneGPU), 1)
			if count > len(free) {
				return nil, nil, fmt.Errorf("--function %s: the functions need more GPUs than the worker's %d; "+
					"lower the options gpus or processes, or check --gpu-devices", d.Name, len(gpus))
			}
			if d.GPUShare < resources.OneGPU {
				sharedGPUs = append(sharedGPUs, free[0])
				unusedShares = append(unusedShares, resources.OneGPU-d.GPUShare)
			}
			byFunction[d.Name] = append(byFunction[d.Name], free[:count])
			free = free[count:]
		}
	}
	return byFunction, free, nil
}

func (a *Agent) deployPythonFunction(ctx context.Context, d python.Deployment, gpus [][]string) (*python.DeployedFunction, error) {
	env, err := a.inspectFunctionPython(d.Python)
	if err != nil {
		return nil, err
	}
	codeDir, err := a.findFunctionCode(d.Module)
	if err != nil {
		return nil, err
	}
	isolator, err := a.sandbox.WithReadablePaths(append([]string{codeDir}, env.SandboxPaths...))
	if err != nil {
		return nil, fmt.Errorf("the function can read its interpreter and the folder in which the worker starts, "+
			"so keep its code in a folder of its own: %w", err)
	}

	return python.Deploy(ctx, d, python.Host{
		Interpreter: env.Interpreter, CodeDir: codeDir, TempDir: a.tempFolder.Path(),
		Sandbox:       isolator.ForUser(functionsCacheOwner, slices.Concat(gpus...)),
		GPUsByProcess: gpus, Threads: max(a.config.Cores/d.Processes, 1),
		DefaultEnv: a.config.Environment.defaultVariables(nil), Logger: a.logger.With("function", d.Name),
		MaxReloadWait: maxReloadWait,
	})
}

// inspectFunctionPython finds the interpreter that the option python names. It looks through a wrapper such as a pyenv
// shim, which would not work in the sandbox.
func (a *Agent) inspectFunctionPython(name string) (python.Environment, error) {
	path, err := exec.LookPath(name)
	if err != nil {
		if _, statErr := os.Stat(name); statErr != nil {
			return python.Environment{}, fmt.Errorf("there is no interpreter %s: add it to the worker's PATH, or name one with the option python", name)
		}
		path = name
	}

	env, err := python.InspectEnvironment(path, a.checkCodeNotWritable)
	if err == nil && env.Executable != env.Interpreter {
		return python.InspectEnvironment(env.Executable, a.checkCodeNotWritable)
	}
	return env, err
}

// findFunctionCode returns the working directory if it contains a module, and "" if the module has to be an installed one.
func (a *Agent) findFunctionCode(module string) (string, error) {
	dir, err := os.Getwd()
	if err != nil {
		return "", err
	}
	topLevelName, _, _ := strings.Cut(module, ".")
	for _, suffix := range []string{"", ".py"} {
		if _, err := os.Stat(filepath.Join(dir, topLevelName+suffix)); errors.Is(err, os.ErrNotExist) {
			continue
		}

		modulePath := filepath.Join(dir, strings.ReplaceAll(module, ".", "/"))
		for _, path := range []string{dir, modulePath, modulePath + ".py"} {
			if a.checkCodeNotWritable(path) != nil {
				return "", fmt.Errorf("jobs could change the function's code, because a writable --data-root contains %s: "+
					"keep the code outside the data roots, or add :ro to that root", path)
			}
		}
		return dir, nil
	}
	return "", nil
}

// newDeployedFunctionStep makes the step that calls one of the worker's Python functions.
func (a *Agent) newDeployedFunctionStep(step *workpb.PythonStep) (processor.Step, error) {
	f, ok := a.pythonFunctions[step.GetFunction()]
	if !ok {
		return nil, processor.Ineligible("this worker has no Python function %q (see its --function)", step.GetFunction())
	}
	return f.NewStep(step), nil
}

// describeDeployedFunctions returns the value of planner.Deps.DeployedFunctions.
func (a *Agent) describeDeployedFunctions() map[string]planner.DeployedFunction {
	described := map[string]planner.DeployedFunction{}
	for name, f := range a.pythonFunctions {
		described[name] = planner.DeployedFunction{CallSize: f.CallSize, IsAsync: f.IsAsync()}
	}
	return described
}
