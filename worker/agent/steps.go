package agent

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/buildid"
	"github.com/millrace/millrace/internal/cluster/joblog"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/needs"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/cmdoutput"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/box"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/engine/processors/python"
	"github.com/millrace/millrace/internal/engine/processors/python/outline"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/stream"
	"github.com/millrace/millrace/internal/engine/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/attempt"
)

// initRunner makes the SQL engine, the process pool and the runner of attempts.
func (a *Agent) initRunner() {
	c := &a.config
	a.sqlEngine = sql.NewEngine(a.sqlOptions())
	if c.PrewarmSQL {
		a.sqlEngine.Warm()
	}

	a.processPool = newProcessPool(c.Slots, c.GPUs)
	uploadCache := uploads.New(a.store, a.tempFolder.Path(), c.TempBytes)
	uploadCache.OnFull = a.processPool.EvictUploadHolders
	a.processPool.retainUploads = uploadCache.Retain
	a.processPool.uploads = uploadCache
	a.processPool.memoryBytes = c.MemoryBytes
	a.processPool.warnOfExitError = a.warnOfProcessExit

	maxCopyBytes := c.TempBytes
	// Don't limit the copies in `run`, which has no flag to raise the limit.
	if c.IsSingleUser {
		maxCopyBytes = 0
	}
	a.runner = attempt.NewRunner(attempt.Config{
		WorkerName:         c.Name,
		Slots:              c.Cores,
		MemoryBytes:        c.MemoryBytes,
		Store:              a.store,
		TempFolder:         a.tempFolder,
		MaxCopyBytes:       maxCopyBytes,
		MaxSpillBytes:      c.TempBytes,
		DataRoots:          c.DataRoots,
		NetworkRules:       c.NetworkRules,
		Uploads:            uploadCache,
		ShuffleServer:      a.shuffleServer,
		AcceptsEditedFiles: c.AcceptsEditedFiles,
		PlanJob:            a.planJob,
		NewStep:            a.newWrappedStep,
		OnProgramOutput:    c.OnProgramOutput,
	})

	// Verify plans on a cluster. `run` normally skips this, because its plans are the user's own.
	if !c.IsSingleUser || a.verifiesOwnPlans() {
		a.runner.VerifyLease = a.verifyLease
	}
	// A host of `run --ssh` writes no job log, because it stops when its job ends. The user's machine keeps the
	// log instead.
	if c.DataRoots.Origin() == nil {
		a.runner.JobLogs = joblog.New(c.Name, a.store, a.log)
	}
}

// openSandbox opens the sandbox for programs, if the worker runs any.
func (a *Agent) openSandbox() (err error) {
	if err := a.inspectPythonEnvs(); err != nil {
		return err
	}
	runsPrograms := len(a.offeredCommands()) > 0 || len(a.pythonEnvsByName) > 0
	if a.config.Sandbox == nil || !runsPrograms {
		return nil
	}

	// Jobs must not be able to tamper with the paths that the sandbox exposes.
	c := *a.config.Sandbox
	for _, path := range c.Read {
		if err := a.config.DataRoots.CheckFixed(path); err != nil {
			return fmt.Errorf("--allow-read: %w", err)
		}
	}
	if err := a.config.DataRoots.CheckUnwritable(c.Cache); c.Cache != "" && err != nil {
		a.log.Warn(box.NoCache, "reason", err)
		c.Cache = ""
	}

	c.Programs = a.programPaths()
	c.CheckUnwritable = a.config.DataRoots.CheckUnwritable
	c.Roots = a.config.DataRoots.Folders()
	c.ReadOnly = a.config.DataRoots.ReadOnly()
	c.Temp = a.tempFolder.Path()
	c.TrustedUsers = len(a.config.OnlyForUsers) > 0
	c.Logger = a.log

	if launchers := a.config.AllowCommands.Launchers(); len(launchers) > 0 {
		a.log.Warn("some allowed programs can run any other program, so --allow-command does not limit jobs; only the sandbox does", "programs", launchers)
	}
	a.sandbox, err = box.Open(c)
	return err
}

// broadcastMemoryDivisor limits the copies of broadcast tables to 1/broadcastMemoryDivisor of a worker's memory.
const broadcastMemoryDivisor = 16

func (a *Agent) sqlOptions() sql.Options {
	return sql.Options{
		TempDir:      a.tempFolder.Path(),
		MaxTempBytes: a.config.TempBytes,
		SharedBytes:  a.config.MemoryBytes / broadcastMemoryDivisor,
		Roots:        a.config.DataRoots,
		SingleUser:   a.config.IsSingleUser,
		Off:          a.config.NoSQL,
	}
}

