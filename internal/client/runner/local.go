package runner

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"math"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/client/pool/ssh"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/access/temp"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/agent"
)

// A local run starts an embedded cluster, which is a coordinator and a worker in this process, and submits the job to
// it like any other client. A new job takes this path:
//
//  1. Run checks that this machine can run the job.
//  2. runJournaled (journaled_run.go) opens the job's journal. Dry runs and plans have none, and use runUnjournaled.
//  3. runEmbedded copies pipes to temporary files, and configures the cluster.
//  4. runOnNewCluster (journaled_run.go) starts the cluster, and stops it after the next step.
//  5. submitAndAwait submits the job, and awaitJobAndWriteResult (watch.go) delivers its result.

// LocalConfig configures a job that runs in this process.
type LocalConfig struct {
	// Slots is how many batches run at once.
	Slots int
	// GPUs names the GPUs for programs, as CUDA_VISIBLE_DEVICES does.
	GPUs []string
	// AllowExtraSlots allows more than Slots batches at once, if the concurrency of the job's programs or functions
	// requires that.
	AllowExtraSlots bool
	// MemoryBytes limits the memory of all running batches together.
	MemoryBytes int64
	// Functions are the Go functions that are compiled into this binary, for the job's stages to call.
	Functions *function.Registry
	// Version is the version of the binary.
	Version string
	// Logger receives the logs of the embedded coordinator and worker.
	Logger *slog.Logger

	// SSHHosts are the ssh hosts that run the batches. If there are none, this machine runs them. SSHWorkerArgs are the
	// flags for the hosts' workers.
	SSHHosts      []ssh.Host
	SSHWorkerArgs []string
	// ExtraUploadPaths are further files and folders that programs need on the hosts.
	ExtraUploadPaths []string

	// JournalRetention is how long the run's journal is kept. With 0, no journal is kept.
	JournalRetention time.Duration
	// StoreURL is the folder or bucket URL for the journal and the bookmark, or "" for the state folder.
	StoreURL string
	// IdempotencyKey names the job, so that a later run continues it. If IsKeyTemporary is set, the key expires with
	// the journal, and the job's result isn't kept.
	IdempotencyKey string
	IsKeyTemporary bool
	// RunToRetry is the run to continue, or nil.
	RunToRetry *LocalRetry
	// Resources, DefinitionFiles, OutputFile and UsesLocalTimeZone describe the command line, for the journal.
	// OutputFile is empty for standard output. UsesLocalTimeZone means that the user has named no time zone.
	Resources         *journalpb.Resources
	DefinitionFiles   []*journalpb.Definition
	OutputFile        string
	UsesLocalTimeZone bool

	// DryRunSpec is set in a dry run. It is the real job, whose commands this job only prints. A dry run reads the
	// store but doesn't change it.
	DryRunSpec *pb.JobSpec

	// IfChanged says what to do if the code or the input of a continued job has changed: IfChangedKeep or
	// IfChangedRestart.
	IfChanged string

	// IsPreview previews a job without side effects. A stream stops at the end of the existing data, and a
	// webhook sink prints its requests instead of sending them. Bookmarks stay unchanged.
	IsPreview bool

	// ReviseAfterPlanning, if set, is called with the job's plan before the job runs, and may change the job's stages.
	// Input pipes are copied once, and serve both the plan and the run. It can't be combined with StoreURL.
	ReviseAfterPlanning func(*workpb.ExplainJobResponse) error
}

// Run runs a job in this process. It may modify spec. An interruption cancels the job. If the job
// continues an earlier one, the process changes to that job's working directory.
func Run(ctx context.Context, spec *pb.JobSpec, local LocalConfig, o Options) error {
	r := newJobRun(nil, spec, o)
	r.summary.Local = &pb.LocalRun{Slots: int32(local.Slots)}
	dropStageWorkerLabels(spec)

	err := r.runLocal(ctx, local)

	r.summary.Local.PeakMemoryBytes, r.summary.Local.PeakChildMemoryBytes = peakMemoryBytes()
	return r.emitEndEvent(ctx, err)
}

