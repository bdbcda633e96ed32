package runner

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/embedded"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/engine/temp"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/pool/ssh"
	workpb "github.com/millrace/millrace/internal/workv1"
	"github.com/millrace/millrace/worker/agent"
)

// Local configures a job that runs in this process.
type Local struct {
	// Slots is how many batches run at once.
	Slots int
	// GPUs names the GPUs for programs, as CUDA_VISIBLE_DEVICES does.
	GPUs []string
	// AddSlots allows more slots for programs and functions, if the job's concurrency needs them.
	AddSlots bool
	// MemoryBytes limits the memory of all running batches together.
	MemoryBytes int64
	// Functions are the Go functions that are compiled into this binary, for the job's stages to call.
	Functions *function.Registry
	// Version is the version of the binary.
	Version string
	// Logger receives the logs of the embedded coordinator and worker.
	Logger *slog.Logger

	// Hosts run the batches instead of this machine, unless there are none. HostArgs are the flags of their workers.
	Hosts    []ssh.Host
	HostArgs []string
	// Files are further files and folders that programs need on the hosts.
	Files []string
	// TimeZone is this machine's, which programs get on the hosts.
	TimeZone string

	// Store is the folder or bucket URL that keeps the job's progress, so that a later run can continue
	// the job. If Store is empty, see Args.
	Store string
	// Key identifies the job in Store. If Key is empty, the spec identifies the job.
	Key string
	// AllowBad treats a job as finished even if the job has set bad records aside. Otherwise such a job
	// stays in Store, and the next run retries these records.
	AllowBad bool

	// Incremental reads only the files that no earlier run with Store has committed, and adds to the output.
	Incremental bool
	// RetryBad makes an incremental run first retry the records that earlier runs have set aside.
	RetryBad bool
	// DryRunOf is the incremental job whose commands this job prints, or nil. Store is then only read.
	DryRunOf *pb.JobSpec

	// Args are the arguments of `millrace run`. If they are set and Store is not, a job that has run for
	// SaveAfter and ends unfinished is saved with them in the user's state folder.
	Args      []string
	SaveAfter time.Duration
	// Continues is the saved run to continue, or nil.
	Continues *SavedRun
	// IfChanged says what to do if the code or the input of a continued job has changed: Keep or Restart.
	IfChanged string

	// Revise, if set, gets the job's plan before the job runs, and may change the job's stages. Pipes are
	// read only once for both. It can't be used with Store.
	Revise func(*workpb.ExplainJobResponse) error
}

// Run runs a job in this process. It may modify spec. An interruption cancels the job; but if
// local.Store is set, the job stays in the store for the next run.
func Run(ctx context.Context, spec *pb.JobSpec, local Local, o Options) error {
	r := newRun(nil, spec, o)
	r.summary.Local = &pb.LocalRun{Slots: int32(local.Slots)}
	dropStageLabels(spec)
	gpus := len(local.GPUs)
	if len(local.Hosts) > 0 { // each host checks its own
		gpus = math.MaxInt
	}
	err := cmp.Or(checkLocal(spec, local.Functions), checkNeeds(spec, gpus), checkIncremental(spec, local))
	if err == nil {
		err = temp.With(func(folder string) error { return r.runEmbedded(ctx, local, folder) })
	}
	r.summary.Local.PeakMemoryBytes, r.summary.Local.PeakChildMemoryBytes = peakMemory()
	return r.end(ctx, err)
}

// checkLocal returns an error if a job needs something that this process lacks, such as SQL or a Go
// function. A cluster would wait for a suitable worker to join, but a local run would wait forever.
func checkLocal(spec *pb.JobSpec, functions *function.Registry) error {
	if results := resultInputs(spec); len(results) > 0 {
		return invalid("%s is the result of a job on a cluster: use millrace submit, or write ./%[1]s for a file of that name", results[0])
	}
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
				return fmt.Errorf("no function %q in this program: it has %s", p.Function, available)
			}
		}
	}
	return nil
}