// supportedProcessors returns what this worker can run, by the names that plans require.
func (a *Agent) supportedProcessors() []string {
	list := append(a.offeredCommands().Processors(), protocol.SupportedPlans()...)
	if duckdb.Built && !a.config.NoSQL {
		list = append(list, "sql")
	}
	for _, name := range a.config.Functions.Names() {
		list = append(list, "function:"+name)
	}
	for _, name := range slices.Sorted(maps.Keys(a.pythonEnvsByName)) {
		list = append(list, "python:"+name, "python:"+name+"="+a.pythonEnvsByName[name].Version)
	}
	if a.hasDefaultPython() && !a.offeredCommands().Has(jobspec.PythonInterpreter(nil)) {
		list = append(list, jobspec.PythonProcessor(nil)) // a function that chooses no environment requires this name
	}
	return list
}

// newWrappedStep makes the processor for a step of a plan, with all the wrappers that the step needs.
func (a *Agent) newWrappedStep(job *workpb.JobContext, step *workpb.Step) (processor.Step, error) {
	step = planner.WithCurrentCode(step, job.GetSpec())
	wrapped, err := a.newBaseStep(job, step)
	if err != nil {
		return nil, err
	}

	wrapped = attempt.WithStepLimits(wrapped, step, job, a.config.Cores)
	if step.GetSaved() != nil {
		wrapped = a.savedRecords(job).WithTable(wrapped, step.GetSaved())
	}
	if len(step.GetTables()) > 0 {
		wrapped = &sideTableStep{Step: wrapped, agent: a, job: job, plannedStep: step}
	}
	if needs.IsWarm(step) {
		wrapped = &asyncCloseStep{Step: wrapped, pool: a.processPool, job: job}
	}
	return wrapped, nil
}

// newBaseStep makes the processor that does a step's actual work.
func (a *Agent) newBaseStep(job *workpb.JobContext, step *workpb.Step) (processor.Step, error) {
	switch p := step.GetProcessor().(type) {
	case *workpb.Step_Sql:
		return a.newQueryStep(a.sqlEngine, job, p.Sql)
	case *workpb.Step_Command:
		return a.newCommandStep(job, step)
	case *workpb.Step_Python:
		return a.newPythonStep(job, step)
	case *workpb.Step_Unite:
		if printed := p.Unite.GetPrinted(); printed != nil {
			return cmdoutput.Unite(printed), nil
		}
		return python.NewUniteStep(p.Unite), nil
	case *workpb.Step_Function:
		return withBuildMismatchWarning(function.New(p.Function, a.config.Functions), job), nil
	case *workpb.Step_Commit:
		return a.newCommitStep(job, p.Commit), nil
	case *workpb.Step_Save:
		return a.savedRecords(job).Save(p.Save), nil
	case *workpb.Step_Read:
		return format.NewReadStep(p.Read), nil
	case *workpb.Step_Group:
		return processor.StepFunc(exchange.Group), nil
	case *workpb.Step_Blank:
		return format.NewBlankStep(p.Blank), nil
	case *workpb.Step_Pair:
		return format.NewPairStep(p.Pair), nil
	case *workpb.Step_Encode:
		if p.Encode.GetFormat() == pb.Format_FORMAT_FILES {
			return sink.NewFilesStep(job), nil
		}
		if len(p.Encode.GetPartitionBy()) > 0 {
			return sink.NewPartitionStep(p.Encode), nil
		}
		return format.NewEncodeStep(p.Encode), nil
	case *workpb.Step_Replan:
		return planner.Replan{
			Step: p.Replan,
			Job:  job,
			Deps: func(ctx context.Context) planner.Deps { return a.plannerDeps(a.runner.Uploads.Of(ctx, job)) },
		}, nil
	case *workpb.Step_Repeat:
		return planner.RoundEnd{Step: p.Repeat}, nil
	case *workpb.Step_Stream:
		// A stream opens DuckDB itself for its state, so the engine can't refuse that.
		if a.config.NoSQL && len(p.Stream.GetKept()) > 0 {
			return nil, processor.Ineligible("%v", sql.ErrOff)
		}
		return a.newStreamStep(job, p.Stream), nil
	}
	return nil, processor.Ineligible("this worker knows no processor of kind %T: it is older than its coordinator", step.GetProcessor())
}

func (a *Agent) savedRecords(job *workpb.JobContext) sink.SavedRecords {
	return sink.SavedRecords{Store: a.store, Draft: job.GetPlan().GetBookmark()}
}