// runLocal runs the job as a retry, as a run without a journal, or as a journaled run.
func (r *jobRun) runLocal(ctx context.Context, local LocalConfig) error {
	if err := checkLocalJob(r.spec, local); err != nil {
		return err
	}

	r.isDryRun = local.isDryRun()
	switch {
	case local.RunToRetry != nil:
		return r.runLocalRetry(ctx, local)
	case r.PlanOnly, r.isDryRun, local.ReviseAfterPlanning != nil:
		return r.runEmbedded(ctx, local, func(ctx context.Context, config embedded.Config) error {
			return r.runUnjournaled(ctx, local, config)
		})
	default:
		return r.runJournaled(ctx, local)
	}
}

// checkLocalJob returns an error if the job can't run in this process with the given configuration.
func checkLocalJob(spec *pb.JobSpec, local LocalConfig) error {
	if err := checkProcessorsAvailable(spec, local.Functions); err != nil {
		return err
	}

	gpus := len(local.GPUs)
	memoryBytes := local.MemoryBytes
	if len(local.SSHHosts) > 0 { // each host checks its own GPUs and memory
		gpus = math.MaxInt
		memoryBytes = math.MaxInt64
	}
	if err := checkResourcesAvailable(spec, gpus, memoryBytes); err != nil {
		return err
	}

	if err := checkIncrementalInput(spec); err != nil {
		return err
	}
	return checkStoreFlag(spec, local)
}

// isDryRun reports whether the job only shows what a real run would do.
func (l LocalConfig) isDryRun() bool { return l.IsPreview || l.DryRunSpec != nil }

// checkStoreFlag refuses --store in two cases: if the job could delete the store along with its output, and if the job
// is a stream that has no bookmark to resume from.
func checkStoreFlag(spec *pb.JobSpec, local LocalConfig) error {
	if lacksKey := spec.GetFollow() != nil && !jobspec.HasBookmark(spec) && !ReadsStdin(spec); lacksKey && local.StoreURL != "" {
		return invalidRequestf("this stream has no name to save its progress under, so it would start over despite --store: add --key NAME")
	}

	mayOverwrite := spec.GetIncremental() || jobspec.ResetsBookmark(spec)
	if files := spec.GetSink().GetFiles(); local.StoreURL != "" && files != nil && mayOverwrite {
		workDir, _ := os.Getwd() // on an error, relative paths are compared as they are
		outputFolder := absolutePath(workDir, files.GetFolder())
		storeFolder := absolutePath(workDir, location.Redacted(local.StoreURL))
		if _, inside := location.RelativePath(outputFolder, storeFolder); inside {
			return invalidRequestf("--overwrite would remove the --store, which is in the output folder: keep the store elsewhere")
		}
	}
	return nil
}

// checkProcessorsAvailable returns an error if a job needs something that this process lacks, such as SQL or a Go
// function. A cluster would wait for a suitable worker to join, but a local run would wait forever.
func checkProcessorsAvailable(spec *pb.JobSpec, functions *function.Registry) error {
	for _, stage := range jobspec.FlattenedStages(spec) {
		switch p := stage.GetProcessor().(type) {
		case *pb.Stage_Sql, *pb.Stage_Repeat:
			if !drivers.DuckDB.IsLinked() {
				return duckdb.ErrNotBuilt
			}
		case *pb.Stage_Function:
			if _, ok := functions.Lookup(p.Function); !ok {
				available := cmp.Or(strings.Join(functions.Names(), ", "),
					"none; build your own binary that passes Go functions to cli.Main, or use --python")
				return fmt.Errorf("no function %q in this binary: it has %s", p.Function, available)
			}
		}
	}
	return nil
}

// embeddedRunFunc starts an embedded cluster, runs the job on it, and stops it.
type embeddedRunFunc func(context.Context, embedded.Config) error