// runEmbedded starts a coordinator and a worker, runs the job on them, and stops them. Temporary files go
// into the given folder.
func (r *run) runEmbedded(ctx context.Context, local Local, folder string) error {
	if err := r.copyPipes(ctx, folder); err != nil {
		return err
	}
	config := embedded.Config{
		Slots: local.Slots, MemoryBytes: local.MemoryBytes, Folder: folder, Labels: r.spec.GetLabels(), GPUs: local.GPUs, Hosts: len(local.Hosts),
		Functions: local.Functions, Version: local.Version, Logger: local.Logger, Resumable: local.Store != "",
		WarmSQL: slices.ContainsFunc(jobspec.Stages(r.spec), func(s *pb.Stage) bool { return s.GetSql() != "" }),
	}
	if r.WantProgramOutput {
		config.ProgramOutput = r.emitProgramOutput
	}
	if len(local.Hosts) > 0 && !r.Explain {
		return r.runOnHosts(ctx, local, config)
	}
	if slots := max(r.slots(local), slotsForNeeds(r.spec, local)); slots > local.Slots {
		config.Slots, config.Cores, r.summary.Local.Slots = slots, local.Slots, int32(slots)
	}
	return r.runWith(ctx, local, config)
}

// runWith starts or continues the job on an embedded cluster with this configuration.
func (r *run) runWith(ctx context.Context, local Local, config embedded.Config) (err error) {
	if local.Incremental {
		return r.runIncremental(ctx, local, config)
	}
	var stored *storedRun
	if local.Store != "" && !r.Explain {
		if stored, err = r.openStored(ctx, local); err != nil {
			return orInterrupted(ctx, err)
		}
		defer func() { err = cmp.Or(err, stored.close()) }()
		config.Store = stored.folder
		if r.spec.GetFollow() == nil { // a stream with new code becomes a new job
			config.Modules, config.ReadsEdited = modulesOf(r.spec), r.editedInput && local.IfChanged == Keep
		}
	}
	if r.spec.GetFollow() != nil {
		config.Console = r.console(ctx, stored != nil)
	}
	if local.Args != nil && stored == nil && !r.Explain && r.spec.GetFollow() == nil {
		return r.runSaving(ctx, local, config)
	}
	cluster, err := embedded.Start(config)
	if err != nil {
		return err
	}
	r.client = cluster.Client
	switch {
	case stored != nil:
		err = stored.follow(ctx, cluster)
	case local.Revise != nil:
		err = r.runRevised(ctx, cluster.Alive(), local.Revise)
	default:
		err = r.runOnce(ctx, cluster.Alive())
	}
	return cmp.Or(err, cluster.Close())
}

// streamStopTimeout is how long an interrupted stream may take to write its last results.
const streamStopTimeout = 3 * time.Second

// runOnce submits the job of a local run without --store, and waits for the job to end. An interruption
// cancels the job.
func (r *run) runOnce(ctx, calls context.Context) error {
	if err := r.submit(ctx, "", api.ReadOnce()); err != nil {
		return orInterrupted(ctx, err)
	}
	defer context.AfterFunc(ctx, func() {
		var delay time.Duration
		if r.spec.GetFollow() != nil && r.latest.Load().GetState() == pb.JobState_JOB_STATE_RUNNING {
			delay = streamStopTimeout
		}
		r.cancelAfter(ctx, calls, delay)
	})()
	return r.follow(ctx, calls)
}

// runRevised plans the job, lets the caller revise it, and then runs it.
func (r *run) runRevised(ctx, calls context.Context, revise func(*workpb.ExplainJobResponse) error) error {
	var explained *workpb.ExplainJobResponse
	r.Explain, r.Explained = true, func(e *workpb.ExplainJobResponse) { explained = e }
	if err := r.runOnce(ctx, calls); err != nil {
		return err
	}
	r.Explain, r.summary = false, &pb.Summary{Local: r.summary.Local}
	if err := revise(explained); err != nil {
		return err
	}
	return r.runOnce(ctx, calls)
}

// console connects a streaming job to standard input and to r.Output. The parameter resumable says
// whether a later run can continue the stream from a store.
func (r *run) console(ctx context.Context, resumable bool) *agent.Console {
	c := &agent.Console{Results: &sink.Console{To: r.Output, Format: r.spec.GetSink().GetFormat()}, Resumable: resumable}
	if r.spec.GetSource().GetStdin() {
		c.Input = sources.NewPipe(r.Stdin)
	}
	// If no later run can continue the stream, an interruption makes it write its unfinished time
	// windows.
	if !resumable {
		c.Stop = ctx.Done()
	}
	return c
}
