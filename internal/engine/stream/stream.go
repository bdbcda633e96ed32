package stream

import (
	"cmp"
	"context"
	"errors"
	"io"
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// Defaults for a job's `follow` settings.
const (
	DefaultLatency         = 200 * time.Millisecond
	DefaultAllowedLateness = time.Second
	DefaultIdleTimeout     = time.Minute
)

// SQLEngineInstances is how many instances of the SQL engine a stream's steps share.
const SQLEngineInstances = 8

const (
	// defaultCheckpointInterval is the default length of a lease.
	defaultCheckpointInterval = 20 * time.Second
	// maxLeaseHalvings is the maximum number of times that a lease's length is halved. Each consecutive failure halves
	// the length, so that a stream that fails every few seconds still reaches a checkpoint.
	maxLeaseHalvings = 5
	// maxDeadLetterDelay is the longest time that a lease continues after it has dead-lettered a record. The time is
	// short because dead letters are reported only at the end of a lease.
	maxDeadLetterDelay = 2 * time.Second
	// nextLeaseTimeout is how long a driver waits for its next lease before it is closed.
	nextLeaseTimeout = 10 * time.Second
)

// Deps are what a stream needs from its worker.
type Deps struct {
	// MakeStep makes a step that runs in each epoch.
	MakeStep func(*workpb.Step) (processor.Step, error)
	// SnapshotTable writes a snapshot of a table that a user's program or function reads. The step later receives
	// the written bytes as a processor.UpstreamInput, as if the table came from an earlier stage.
	SnapshotTable func(ctx context.Context, a *processor.Attempt, step *workpb.Step, t *workpb.Table, to processor.Output) error
	// DataRoots confines access to the tables' files to the worker's data roots. If it is nil, all files are allowed.
	DataRoots *dataroots.Roots
	// ReplanForColumns plans the stream again after its input's columns have grown; see planner.ReplanForNewColumns.
	ReplanForColumns func(context.Context, []*workpb.Column) (_ *workpb.Plan, distinctKeyTypes []string, _ error)
	// OpenSource opens the input.
	OpenSource func(context.Context) (sources.Source, error)
	// ReadsPipe means that the input can't be read again, so the stream can't recover from a failure.
	ReadsPipe bool
	// OpenSink opens the destination of the results.
	OpenSink func() (sink.Sink, error)
	// ConfirmLease fails if a later driver has replaced the one whose lease is in the context. It may be nil.
	ConfirmLease func(context.Context) error
	// AcceptExecutor waits until another executor connects to the driver. It may be nil.
	AcceptExecutor func(context.Context) (io.ReadWriteCloser, error)
	// DialDriver connects an executor to its driver. It waits until the connection is made.
	DialDriver func(context.Context) (io.ReadWriteCloser, error)
	// Draining is closed when the worker begins to shut down. It may be nil.
	Draining <-chan struct{}
	// CheckpointInterval is the length of a lease; 0 means defaultCheckpointInterval.
	CheckpointInterval time.Duration
	// StopRequested is closed to end the job early; it may be nil.
	StopRequested <-chan struct{}
	// DryRun means that the stream reads only the existing data and then ends, writing each group's result once.
	DryRun bool
	// Store has the stream's bookmark, if its plan names one, and the changelog of its function's states.
	Store store.Store
	// TempDir is the folder to which the state spills. If it is empty, the state stays in memory.
	TempDir string
	// MaxSpillBytes limits the spilled state; no limit if 0.
	MaxSpillBytes int64
	// MemoryBytes is the worker's memory, or the job's limit if that is lower.
	MemoryBytes int64
}

// streamStep is the step that a worker runs for each lease of a stream. A driver's lease starts from a checkpoint, and
// its output is the next checkpoint. Loading a checkpoint is slow, so the step keeps the driver between leases, and
// reuses it if the next lease starts where the previous one ended.
type streamStep struct {
	plan *workpb.StreamStep
	job  *workpb.JobContext
	deps Deps

	idleServers idleServerPool

	lock            sync.Mutex
	idleDriver      *driver     // the driver that is waiting for its next lease; may be nil
	idleDriverTimer *time.Timer // closes the waiting driver if no lease comes in time
}

// New makes the step that follows the input of a job.
func New(plan *workpb.StreamStep, job *workpb.JobContext, deps Deps) processor.Step {
	return &streamStep{plan: plan, job: job, deps: deps}
}

// Run processes the stream's input until the next checkpoint is due. It starts from the checkpoint in the step's input,
// and writes the new checkpoint to out. If the lease is for an executor rather than the driver, Run processes the
// driver's bundles instead. Several executor leases may run at once.
func (s *streamStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) (err error) {
	if a.IsStreamExecutor {
		return s.runExecutorLease(ctx, a)
	}
	defer func() { err = sink.ToBookmarkFailure(s.job.GetPlan().GetBookmark().GetMarker().GetId(), err) }()

	from, err := s.findStartCheckpoint(ctx, a, in)
	if err != nil {
		return err
	}
	d, err := s.resumeDriver(ctx, a, from)
	if err != nil {
		return err
	}
	keepsDriver := false
	defer func() { // deferred, so that a panic closes the driver too
		if !keepsDriver {
			err = errors.Join(err, d.close())
		}
	}()

	leaseLength := d.checkpointInterval >> min(a.AttemptNumber-1, maxLeaseHalvings)
	outcome, err := beginLease(ctx, d, a, leaseLength).run(from, out)
	if err != nil {
		return s.makeFatalIfPipe(ctx, err)
	}
	if outcome == streamEnded {
		a.MarkLastBatch()
		return nil
	}

	// A new driver is needed to fence the sink after a takeover.
	keepsDriver = !d.isPreparingTakeover()
	if keepsDriver {
		s.putIdleDriver(d)
	}
	return nil
}

// resumeDriver returns a driver whose state matches the checkpoint from which the lease starts. It reuses the driver of
// the previous lease, unless another worker may have run the stream meanwhile.
func (s *streamStep) resumeDriver(ctx context.Context, a *processor.Attempt, open checkpointOpener) (*driver, error) {
	var from *checkpointReader
	if open != nil {
		file, err := open(ctx)
		if err != nil {
			return nil, err
		}
		defer file.Close()
		if from, err = readCheckpoint(file); err != nil {
			return nil, err
		}
	}

	idle := s.takeIdleDriver()
	if idle == nil {
		return s.startDriver(ctx, a, from, &handover{})
	}
	switch isCurrent := from != nil && idle.CheckpointID == from.progress.CheckpointID && !a.ReplacesDriver; {
	case !isCurrent:
		if err := idle.close(); err != nil {
			return nil, err
		}
		return s.startDriver(ctx, a, from, &handover{})
	case idle.hasSchemaChanged:
		d, err := s.replaceDriver(ctx, a, from, idle)
		if err != nil {
			return nil, s.makeFatalIfPipe(ctx, err)
		}
		return d, nil
	}
	return idle, nil
}

// replaceDriver starts the successor of a driver whose columns have changed.
func (s *streamStep) replaceDriver(ctx context.Context, a *processor.Attempt, from *checkpointReader, old *driver) (*driver, error) {
	running, err := old.closeForHandover()
	defer running.close() //nolint:errcheck // these parts are no longer needed
	if err != nil {
		return nil, err
	}
	hadUserCode := len(running.steps) > 0
	d, err := s.startDriver(ctx, a, from, running)
	if err != nil {
		return nil, err
	}
	d.warnedLostVariables = hadUserCode && len(running.steps) == 0
	d.warnedStalledWindows = old.warnedStalledWindows
	return d, nil
}

// makeFatalIfPipe makes an error fatal if the input is a pipe, which a retry can't read again.
func (s *streamStep) makeFatalIfPipe(ctx context.Context, err error) error {
	if ctx.Err() != nil || !s.deps.ReadsPipe {
		return err
	}
	if failure, is := errors.AsType[*processor.Failure](err); is {
		return &processor.Failure{Class: pb.OutcomeClass_OUTCOME_CLASS_FATAL, Detail: failure.Detail}
	}
	return processor.Fatal("%v", err)
}

// takeIdleDriver removes and returns the driver that is waiting for its next lease, or returns nil if there is none.
func (s *streamStep) takeIdleDriver() *driver {
	s.lock.Lock()
	defer s.lock.Unlock()
	d := s.idleDriver
	if d != nil {
		s.idleDriverTimer.Stop()
	}
	s.idleDriver = nil
	return d
}

// putIdleDriver stores a driver until its next lease begins.
func (s *streamStep) putIdleDriver(d *driver) {
	s.lock.Lock()
	defer s.lock.Unlock()
	s.idleDriver = d
	s.idleDriverTimer = time.AfterFunc(nextLeaseTimeout, func() { s.closeIdleDriver() }) //nolint:errcheck // there is no lease to report to
}

// Close closes the waiting driver and executors.
func (s *streamStep) Close() error {
	defer s.idleServers.close()
	return s.closeIdleDriver()
}

func (s *streamStep) closeIdleDriver() error {
	if d := s.takeIdleDriver(); d != nil {
		return d.close()
	}
	return nil
}

// stepFactory returns the function that creates the steps of one slot. If the stream has state, which the plan's Kept
// columns describe, the steps read their tables from snapshots.
func (s *streamStep) stepFactory(tables *lookupTables) func(*workpb.Step) (processor.Step, error) {
	makeStep := s.deps.MakeStep
	if len(s.plan.GetKept()) > 0 {
		makeStep = tables.makeStep
	}
	return withRetriesAndTimeouts(makeStep, s.job.GetSpec())
}

// startDriver creates a driver that continues from a checkpoint, or from the start if that is nil. The order matters:
// the checkpoint is loaded into the steps and the state, the sink's offsets are compared with the checkpoint, and only
// then is the position known at which to start reading. The driver takes what it can use from running.
func (s *streamStep) startDriver(
	ctx context.Context, a *processor.Attempt, from *checkpointReader, running *handover,
) (_ *driver, err error) {
	d, err := s.newDriverForCheckpoint(ctx, a, from)
	if err != nil {
		return nil, err
	}

	d.stopRequested = s.deps.StopRequested
	d.store = s.deps.Store
	d.workerMemoryBytes = s.deps.MemoryBytes
	d.pool.queue.MaxResultBytes = d.maxQueuedResultBytes(a)
	d.pool.skipsOversizedRecords = s.job.GetSpec().GetLimits().GetMaxBad() != nil
	d.readsPipe = s.deps.ReadsPipe
	d.startedInFirstLease = a.StartPosition == 0
	if s.deps.DryRun {
		d.isDryRun = true
		d.watermarks.ExtendIdleForOldData = false
	}
	d.pool.holdsFailedRecords = !d.isDryRun && mayRetryDuringOutage(d.plan.GetRows(), s.job.GetSpec())
	d.checkpointInterval = cmp.Or(s.deps.CheckpointInterval, defaultCheckpointInterval)
	d.localExecutor.tempDir = s.deps.TempDir
	defer func() {
		if err != nil {
			err = errors.Join(err, d.close())
		}
	}()

	d.lookupTables.deps = s.deps
	makeStep := running.steps.reuseOr(s.stepFactory(d.lookupTables))
	if err = d.open(makeStep); err != nil {
		return nil, err
	}
	d.postDistinctSteps, err = chain.PrepareSteps(d.plan.GetDistinct().GetRows(), makeStep)
	if err != nil {
		return nil, err
	}
	d.mergeSteps, err = chain.PrepareSteps(d.plan.GetMerge(), makeStep)
	if err != nil {
		return nil, err
	}

	// Allow the state only a small share of the memory, because uncollected garbage doubles the real memory use.
	memory := memoryBudget{guaranteedBytes: a.MemoryBytes / 3, processLimitBytes: s.deps.MemoryBytes / 5}
	if err = d.openStatefulFunc(makeStep, memory); err != nil {
		return nil, err
	}
	if len(d.plan.GetKept()) > 0 {
		options := duckdb.Options{TempDir: s.deps.TempDir}
		options.Settings = duckdb.Settings{
			Threads: a.Threads, MemoryBytes: a.MemoryBytes, MaxTempBytes: s.deps.MaxSpillBytes, TimeZone: a.TimeZone,
		}
		d.state, err = newQueryState(ctx, d.plan, options)
		if err != nil {
			return nil, err
		}
		d.state.mayUseIndex = d.needsGroupLookups()
		d.state.memoryBudget = memory
	}
	if d.plan.Since != nil && d.state != nil {
		d.MinWindowStart, err = d.state.earliestWindowTime(ctx, d.MinWindowStart)
		if err != nil {
			return nil, err
		}
	}

	if err = d.restoreCheckpoint(ctx, from); err != nil {
		return nil, err
	}
	if err = d.lookupTables.loadMissingSnapshots(ctx, a); err != nil {
		return nil, err
	}
	if err = d.checkBookmarkOwner(ctx); err != nil {
		return nil, err
	}
	if err = s.openSink(ctx, d); err != nil {
		return nil, err
	}

	if reader, isRunning := running.takeReader(); isRunning {
		d.inputReader = reader
	} else {
		input, err := s.deps.OpenSource(ctx)
		if err != nil {
			return nil, err
		}
		d.startReading(input)
	}
	d.readStartedAt = time.Now()
	d.pool.dialect = d.dialect
	d.acceptExecutors(s.deps.AcceptExecutor)
	return d, nil
}

// openSink opens the driver's sink, and makes the driver continue from the sink's last committed offsets.
func (s *streamStep) openSink(ctx context.Context, d *driver) (err error) {
	d.sink, err = s.deps.OpenSink()
	if err != nil {
		return err
	}
	if d.usesChangelog() {
		d.statefulFunc.states.TrackChanges()
	}
	d.alerter, _ = d.sink.(sink.Alerter)
	if d.alerter != nil && len(d.SinkState) > 0 {
		if err = d.alerter.UnmarshalState(d.SinkState); err != nil {
			return err
		}
	}

	// Fencing locks out earlier writers, so it must wait while the job to be replaced is still running.
	var last []byte
	if d.isPreparingTakeover() {
		last, err = d.sink.LastOffsets(ctx)
	} else {
		last, err = s.fenceSink(ctx, d)
	}
	if err != nil {
		return err
	}
	return d.resumeFromOffsets(ctx, last)
}

// fenceSink makes the driver the only one that can commit, and returns the last committed offsets.
//
// A sink obeys whichever driver has fenced it last. That may be a driver that was frozen before it got here, and has been
// replaced since. Its successor notices only at its next commit, and until then writes checkpoints that ignore whatever
// the old driver commits. So a driver confirms after fencing that it has no successor, in this job or in a later one. Any
// successor then fences later. If the confirmation fails, the successor's next commit fails too, and it starts again.
func (s *streamStep) fenceSink(ctx context.Context, d *driver) ([]byte, error) {
	last, err := d.sink.Fence(ctx)
	if err != nil {
		return nil, err
	}
	if s.deps.ConfirmLease != nil {
		if err := s.deps.ConfirmLease(ctx); err != nil {
			return nil, err
		}
	}
	return last, d.checkBookmarkOwner(ctx)
}
