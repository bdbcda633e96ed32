package python

import (
	"context"
	_ "embed"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/doubling"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/callspec"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A deployed function belongs to the worker instead of a job. Its processes are loaded when the worker starts, and
// serve the calls, jobs and streams of all users:
//
//   - This file keeps the processes loaded. It replaces a process only after the process has ended.
//   - deployed_turns.go decides whose request a process receives next, and ends a process whose request exceeds the
//     function's timeout. Nothing else ends a process.
//   - deployed_bundle.go turns the bundles of calls into requests, and deployed_step.go does so for a job's batches.
//   - deployed.py answers the requests.
//
// Because users share a process, its standard error goes only to the worker's log, and never into a failure.

//go:embed deployed.py
var deployedScript string

const (
	// After a failed reload, the next one waits with exponential backoff between these limits.
	firstReloadDelay, maxReloadDelay = 100 * time.Millisecond, 30 * time.Second
	// maxPatientReloads is the number of reloads in a row that may fail before requests stop waiting for the process.
	maxPatientReloads = 3
)

// Host is what a worker provides to a deployed function.
type Host struct {
	// Interpreter is the absolute path of Python.
	Interpreter string
	// CodeDir is the folder from which the module is imported. It is empty if the module is installed.
	CodeDir string
	// Sandbox confines the processes. It may be nil.
	Sandbox *sandbox.Isolator
	// GPUsByProcess names the GPUs of each process. It is empty if the function uses none.
	GPUsByProcess [][]string
	// Threads is the number of threads that each process may use.
	Threads int
	// DefaultEnv is as in processor.Attempt.
	DefaultEnv map[string]string
	// TempDir is the worker's folder for temporary files.
	TempDir string
	// MaxReloadWait is how long a bundle waits while no process is loaded, before it is returned to the leader. Zero means
	// no limit.
	MaxReloadWait time.Duration
	// Logger receives the function's output, and a line for each load and crash.
	Logger *slog.Logger
}

// DeployedFunction is a loaded function that a worker owns. It is a processor.Callable, and makes the steps for jobs.
type DeployedFunction struct {
	Deployment
	host      Host
	loader    *functionStep      // starts the processes
	attempt   *processor.Attempt // stands in for a job's attempt, to which a process would otherwise report
	signature functionSignature
	turns     turnScheduler
	loadCount atomic.Int64

	stop    context.CancelFunc
	keepers sync.WaitGroup // the goroutines of keepLoaded
}

// functionSignature is what a process has found out about the function while loading it.
type functionSignature struct {
	isAsync bool
	// itemEncoding is what the hint of the function's parameter asks for. It is unspecified if there is no hint.
	itemEncoding pb.ValueEncoding
}

// parseSignature reads the flags that the response to frameLoadModule has in place of the number of calls.
func parseSignature(p *process) functionSignature {
	flags := p.loadResponse.succeededCalls
	return functionSignature{isAsync: flags&1 != 0, itemEncoding: pb.ValueEncoding(flags >> 1 & 3)}
}

// LoadError reports that a deployed function could not be loaded. Its text ends with the lines of the traceback.
type LoadError struct{ reason, traceback string }

// Error returns the reason and the traceback.
func (e *LoadError) Error() string { return strings.TrimSpace(e.reason + "\n" + e.traceback) }

// Deploy starts a function's processes, and waits until all have loaded it. The context limits only that wait.
func Deploy(ctx context.Context, d Deployment, host Host) (*DeployedFunction, error) {
	f := &DeployedFunction{Deployment: d, host: host}
	step := &workpb.PythonStep{Function: d.Module + ":" + d.Attribute, Options: &pb.PythonOptions{Interpreter: host.Interpreter}}
	f.loader = newFunctionStep(step, fmt.Sprintf("main(on_demand('_millrace_deployed', %q).Server)", deployedScript), host.Sandbox)
	f.loader.deployed = f
	f.attempt = &processor.Attempt{
		Threads: host.Threads, DefaultEnv: host.DefaultEnv, MayReuseAcrossJobs: true, Log: f.logOutput,
		TempDir:   func() (string, error) { return host.TempDir, nil },
		SetStatus: func(string) {}, AddToCounter: func(string, int64) {},
	}

	processes := make([]*process, d.Processes)
	loading, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var loads sync.WaitGroup
	for i := range processes {
		loads.Go(func() {
			p, err := f.loadProcess(loading, i)
			if err != nil {
				cancel(err)
			}
			processes[i] = p
		})
	}
	loads.Wait()
	if err := context.Cause(loading); err != nil {
		for _, p := range processes {
			if p != nil {
				p.Discard()
			}
		}
		return nil, errors.Join(err, f.loader.Close())
	}

	f.signature = parseSignature(processes[0])
	f.turns.replicas = make([]replica, d.Processes)
	running, stop := context.WithCancel(context.Background())
	f.stop = stop
	for i, p := range processes {
		f.turns.setReplica(i, p, nil)
		f.keepers.Go(func() { f.keepLoaded(running, i, p) })
	}
	return f, nil
}

// Close ends the processes, and waits for them. Open requests fail.
func (f *DeployedFunction) Close() {
	f.stop()
	f.keepers.Wait()
	_ = f.loader.Close() // it has no idle processes whose exit could fail
}

// Loads returns how often a process has loaded the function so far.
func (f *DeployedFunction) Loads() int64 { return f.loadCount.Load() }

// loadProcess starts the process with the given index, and waits until it has loaded the function.
func (f *DeployedFunction) loadProcess(ctx context.Context, index int) (*process, error) {
	attempt := *f.attempt
	if len(f.host.GPUsByProcess) > 0 {
		attempt.GPUs = f.host.GPUsByProcess[index]
	}
	began := time.Now()
	p, err := (&callSession{functionStep: f.loader, ctx: ctx, attempt: &attempt}).borrowProcess()
	if err != nil {
		return nil, err
	}

	select {
	case <-p.loadResponse.done:
	case <-ctx.Done():
		p.Discard()
		return nil, context.Cause(ctx)
	}
	if failure := p.loadResponse.failure; failure != nil {
		p.Discard()
		return nil, f.newLoadError(failure)
	}

	f.loadCount.Add(1)
	f.host.Logger.Info("function loaded", "process", index, "took", time.Since(began).Round(time.Millisecond))
	return p, nil
}

func (f *DeployedFunction) newLoadError(failure *callFailure) *LoadError {
	reason := fmt.Sprintf("cannot load %s:%s: %s", f.Module, f.Attribute, failure.reason)
	if strings.Contains(failure.reason, "No module named") {
		reason += "; start the worker in the folder that contains your code, and install its packages for " + f.host.Interpreter +
			", or choose another interpreter with the option python"
		if f.host.Sandbox.IsSandboxed() {
			reason += " (an editable install also needs --allow-read FOLDER)"
		}
	}
	return &LoadError{reason: reason, traceback: failure.traceback}
}

// appendLoadSettings adds the settings of deployed.py to those of frameLoadModule.
func (f *DeployedFunction) appendLoadSettings(dict pickle) pickle {
	dict = dict.appendString("code_dir").appendString(f.host.CodeDir)
	dict = dict.appendString("takes_lists").appendBool(f.CallSize > 0)
	dict = dict.appendString("max_value_bytes").appendInt(callspec.MaxBytes)
	return dict.appendString("function_timeout").appendFloat(f.Timeout.Seconds())
}

func (f *DeployedFunction) logOutput(text []byte) {
	for line := range strings.Lines(string(text)) {
		f.host.Logger.Info("function prints", "text", strings.TrimSuffix(line, "\n"))
	}
}

// keepLoaded replaces the process with the given index whenever it has ended, until ctx ends.
func (f *DeployedFunction) keepLoaded(ctx context.Context, index int, p *process) {
	defer f.turns.setReplica(index, nil, errors.New("the worker is stopping"))
	failures := 0 // the loads in a row that have failed, or whose process has ended before its first request

	for {
		var err error
		if p != nil {
			loadedAt := time.Now()
			select {
			case <-p.ended:
			case <-ctx.Done():
				p.StopGracefully()
				return
			}
			err = errors.New(describeCrash(p.exitFailure))
			if p.RunningRequest() != 0 || time.Since(loadedAt) > maxReloadDelay {
				failures = 0
			}
			p = nil
		} else if p, err = f.reloadProcess(ctx, index); err == nil {
			f.turns.setReplica(index, p, nil)
			continue
		}
		if ctx.Err() != nil {
			return
		}

		f.host.Logger.Warn("a process of the function is lost, and will be loaded again", "process", index, "reason", err)
		if failures < maxPatientReloads {
			err = nil
		}
		f.turns.setReplica(index, nil, err)
		if failures > 0 {
			_ = sleep.For(ctx, doubling.Delay(firstReloadDelay, maxReloadDelay, failures-1)) // the load notices a cancellation
		}
		failures++
	}
}

// reloadProcess is loadProcess for a function that is already being served.
func (f *DeployedFunction) reloadProcess(ctx context.Context, index int) (*process, error) {
	// A load may hang, so requests wait only for a limited time. The load continues, because it may merely be slow.
	patience := max(f.Timeout, defaultFunctionTimeout)
	gaveUp := make(chan struct{})
	timer := time.AfterFunc(patience, func() {
		f.turns.setReplica(index, nil, fmt.Errorf("it has been loading for more than %v", patience))
		close(gaveUp)
	})
	p, err := f.loadProcess(ctx, index)
	if stopped := timer.Stop(); !stopped {
		<-gaveUp
	}

	if err == nil && parseSignature(p) != f.signature {
		p.Discard()
		return nil, errors.New("its code has changed, and it has another type hint or is no longer of the same kind; restart the worker")
	}
	return p, err
}

// describeCrash says how a process has ended. The failure's own reason can't be shown, because it may quote the
// process's standard error, and thus another user's data.
func describeCrash(f *callFailure) string {
	switch exit := f.exitDetail; {
	case f.outcomeClass == pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY:
		return "its process ran out of memory"
	case exit.GetSignal() != "":
		return "its process was killed by " + exit.GetSignal()
	case exit.GetExitStatus() > 0:
		return fmt.Sprintf("its process exited with status %d", exit.GetExitStatus())
	}
	return "its process ended without an answer"
}
