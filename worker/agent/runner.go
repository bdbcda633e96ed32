package agent

import (
	"fmt"
	"maps"
	"slices"

	"github.com/millrace/millrace/internal/cluster/joblog"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processors/command/gpu"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	"github.com/millrace/millrace/worker/attempt"
)

// This file assembles the components that run attempts from the worker's Config: the SQL engine, the process pool, the
// sandbox and the attempt.Runner that uses them. It also lists the processors that the worker offers as a result.

// initRunner makes the SQL engine, the process pool and the runner of attempts.
func (a *Agent) initRunner() {
	c := &a.config
	a.sqlEngine = sql.NewEngine(a.sqlOptions())
	if c.PrewarmSQL {
		a.sqlEngine.PrewarmInstance()
	}

	a.processPool = newProcessPool(c.Slots, c.GPUs)
	uploadCache := uploads.NewCache(a.store, a.tempFolder.Path(), c.TempBytes)
	uploadCache.OnFull = a.processPool.EvictToReleaseUploads
	a.processPool.retainUploads = uploadCache.RetainJobFiles
	a.processPool.uploads = uploadCache
	a.processPool.memoryBytes = c.MemoryBytes
	a.processPool.warnOfExitError = a.warnOfProcessExit

	maxCopyBytes := c.TempBytes
	// Don't limit the copies in `run`, which has no flag to raise the limit.
	if c.IsSingleUser {
		maxCopyBytes = 0
	}
	a.runner = attempt.NewRunner(attempt.Config{
		WorkerName: c.Name, Slots: c.Cores, MemoryBytes: c.MemoryBytes,
		Store: a.store, TempFolder: a.tempFolder, MaxInputCopyBytes: maxCopyBytes, MaxSpillBytes: c.TempBytes,
		DataRoots: c.DataRoots, NetworkRules: c.NetworkRules,
		Uploads: uploadCache, ShuffleServer: a.shuffleServer, AcceptsEditedFiles: c.AcceptsEditedFiles,
		PlanJob: a.planJob, NewStep: a.newWrappedStep, OnProgramOutput: c.OnProgramOutput,
	})

	// Verify plans on a cluster. `run` normally skips this, because its plans are the user's own.
	if !c.IsSingleUser || a.verifiesOwnPlans() {
		a.runner.VerifyLease = a.verifyLease
	}
	// A host of `run --ssh` writes no job log, because it stops when its job ends. The user's machine keeps the
	// log instead.
	if c.DataRoots.Origin() == nil {
		a.runner.JobLogs = joblog.New(c.Name, a.store, a.logger)
	}
}

// openSandbox opens the sandbox for programs, if the worker runs any.
func (a *Agent) openSandbox() (err error) {
	if err := a.inspectPythonEnvs(); err != nil {
		return err
	}
	if a.config.Sandbox == nil || !a.runsPrograms() {
		return nil
	}

	// Jobs must not be able to tamper with the paths that the sandbox exposes.
	c := *a.config.Sandbox
	for _, path := range c.ReadablePaths {
		if err := a.config.DataRoots.CheckNotReplaceableByJobs(path); err != nil {
			return fmt.Errorf("--allow-read: %w", err)
		}
	}
	if err := a.config.DataRoots.CheckNotWritableByJobs(c.CacheDir); c.CacheDir != "" && err != nil {
		a.logger.Warn(sandbox.NoCacheWarning, "reason", err)
		c.CacheDir = ""
	}

	c.ProgramPaths = a.programPaths()
	c.CheckUnwritable = a.config.DataRoots.CheckNotWritableByJobs
	c.DataRoots = a.config.DataRoots.LocalPaths()
	c.ReadOnlyRoots = a.config.DataRoots.ReadOnlyPaths()
	c.TempDir = a.tempFolder.Path()
	c.TrustedUsers = len(a.config.OnlyForUsers) > 0
	c.Logger = a.logger
	if len(a.config.GPUs) > 0 {
		c.GPUDriver = gpu.SystemDriver
	}

	if launchers := a.config.AllowCommands.ProgramsThatRunOthers(); len(launchers) > 0 {
		a.logger.Warn("some allowed programs can run any other program, so --allow-command does not limit jobs; only the sandbox does", "programs", launchers)
	}
	a.sandbox, err = sandbox.Open(c)
	return err
}

// runsPrograms reports whether any user may run a program or a Python function on this worker.
func (a *Agent) runsPrograms() bool {
	return len(a.commandsAllowedForSomeUser()) > 0 || len(a.pythonEnvsByName) > 0 || len(a.config.PythonFunctions) > 0
}

// sandboxLevel returns the level of the sandbox, or "" if the worker runs no programs.
func (a *Agent) sandboxLevel() string {
	if !a.runsPrograms() {
		return ""
	}
	return string(a.sandbox.Level())
}

// broadcastMemoryDivisor limits the copies of broadcast tables to 1/broadcastMemoryDivisor of a worker's memory.
const broadcastMemoryDivisor = 16

func (a *Agent) sqlOptions() sql.Options {
	return sql.Options{
		TempDir: a.tempFolder.Path(), MaxTempBytes: a.config.TempBytes, BroadcastCacheBytes: a.config.MemoryBytes / broadcastMemoryDivisor,
		DataRoots: a.config.DataRoots, SingleUser: a.config.IsSingleUser, Disabled: a.config.NoSQL,
	}
}

// supportedProcessors returns what this worker can run, by the names that plans require.
func (a *Agent) supportedProcessors() []string {
	list := append(a.commandsAllowedForSomeUser().ProcessorNames(), protocol.SupportedPlanVersions()...)
	list = append(list, protocol.LinkedDrivers()...)
	if drivers.DuckDB.IsLinked() && !a.config.NoSQL {
		list = append(list, "sql")
	}
	for _, name := range a.config.Functions.Names() {
		info, _ := a.config.Functions.Lookup(name)
		list = append(list, protocol.FunctionPrefix+name, protocol.FunctionRequirement(name, info.Signature))
		if info.Flat != nil {
			list = append(list, protocol.FunctionRequirement(name, info.Flat.Signature))
		}
	}
	for _, name := range slices.Sorted(maps.Keys(a.pythonFunctions)) {
		list = append(list, protocol.FunctionPrefix+name, protocol.FunctionRequirement(name, protocol.PythonFunctionSignature))
	}
	for _, name := range slices.Sorted(maps.Keys(a.pythonEnvsByName)) {
		list = append(list, "python:"+name, "python:"+name+"="+a.pythonEnvsByName[name].Version)
	}
	if a.hasDefaultPython() && !a.commandsAllowedForSomeUser().Allows(jobspec.PythonInterpreter(nil)) {
		list = append(list, jobspec.PythonProcessor(nil)) // a function that chooses no environment requires this name
	}
	return list
}
