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
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/engine/temp"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/agent"
)

// Local configures a job that runs in this process.
type Local struct {
	// Slots is how many batches run at once.
	Slots int
	// GPUs names the GPUs for programs, as CUDA_VISIBLE_DEVICES does.
	GPUs []string
	// AddSlots allows more than Slots batches at once, if the concurrency of the job's programs or functions
	// requires that.
	AddSlots bool
	// MemoryBytes limits the memory of all running batches together.
	MemoryBytes int64
	// Functions are the Go functions that are compiled into this binary, for the job's stages to call.
	Functions *function.Registry
	// Version is the version of the binary.
	Version string
	// Logger receives the logs of the embedded coordinator and worker.
	Logger *slog.Logger

	// Hosts are the ssh hosts that run the batches. If there are none, this machine runs them. HostArgs are the
	// flags for the hosts' workers.
	Hosts    []ssh.Host
	HostArgs []string
	// Files are further files and folders that programs need on the hosts.
	Files []string

	// Keep is how long the run's journal is kept. With 0, no journal is kept.
	Keep time.Duration
	// Store is the folder or bucket URL for the journal and the bookmark, or "" for the state folder.
	Store string
	// Key names the job, so that a later run continues it. If TemporaryKey is set, the key expires with the
	// journal, and the job's result isn't kept.
	Key          string
	TemporaryKey bool
	// Retries is the run to continue, or nil.
	Retries *Reopened
	// Resources, Definitions, OutputFile and FilledTimeZone describe the command line, for the journal. OutputFile
	// is empty for standard output. FilledTimeZone means that the user has named no time zone.
	Resources      *journalpb.Resources
	Definitions    []*journalpb.Definition
	OutputFile     string
	FilledTimeZone bool

	// DryRunOf is set in a dry run. It is the real job, whose commands this job only prints. A dry run reads Store
	// but doesn't change it.
	DryRunOf *pb.JobSpec

	// IfChanged says what to do if the code or the input of a continued job has changed: Keep or Restart.
	IfChanged string

	// PrintsResults previews a job without side effects. A stream stops at the end of the existing data, and a
	// webhook sink prints its requests instead of sending them. Bookmarks stay unchanged.
	PrintsResults bool

	// Revise, if set, is called with the job's plan before the job runs, and may change the job's stages. Input
	// pipes are copied once, and serve both the plan and the run. Revise can't be used with Store.
	Revise func(*workpb.ExplainJobResponse) error
}

// Run runs a job in this process. It may modify spec. An interruption cancels the job. If the job
// continues an earlier one, the process changes to that job's working directory.
func Run(ctx context.Context, spec *pb.JobSpec, local Local, o Options) error {
	r := newRun(nil, spec, o)
	r.summary.Local = &pb.LocalRun{Slots: int32(local.Slots)}
	dropStageLabels(spec)
	gpus := len(local.GPUs)
	memoryBytes := local.MemoryBytes
	if len(local.Hosts) > 0 { // skip the checks for GPUs and memory here, because each host checks its own
		gpus = math.MaxInt
		memoryBytes = math.MaxInt64
	}
	err := cmp.Or(checkLocal(spec, local.Functions), checkNeeds(spec, gpus, memoryBytes), checkIncremental(spec), checkStore(spec, local))
	if err == nil {
		err = r.runLocal(ctx, local)
	}
	r.summary.Local.PeakMemoryBytes, r.summary.Local.PeakChildMemoryBytes = peakMemory()
	return r.end(ctx, err)
}

// runLocal runs the job as a retry, as a run without a journal, or as a journaled run.
func (r *run) runLocal(ctx context.Context, local Local) error {
	r.isDry = local.isDry()
	switch {
	case local.Retries != nil:
		return r.runReopened(ctx, local)
	case r.Explain, r.isDry, local.Revise != nil:
		return r.runEmbedded(
			ctx,
			local,
			func(ctx context.Context, config embedded.Config) error { return r.runUnjournaled(ctx, local, config) },
		)
	}
	return r.runJournaled(ctx, local)
}