// newCommitStep makes the step for one phase of a commit.
func (a *Agent) newCommitStep(job *workpb.JobContext, step *workpb.CommitStep) processor.StepFunc {
	// A dry run only prints a webhook's requests, so it must not advance the bookmark.
	if a.config.Console.isDryRun() {
		job = proto.CloneOf(job)
		job.Plan.Bookmark = nil
	}
	commit := sink.Bookmarks{Store: a.store, SinkOf: a.jobSink}.Step(job, step)

	// Check the job's input files only in the phase LIST. In other phases, the output may have changed already.
	if step.GetPhase() != workpb.CommitPhase_COMMIT_PHASE_LIST {
		return commit
	}
	return func(ctx context.Context, attempt *processor.Attempt, in processor.Input, out processor.Output) error {
		if err := planner.CheckInput(ctx, job, a.plannerDeps(nil)); err != nil {
			return err
		}
		return commit(ctx, attempt, in, out)
	}
}

// planJob makes the plan of a job. The planner may try queries on samples of the input.
func (a *Agent) planJob(ctx context.Context, job *workpb.JobContext, files *uploads.Files, slots int) (*workpb.Plan, error) {
	deps := a.plannerDeps(files)
	trial := a.runner.NewTrialAttempt(job)
	deps.SlotBytes = trial.MemoryBytes
	if !a.config.IsSingleUser {
		deps.FleetSlots = slots
	}
	// The hosts may not have attached yet, so assume that each host has as many cores as this machine.
	if deps.ForHosts {
		deps.FleetSlots = a.config.SSHHostCount * a.config.Cores
	}
	deps.Try = func(ctx context.Context, query *workpb.SqlStep, in processor.Input, out processor.Output) error {
		step := a.sqlEngine.Step(query, nil)
		defer step.Close()
		return step.Run(ctx, trial, in, out)
	}

	plan, err := planner.Plan(ctx, job, deps)
	if err != nil {
		return plan, err
	}
	if err := a.checkLocalMemory(job, plan); err != nil {
		return nil, err
	}

	runsGoFunction := func(s *pb.Stage) bool { return s.GetFunction() != "" }
	if slices.ContainsFunc(jobspec.Stages(job.GetSpec()), runsGoFunction) {
		plan.Build = buildid.Own() // see withBuildMismatchWarning
	}
	return plan, nil
}

// checkLocalMemory refuses the plan of a local run if the steps of a stage together declare more memory than the only
// worker has. The job would otherwise wait for a larger worker.
func (a *Agent) checkLocalMemory(job *workpb.JobContext, plan *workpb.Plan) error {
	if !a.config.IsSingleUser || a.config.SSHHostCount > 0 {
		return nil
	}

	usable := needs.UsableMemory(a.config.MemoryBytes, job.GetSpec().GetLimits())
	for _, stage := range plan.GetStages() {
		if needed := needs.Of(stage).MemoryBytes; needed > usable {
			return processor.Fatal("steps that run together need %s of memory, and the job may use %s on this machine: lower --memory, or raise --max-memory",
				needs.FormatMemory(needed), needs.FormatMemory(usable))
		}
	}
	return nil
}

// plannerDeps returns what the planner needs from this worker. files holds the job's uploads, and may be nil.
func (a *Agent) plannerDeps(files *uploads.Files) planner.Deps {
	deps := planner.Deps{
		Functions:  a.config.Functions,
		Threads:    a.config.Cores,
		Force:      a.config.PlannerOverrides,
		Roots:      a.config.DataRoots,
		Network:    a.config.NetworkRules,
		ForHosts:   a.config.SSHHostCount > 0,
		Resumable:  a.config.IsResumable,
		OwnFolders: a.config.OwnStoreFolders,
		DryRun:     a.config.Console.isDryRun(),
		TempBytes:  a.config.TempBytes,
		NoSQL:      a.config.NoSQL,

		Uploads:       files,
		Store:         a.store,
		TempDir:       a.tempFolder.Path(),
		Queries:       a.sqlEngine.Planner,
		Warm:          a.sqlEngine.Warm,
		Derived:       &a.queryPlanCache,
		Begin:         a.sampleStreamStart,
		EarlierStream: stream.Earlier,
		IsAsync:       a.detectAsyncFunction,
	}
	if a.config.IsSingleUser {
		deps.Imports = func(path string) []string { return outline.LocalImports(path, ".") }
	}
	if deps.DryRun {
		deps.DryRunOf = a.config.Console.DryRunSpec
	}
	return deps
}

// newQueryStep makes a query's step, if this worker can read its tables.
func (a *Agent) newQueryStep(engine *sql.Engine, job *workpb.JobContext, step *workpb.SqlStep) (processor.Step, error) {
	for _, t := range step.GetTables() {
		if t.GetOfStages() || a.runner.Uploads.Of(context.Background(), job).Table(t) != nil {
			continue
		}
		if err := source.Served(t.GetSource(), a.config.DataRoots); err != nil {
			return nil, processor.Ineligible("the table %s: %v", t.GetName(), err).OfTable()
		}
	}
	return engine.Step(step, func(ctx context.Context) *uploads.Files { return a.runner.Uploads.Of(ctx, job) }), nil
}