// runEmbedded prepares the job's temporary files, slots and hosts, and passes the resulting configuration to runOn.
func (r *jobRun) runEmbedded(ctx context.Context, local LocalConfig, runOn embeddedRunFunc) error {
	return temp.WithFolder(func(folder string) error { return r.runInTempDir(ctx, local, folder, runOn) })
}

func (r *jobRun) runInTempDir(ctx context.Context, local LocalConfig, folder string, runOn embeddedRunFunc) error {
	cancelHint := r.scheduleSlowStdinHint()
	err := r.replacePipesWithFiles(ctx, folder)
	cancelHint()
	if err != nil {
		return err
	}

	config := embedded.Config{
		Slots:         local.Slots,
		MemoryBytes:   local.MemoryBytes,
		TempDir:       folder,
		WorkerLabels:  r.spec.GetWorkerLabels(),
		GPUs:          local.GPUs,
		SSHHostCount:  len(local.SSHHosts),
		Interrupted:   ctx.Done(),
		OnUncleanExit: func(err error) { r.emitNoticef("%v", err) },
		Functions:     local.Functions,
		Version:       local.Version,
		Logger:        local.Logger,
		IsResumable:   local.requiresJournal(),
		PrewarmSQL:    slices.ContainsFunc(jobspec.FlattenedStages(r.spec), func(s *pb.Stage) bool { return s.GetSql() != "" }),
	}
	if r.spec.GetFollow() != nil || r.isDryRun {
		config.Console = r.newConsole(ctx, local)
	}
	if r.spec.GetIncremental() {
		config.OwnStoreFolders = local.stateFolders()
	}
	if r.WantProgramOutput {
		config.OnProgramOutput = r.emitProgramOutput
	}

	if len(local.SSHHosts) > 0 && !r.PlanOnly {
		return r.runOnSSHHosts(ctx, local, config, runOn)
	}

	// A job that asks for more concurrency gets extra slots, but its queries still use only the configured number.
	wanted := max(r.chooseSlotCount(local), slotsForResources(r.spec, local), local.Slots)
	slots, notice := fitSlotsToProcessLimit(r.spec, wanted)
	if notice != "" {
		r.emitNoticef("%s", notice)
	}
	if slots != local.Slots {
		config.Slots = slots
		config.Cores = min(local.Slots, slots)
		r.summary.Local.Slots = int32(slots)
	}
	return runOn(ctx, config)
}

// LocalEnvironment returns the environment of programs that run on the user's own machine.
func LocalEnvironment(explicitTimeZone bool) agent.EnvironmentMode {
	if explicitTimeZone {
		return agent.UserEnvironmentInJobZone
	}
	return agent.UserEnvironment
}

// startCluster starts an embedded cluster, and connects the run to it.
func (r *jobRun) startCluster(ctx context.Context, config embedded.Config) (*embedded.Cluster, error) {
	cluster, err := embedded.Start(config)
	if err != nil {
		return nil, err
	}
	r.client = cluster.Client
	return cluster, nil
}

// stopCluster stops an embedded cluster, after the job's processes have run their exit handlers.
func (r *jobRun) stopCluster(ctx context.Context, cluster *embedded.Cluster) error {
	keepsProcesses := func(s *pb.Stage) bool { return s.GetPython() != "" || s.GetCommandOptions().GetWarm() }
	if api.Ended(r.latestJobStatus.Load().GetState()) && slices.ContainsFunc(jobspec.FlattenedStages(r.spec), keepsProcesses) {
		cluster.AwaitRemoteProcessExits(ctx)
	}
	return cluster.Close()
}

