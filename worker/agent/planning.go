package agent

import (
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/buildid"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/python/pyimports"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	"github.com/millrace/millrace/internal/engine/stream"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The coordinator never reads data, so it leases the planning of each job to a worker. Package planner makes the plan;
// this file supplies the worker's engine, limits and access rules to it.

// planJob makes the plan of a job. The planner may try queries on samples of the input.
func (a *Agent) planJob(
	ctx context.Context, job *workpb.JobContext, files *uploads.JobFiles, lease *workpb.Lease, onWait func([]*pb.Note),
) (*workpb.Plan, error) {
	deps := a.plannerDeps(files)
	deps.OnWait = onWait
	deps.ComparesCopies = lease.GetComparesCopies()
	deps.NestedDataRoots = lease.GetNestedDataRoots()
	trial := a.runner.NewPlannerTrialAttempt(job)
	deps.SlotMemoryBytes = trial.MemoryBytes
	if !a.config.IsSingleUser {
		deps.ClusterSlots = int(lease.GetFleetSlots())
	}
	// The hosts may not have attached yet, so assume that each host has as many cores as this machine.
	if deps.RunsOnSSHHosts {
		deps.ClusterSlots = a.config.SSHHostCount * a.config.Cores
	}
	deps.RunSampleQuery = func(ctx context.Context, query *workpb.SqlStep, in processor.Input, out processor.Output) error {
		step := a.sqlEngine.NewStep(query, nil)
		defer step.Close()
		return step.Run(ctx, trial, in, out)
	}

	plan, err := planner.Plan(ctx, job, deps)
	if err != nil {
		return plan, err
	}
	if err := a.checkPlanFitsLocalMemory(job, plan); err != nil {
		return nil, err
	}

	runsGoFunction := func(s *pb.Stage) bool { return s.GetFunction() != "" }
	if slices.ContainsFunc(jobspec.FlattenedStages(job.GetSpec()), runsGoFunction) {
		plan.Build = buildid.Current() // see withBuildMismatchWarning
	}
	return plan, nil
}

// checkPlanFitsLocalMemory refuses the plan of a local run if the steps of a stage together declare more memory than
// the only worker has. The job would otherwise wait for a larger worker.
func (a *Agent) checkPlanFitsLocalMemory(job *workpb.JobContext, plan *workpb.Plan) error {
	if !a.config.IsSingleUser || a.config.SSHHostCount > 0 {
		return nil
	}

	usable := resources.UsableMemory(a.config.MemoryBytes, job.GetSpec().GetLimits())
	for _, stage := range plan.GetStages() {
		if needed := resources.TotalsForStage(stage).MemoryBytes; needed > usable {
			return processor.Fatal("steps that run together need %s of memory, and the job may use %s on this machine: lower --memory, or raise --max-memory",
				resources.FormatMemory(needed), resources.FormatMemory(usable))
		}
	}
	return nil
}

// plannerDeps returns what the planner needs from this worker. files holds the job's uploads, and may be nil.
func (a *Agent) plannerDeps(files *uploads.JobFiles) planner.Deps {
	deps := planner.Deps{
		GoFunctions: a.config.Functions, Threads: a.config.Cores, ForcedStrategy: a.config.PlannerOverrides,
		DataRoots: a.config.DataRoots, NetworkRules: a.config.NetworkRules, DeployedFunctions: a.describeDeployedFunctions(),
		RunsOnSSHHosts: a.config.SSHHostCount > 0, IsResumable: a.config.IsResumable, StoreFolders: a.config.OwnStoreFolders,
		IsDryRun: a.config.Console.isDryRun(), MaxTempCopyBytes: a.config.TempBytes, DisableSQL: a.config.NoSQL,

		Uploads: files, BookmarkStore: a.store, TempDir: a.tempFolder.Path(),
		OpenSQL: a.sqlEngine.AcquirePlanner, PrewarmDuckDB: a.sqlEngine.PrewarmInstance, QueryAnalysisCache: &a.queryPlanCache,
		LoadPreviousStreamPlan: stream.LoadPreviousPlan, IsPythonAsync: a.detectAsyncFunction, SampleStreamStart: a.sampleStreamStart,
	}
	if a.config.IsSingleUser {
		deps.PythonImports = func(path string) []string { return pyimports.LocalImports(path, ".") }
	}
	if deps.IsDryRun {
		deps.DryRunSpec = a.config.Console.DryRunSpec
	}
	return deps
}
