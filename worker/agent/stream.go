package agent

import (
	"cmp"
	"context"
	"crypto/sha256"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/stream"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// The engine's stream package has no access to the worker's configuration or its session. This file supplies what a
// stream needs from the worker: the source, the sink, the steps, and the connections between driver and executors.

// Console is the standard input and output of the process that runs a job.
type Console struct {
	Stdin   *sources.Pipe
	Results *sink.Console
	// StopStream is closed to end a stream at its current position; may be nil.
	StopStream <-chan struct{}
	// DryRun makes a stream end after the data that already exists. It also makes a webhook sink print its
	// requests instead of sending them.
	DryRun bool
	// DryRunSpec is the job whose commands this dry run prints, or nil. See planner.Deps.
	DryRunSpec *pb.JobSpec
}

func (c *Console) isDryRun() bool { return c != nil && c.DryRun }

// onlyPrintsCommands reports whether the job is a dry run that only prints commands. A cluster never runs such a job.
func (c *Console) onlyPrintsCommands() bool { return c != nil && c.DryRunSpec != nil }

// newStreamStep makes the step that runs a stream.
func (a *Agent) newStreamStep(job *workpb.JobContext, step *workpb.StreamStep) processor.Step {
	options := a.sqlOptions()
	options.MinIdleInstances = stream.SQLEngineInstances
	// The engine needs no Close, because closing its steps frees all its resources.
	engine := sql.NewEngine(options)

	console := cmp.Or(a.config.Console, &Console{})
	following := followOptions(job, step)

	return stream.New(step, job, stream.Deps{
		StopRequested: console.StopStream, Draining: a.drainCtx.Done(), DryRun: console.DryRun,
		Store: a.store, DataRoots: a.config.DataRoots,
		TempDir: a.tempFolder.Path(), MaxSpillBytes: a.config.TempBytes,
		CheckpointInterval: job.GetSpec().GetSink().GetFiles().GetEvery().AsDuration(),
		MemoryBytes:        resources.UsableMemory(a.config.MemoryBytes, job.GetSpec().GetLimits()),

		MakeStep: func(step *workpb.Step) (processor.Step, error) {
			if step.GetSql() != nil {
				return a.newQueryStep(engine, job, step.GetSql())
			}
			return a.newWrappedStep(job, step)
		},
		SnapshotTable: func(
			ctx context.Context, attempt *processor.Attempt, step *workpb.Step, t *workpb.Table, to processor.Output,
		) error {
			return (&tableLoadingStep{agent: a, job: job, plannedStep: step}).writeTableSnapshot(ctx, attempt, t, to)
		},
		ReplanForColumns: func(ctx context.Context, columns []*workpb.Column) (*workpb.Plan, []string, error) {
			files := a.runner.Uploads.OpenJobFiles(ctx, job)
			defer files.Close()
			return planner.ReplanForNewColumns(ctx, job, columns, a.plannerDeps(files))
		},
		OpenSource: func(ctx context.Context) (sources.Source, error) {
			// The source outlives this attempt, so it takes nothing from the attempt's context but the lease.
			ctx = remote.WithLease(context.Background(), remote.LeaseFromContext(ctx))
			return a.openStreamSource(ctx, job.GetSpec().GetSource(), following)
		},
		ReadsPipe:    console.Stdin != nil,
		ConfirmLease: a.confirmDriverLease,
		OpenSink:     func() (sink.Sink, error) { return a.streamSink(job) },
		AcceptExecutor: func(ctx context.Context) (io.ReadWriteCloser, error) {
			return a.acceptStreamExecutor(ctx, job.GetJob())
		},
		DialDriver: func(ctx context.Context) (io.ReadWriteCloser, error) { return a.dialStreamDriver(ctx, job.GetJob()) },
	})
}

func (a *Agent) openStreamSource(ctx context.Context, spec *pb.Source, options connector.FollowOptions) (sources.Source, error) {
	if spec.GetStdin() {
		if a.config.Console == nil || a.config.Console.Stdin == nil {
			return a.appendedInput(remote.LeaseFromContext(ctx), spec), nil
		}
		return a.config.Console.Stdin, nil
	}

	opened, _, err := connector.Env{Roots: a.config.DataRoots, Network: a.config.NetworkRules}.OpenSource(ctx, spec)
	if err != nil {
		return nil, err
	}
	follower, follows := opened.(connector.StreamSource)
	if !follows {
		return nil, processor.Fatal("a stream can't follow %s: use --incremental in place of --follow", opened.Traits().DisplayName)
	}
	options.StopsAtCurrentEnd = a.config.Console.isDryRun()
	return follower.Follow(options)
}

// followOptions returns the changes of its input that a stream accepts. Replaced part files do no harm if each record
// only replaces the row with its key.
func followOptions(job *workpb.JobContext, step *workpb.StreamStep) connector.FollowOptions {
	allows := func(choice pb.IfChanged) bool { return slices.Contains(job.GetSpec().GetIfChanged(), choice) }
	output := connectorspec.TraitsForSink(job.GetSpec().GetSink())
	isStateless := len(step.GetKept()) == 0 && len(step.GetStateful()) == 0
	upserts := output.CommitMode == connectorspec.CommitRows && output.UpsertsByKey
	return connector.FollowOptions{
		AllowsChangedInputs: job.GetWriterId() != "" || allows(pb.IfChanged_IF_CHANGED_KEEP),
		AddsReplacedParts:   allows(pb.IfChanged_IF_CHANGED_ADD) || isStateless && upserts,
	}
}

// jobSink returns a job's sink; nil if the result goes to the client.
func (a *Agent) jobSink(job *workpb.JobContext) sink.Sink {
	env := connector.Env{Roots: a.config.DataRoots, Network: a.config.NetworkRules, Log: a.logger}
	if a.config.Console.isDryRun() {
		env.DryRunOutput = a.config.Console.Results.Out
	}
	return env.NewSink(job)
}

func (a *Agent) streamSink(job *workpb.JobContext) (sink.Sink, error) {
	if jobSink := a.jobSink(job); jobSink != nil {
		return jobSink, nil
	}
	if !jobspec.ResultGoesToClient(job.GetSpec().GetSink()) {
		return nil, errUnknownSink()
	}
	if console := a.config.Console; console != nil && console.Results != nil {
		return console.Results, nil
	}
	return &coordinatorSink{agent: a, format: job.GetPlan().GetResultFormat()}, nil
}

// firstRecordWarningDelay is how long the worker waits for a stream's first record before it warns.
const firstRecordWarningDelay = 2 * time.Second

// sampleStreamStart finds a stream's start positions, and writes a sample of its first records to a file.
func (a *Agent) sampleStreamStart(ctx context.Context, spec *pb.JobSpec, hooks planner.SampleHooks) (*planner.StreamStart, error) {
	start := &planner.StreamStart{}
	input, err := a.openStreamSource(ctx, spec.GetSource(), connector.FollowOptions{AddsReplacedParts: true} /* nothing is read yet */)
	if err != nil {
		return nil, err
	}

	_, start.IsAppended = input.(sources.Appended)

	if since := spec.GetSource().GetSince(); since != nil {
		start.WindowCutoff = jobspec.ResolveSinceTime(since, time.Now())
		start.PositionsByFragment, err = input.Since(ctx, start.WindowCutoff)
		if err != nil {
			return nil, err
		}
		// A backfill reads files and then topics. The option since applies only to the topics, so it must not
		// filter the files.
		if _, isBackfill := input.(*sources.Backfill); isBackfill {
			start.WindowCutoff = time.Time{}
		}
	}

	folder, err := os.MkdirTemp(a.tempFolder.Path(), "sample-")
	if err != nil {
		return nil, err
	}
	saveSample := func(text []byte, name string) error {
		text = sources.WithoutLongLines(text, source.MaxRecordBytes(spec.GetSource()))
		start.Sample = text
		start.InputName = cmp.Or(name, "the input")
		_, unpacked := jobspec.CutCompressionSuffix(name)
		start.SamplePath = filepath.Join(folder, "start"+filepath.Ext(unpacked))
		return os.WriteFile(start.SamplePath, text, 0o600)
	}

	// A source repeats its samples while it waits, so remember the rejected ones.
	rejected := map[[sha256.Size]byte]bool{}
	warnTimer := time.AfterFunc(firstRecordWarningDelay, func() { a.logger.Warn("waiting for the first input record") })
	text, name, err := input.Sample(ctx, func(text []byte, name string) bool {
		warnTimer.Stop()
		digest := sha256.Sum256(text)
		if rejected[digest] {
			return false
		}
		if saveSample(text, name) != nil {
			return true // the error recurs below
		}
		rejected[digest] = !hooks.IsEnough(start)
		return !rejected[digest]
	})
	warnTimer.Stop()
	if err == nil {
		err = saveSample(text, name)
	}
	if files, ok := input.(*sources.FileSource); ok && err == nil {
		start.AwaitedFiles, err = files.AwaitedFiles()
	}
	if err != nil {
		os.RemoveAll(folder)
		return nil, err
	}
	return start, nil
}