// runUnjournaled runs a job without keeping a journal. It is used for dry runs, for jobs that are only planned, and
// for LocalConfig.ReviseAfterPlanning.
func (r *jobRun) runUnjournaled(ctx context.Context, local LocalConfig, config embedded.Config) (err error) {
	config.Environment = LocalEnvironment(!local.UsesLocalTimeZone)
	if jobspec.HasBookmark(r.spec) {
		config.BookmarkStore, err = local.openBookmarksReadOnly(ctx)
		if err != nil {
			return err
		}
		defer config.BookmarkStore.Close()
	}

	cluster, err := r.startCluster(ctx, config)
	if err != nil {
		return err
	}

	var jobErr error
	if local.ReviseAfterPlanning != nil {
		jobErr = r.planReviseAndRun(ctx, cluster.Context(), local.ReviseAfterPlanning)
	} else {
		jobErr = r.submitAndAwait(ctx, cluster.Context())
	}

	stopErr := r.stopCluster(ctx, cluster)
	return cmp.Or(jobErr, stopErr)
}

// streamStopGracePeriod is how long an interrupted stream may take to write its last results.
const streamStopGracePeriod = 3 * time.Second

// submitAndAwait submits the job of a local run, and waits for the job to end. An interruption
// cancels the job.
func (r *jobRun) submitAndAwait(ctx, rpcCtx context.Context) error {
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}

	// Wait for the response even after an interruption. The coordinator may have accepted the job, and only a
	// cancellation, which needs the job's ID, removes its staged output.
	if err := r.submitSpec(rpcCtx, "", api.ReadOnce()); err != nil {
		return preferInterruptCause(ctx, err)
	}

	stopHandlingInterrupt := r.cancelOnInterrupt(ctx, rpcCtx)
	defer stopHandlingInterrupt()
	return r.awaitJobAndWriteResult(ctx, rpcCtx)
}

// cancelOnInterrupt cancels a local job when ctx ends. A stream first gets time to end by itself.
func (r *jobRun) cancelOnInterrupt(ctx, rpcCtx context.Context) (stop func() bool) {
	return context.AfterFunc(ctx, func() {
		var delay time.Duration
		if r.spec.GetFollow() != nil && r.streamMayHaveStarted(rpcCtx) {
			delay = streamStopGracePeriod
		}
		time.AfterFunc(delay, func() { r.cancelJob(rpcCtx, context.Cause(ctx).Error()) })
		r.emitCancelling()
	})
}

// streamMayHaveStarted reports whether a stream may have written results, and so must end with a checkpoint. It asks
// the coordinator, because the first results can be written before r.latestJobStatus is updated.
func (r *jobRun) streamMayHaveStarted(rpcCtx context.Context) bool {
	rpcCtx, cancel := context.WithTimeout(rpcCtx, time.Second)
	defer cancel()
	job, err := r.client.Get(rpcCtx, r.latestJobStatus.Load().GetId())
	return err != nil || job.GetState() == pb.JobState_JOB_STATE_RUNNING
}

// planReviseAndRun plans the job, lets the caller revise it, and then runs it.
func (r *jobRun) planReviseAndRun(ctx, rpcCtx context.Context, revise func(*workpb.ExplainJobResponse) error) error {
	var explained *workpb.ExplainJobResponse
	r.PlanOnly = true
	r.OnPlan = func(e *workpb.ExplainJobResponse) { explained = e }
	if err := r.submitAndAwait(ctx, rpcCtx); err != nil {
		return err
	}

	r.PlanOnly = false
	r.summary = &pb.Summary{Local: r.summary.Local}
	if err := revise(explained); err != nil {
		return err
	}
	return r.submitAndAwait(ctx, rpcCtx)
}

// newConsole connects a stream or a dry run to standard input and to r.Output. An interruption makes a stream write
// its finished results and a checkpoint.
func (r *jobRun) newConsole(ctx context.Context, local LocalConfig) *agent.Console {
	c := &agent.Console{
		Results:    &sink.Console{Out: r.Output, Format: r.spec.GetSink().GetFormat()},
		StopStream: ctx.Done(),
		DryRun:     r.isDryRun,
		DryRunSpec: local.DryRunSpec,
	}
	if r.spec.GetSource().GetStdin() {
		c.Stdin = sources.NewPipe(r.Stdin)
	}
	return c
}