// isDry reports whether the job only shows what a real run would do.
func (l Local) isDry() bool { return l.PrintsResults || l.DryRunOf != nil }

// checkStore refuses --store in two cases: if the job could delete the store along with its output, and if the job
// is a stream that has no bookmark to resume from.
func checkStore(spec *pb.JobSpec, local Local) error {
	if lacksKey := spec.GetFollow() != nil && !jobspec.HasBookmark(spec) && !ReadsStdin(spec); lacksKey && local.Store != "" {
		return invalid("this stream's output can't name a bookmark, so it would start over despite --store: add --key NAME")
	}
	mayOverwrite := spec.GetIncremental() || jobspec.StartsOver(spec)
	if files := spec.GetSink().GetFiles(); local.Store != "" && files != nil && mayOverwrite {
		workDir, _ := os.Getwd() // on an error, relative paths are compared as they are
		if _, inside := location.Inside(absolute(workDir, files.GetFolder()), absolute(workDir, location.Redacted(local.Store))); inside {
			return invalid("--overwrite would remove the --store, which is in the output folder: keep the store elsewhere")
		}
	}
	return nil
}

// checkLocal returns an error if a job needs something that this process lacks, such as SQL or a Go
// function. A cluster would wait for a suitable worker to join, but a local run would wait forever.
func checkLocal(spec *pb.JobSpec, functions *function.Registry) error {
	for _, stage := range jobspec.Stages(spec) {
		switch p := stage.GetProcessor().(type) {
		case *pb.Stage_Sql, *pb.Stage_Repeat:
			if !duckdb.Built {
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

// runFunc starts an embedded cluster, runs the job on it, and stops it.
type runFunc func(context.Context, embedded.Config) error

// runEmbedded prepares the job's temporary files, slots and hosts, and calls runOn.
func (r *run) runEmbedded(ctx context.Context, local Local, runOn runFunc) error {
	return temp.With(func(folder string) error { return r.runIn(ctx, local, folder, runOn) })
}

func (r *run) runIn(ctx context.Context, local Local, folder string, runOn runFunc) error {
	stopAdvice := r.adviseFollow()
	err := r.copyPipes(ctx, folder)
	stopAdvice()
	if err != nil {
		return err
	}
	config := embedded.Config{
		Slots:       local.Slots,
		MemoryBytes: local.MemoryBytes,
		Folder:      folder,
		Labels:      r.spec.GetLabels(),
		GPUs:        local.GPUs,
		Hosts:       len(local.Hosts),
		Interrupted: ctx.Done(),
		UncleanExit: func(err error) { r.notef("%v", err) },
		Functions:   local.Functions, Version: local.Version, Logger: local.Logger, Resumable: local.isDurable(),
		WarmSQL: slices.ContainsFunc(jobspec.Stages(r.spec), func(s *pb.Stage) bool { return s.GetSql() != "" }),
	}
	if r.spec.GetFollow() != nil || r.isDry {
		config.Console = r.console(ctx, local)
	}
	if r.spec.GetIncremental() {
		config.OwnFolders = local.ownFolders()
	}
	if r.WantProgramOutput {
		config.ProgramOutput = r.emitProgramOutput
	}
	if len(local.Hosts) > 0 && !r.Explain {
		return r.runOnHosts(ctx, local, config, runOn)
	}
	if slots := max(r.slots(local), slotsForNeeds(r.spec, local)); slots > local.Slots {
		config.Slots = slots
		config.Cores = local.Slots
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

// start starts an embedded cluster, and connects the run to it.
func (r *run) start(ctx context.Context, config embedded.Config) (*embedded.Cluster, error) {
	cluster, err := embedded.Start(config)
	if err == nil {
		r.client = cluster.Client
	}
	return cluster, err
}

// stopCluster stops an embedded cluster, after the job's processes have run their exit handlers.
func (r *run) stopCluster(ctx context.Context, cluster *embedded.Cluster) error {
	keepsProcesses := func(s *pb.Stage) bool { return s.GetPython() != "" || s.GetCommandOptions().GetWarm() }
	if api.Ended(r.latest.Load().GetState()) && slices.ContainsFunc(jobspec.Stages(r.spec), keepsProcesses) {
		cluster.AwaitHosts(ctx)
	}
	return cluster.Close()
}

// runUnjournaled runs a job without keeping a journal. It is used for dry runs, for jobs that are only planned, and
// for Local.Revise.
func (r *run) runUnjournaled(ctx context.Context, local Local, config embedded.Config) (err error) {
	config.Environment = LocalEnvironment(!local.FilledTimeZone)
	if jobspec.HasBookmark(r.spec) {
		config.Bookmarks, err = local.viewBookmarks(ctx)
		if err != nil {
			return err
		}
		defer config.Bookmarks.Close()
	}
	cluster, err := r.start(ctx, config)
	if err != nil {
		return err
	}
	if local.Revise != nil {
		return cmp.Or(r.runRevised(ctx, cluster.Alive(), local.Revise), r.stopCluster(ctx, cluster))
	}
	return cmp.Or(r.runOnce(ctx, cluster.Alive()), r.stopCluster(ctx, cluster))
}

// streamStopTimeout is how long an interrupted stream may take to write its last results.
const streamStopTimeout = 3 * time.Second

// runOnce submits the job of a local run, and waits for the job to end. An interruption
// cancels the job.
func (r *run) runOnce(ctx, calls context.Context) error {
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	// Wait for the answer even after an interruption. The coordinator may have accepted the job, and only a
	// cancellation, which needs the job's ID, removes its staged output.
	if err := r.submit(calls, "", api.ReadOnce()); err != nil {
		return orInterrupted(ctx, err)
	}
	defer r.cancelOnInterrupt(ctx, calls)()
	return r.follow(ctx, calls)
}

// cancelOnInterrupt cancels a local job when ctx ends. A stream first gets time to end by itself.
func (r *run) cancelOnInterrupt(ctx, calls context.Context) (stop func() bool) {
	return context.AfterFunc(ctx, func() {
		var delay time.Duration
		if r.spec.GetFollow() != nil && r.hasBegun(calls) {
			delay = streamStopTimeout
		}
		r.cancelAfter(ctx, calls, delay)
	})
}

// hasBegun reports whether a stream may have written results, and so must end with a checkpoint. It asks the
// coordinator, because the first results can be written before r.latest is updated.
func (r *run) hasBegun(calls context.Context) bool {
	calls, cancel := context.WithTimeout(calls, time.Second)
	defer cancel()
	job, err := r.client.Get(calls, r.latest.Load().GetId())
	return err != nil || job.GetState() == pb.JobState_JOB_STATE_RUNNING
}

// runRevised plans the job, lets the caller revise it, and then runs it.
func (r *run) runRevised(ctx, calls context.Context, revise func(*workpb.ExplainJobResponse) error) error {
	var explained *workpb.ExplainJobResponse
	r.Explain = true
	r.Explained = func(e *workpb.ExplainJobResponse) { explained = e }
	if err := r.runOnce(ctx, calls); err != nil {
		return err
	}
	r.Explain = false
	r.summary = &pb.Summary{Local: r.summary.Local}
	if err := revise(explained); err != nil {
		return err
	}
	return r.runOnce(ctx, calls)
}

// console connects a stream or a dry run to standard input and to r.Output. An interruption makes a stream write
// its finished results and a checkpoint.
func (r *run) console(ctx context.Context, local Local) *agent.Console {
	c := &agent.Console{
		Results:    &sink.Console{To: r.Output, Format: r.spec.GetSink().GetFormat()},
		StopStream: ctx.Done(),
		DryRun:     r.isDry,
		DryRunSpec: local.DryRunOf,
	}
	if r.spec.GetSource().GetStdin() {
		c.Stdin = sources.NewPipe(r.Stdin)
	}
	return c
}
