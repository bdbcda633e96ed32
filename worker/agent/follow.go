package agent

import (
	"cmp"
	"context"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/needs"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Console is the standard input and output of the process that runs a job.
type Console struct {
	Input   *sources.Pipe
	Results *sink.Console
	// Stop is closed to end a stream at its current position; may be nil.
	Stop <-chan struct{}
	// DryRun makes a stream end after the data that already exists. It also makes a webhook sink print its
	// requests instead of sending them.
	DryRun bool
	// DryRunOf is the job whose commands this dry run prints, or nil. See planner.Deps.
	DryRunOf *pb.JobSpec
}

func (c *Console) isDryRun() bool { return c != nil && c.DryRun }

// printsCommands reports whether the job is a dry run that only prints commands. A cluster never runs such a job.
func (c *Console) printsCommands() bool { return c != nil && c.DryRunOf != nil }

// follow makes the step that runs a stream.
func (a *Agent) follow(job *workpb.JobContext, step *workpb.StreamStep) processor.Step {
	options := a.sqlOptions()
	options.Idle = stream.Instances
	// The engine needs no Close, because closing its steps frees all its resources.
	engine := sql.NewEngine(options)
	console := cmp.Or(a.config.Console, &Console{})
	acceptsInputs := job.GetWriter() != "" || slices.Contains(job.GetSpec().GetIfChanged(), pb.IfChanged_IF_CHANGED_KEEP)
	return stream.New(step, job, stream.Deps{
		Stop: console.Stop, Draining: a.draining.Done(), DryRun: console.DryRun, Store: a.store, Roots: a.config.Roots,
		TempDir: a.temp.Path(), TempBytes: a.config.TempBytes, Every: job.GetSpec().GetSink().GetFiles().GetEvery().AsDuration(),
		MemoryBytes: needs.UsableMemory(a.config.MemoryBytes, job.GetSpec().GetLimits()),
		Make: func(step *workpb.Step) (processor.Step, error) {
			if step.GetSql() != nil {
				return a.query(engine, job, step.GetSql())
			}
			return a.makeStep(job, step)
		},
		SnapshotTable: func(
			ctx context.Context, attempt *processor.Attempt, step *workpb.Step, t *workpb.Table, to processor.Output,
		) error {
			return (&withTables{agent: a, job: job, planned: step}).snapshot(ctx, attempt, t, to)
		},
		Grow: func(ctx context.Context, columns []*workpb.Column) (*workpb.StreamStep, error) {
			files := a.runner.Uploads.Of(ctx, job)
			defer files.Close()
			return planner.Grow(ctx, job, columns, a.plannerDeps(files))
		},
		Source: func() (sources.Source, error) {
			return a.input(context.Background(), job.GetSpec().GetSource(), acceptsInputs)
		},
		Sink:   func() (sink.Sink, error) { return a.results(job) },
		Accept: func(ctx context.Context) (io.ReadWriteCloser, error) { return a.acceptExecutor(ctx, job.GetJob()) },
		Dial:   func(ctx context.Context) (io.ReadWriteCloser, error) { return a.dialDriver(ctx, job.GetJob()) },
	})
}

// input returns a stream's source.
func (a *Agent) input(ctx context.Context, of *pb.Source, acceptsInputs bool) (sources.Source, error) {
	if of.GetStdin() {
		if a.config.Console == nil || a.config.Console.Input == nil {
			return nil, processor.Fatal("only millrace run can follow standard input: name files or a topic")
		}
		return a.config.Console.Input, nil
	}
	opened, _, err := connector.Env{Roots: a.config.Roots, Network: a.config.Network}.Open(ctx, of)
	if err != nil {
		return nil, err
	}
	follower, follows := opened.(connector.Follower)
	if !follows {
		return nil, processor.Fatal("a stream can't follow %s: use --incremental in place of --follow", opened.Traits().Name)
	}
	return follower.Follow(connector.Following{Ends: a.config.Console.isDryRun(), AcceptsInputs: acceptsInputs})
}

// sinkOf returns a job's sink; nil if the result goes to the client.
func (a *Agent) sinkOf(job *workpb.JobContext) sink.Sink {
	env := connector.Env{Roots: a.config.Roots, Network: a.config.Network, Log: a.log}
	if a.config.Console.isDryRun() {
		env.DryRun = a.config.Console.Results.To
	}
	return env.SinkOf(job)
}

// results returns a stream's sink.
func (a *Agent) results(job *workpb.JobContext) (sink.Sink, error) {
	c, to := a.config.Console, a.sinkOf(job)
	if to != nil {
		return to, nil
	}
	if c != nil && c.Results != nil {
		return c.Results, nil
	}
	if err := rpc.RequireSink(job.GetSpec()); err != nil {
		return nil, processor.Fatal("%v", err)
	}
	return sink.Nowhere{}, nil
}

// silentFor is how long the worker waits for a stream's first record before it warns.
const silentFor = 2 * time.Second

// beginning finds a stream's start positions, and writes a sample of its first records to a file.
func (a *Agent) beginning(ctx context.Context, of *pb.JobSpec) (*planner.Beginning, error) {
	b := &planner.Beginning{}
	input, err := a.input(ctx, of.GetSource(), false)
	if err != nil {
		return nil, err
	}
	if since := of.GetSource().GetSince(); since != nil {
		b.Since = jobspec.SinceTime(since, time.Now())
		b.Positions, err = input.Since(ctx, b.Since)
		// A backfill reads files and then topics. The option since applies only to the topics, so it must not
		// filter the files.
		if _, isBackfill := input.(*sources.Backfill); isBackfill {
			b.Since = time.Time{}
		}
	}
	if err != nil {
		return nil, err
	}
	waits := time.AfterFunc(silentFor, func() { a.log.Warn("waiting for the first input record") })
	text, name, err := input.Sample(ctx)
	waits.Stop()
	b.Sample = text
	if err != nil {
		return nil, err
	}
	folder, err := os.MkdirTemp(a.temp.Path(), "sample-")
	if err != nil {
		return nil, err
	}
	b.Name = cmp.Or(name, "the input")
	_, unpacked := jobspec.CompressionOf(name)
	b.Path = filepath.Join(folder, "start"+filepath.Ext(unpacked))
	return b, os.WriteFile(b.Path, text, 0o600)
}
