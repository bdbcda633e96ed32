package stream

import (
	"cmp"
	"context"
	"errors"
	"io"
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// Defaults for a job's `follow` settings.
const (
	DefaultLatency = 200 * time.Millisecond
	DefaultLate    = time.Second
	DefaultIdle    = 5 * time.Second
)

// Instances is how many instances of the SQL engine a stream's steps share.
const Instances = 8

const (
	// checkpointEvery is the default length of a lease.
	checkpointEvery = 20 * time.Second
	// halvings is the maximum number of times that a lease's length is halved. Each consecutive failure halves the
	// length, so that a stream that fails every few seconds still reaches a checkpoint.
	halvings = 5
	// deadLetterWithin is the longest time that a lease continues after it has dead-lettered a record. The time is short
	// because dead letters are reported only at the end of a lease.
	deadLetterWithin = 2 * time.Second
	// letGo is how long a driver waits for its next lease before it is closed.
	letGo = 10 * time.Second
)

// Deps are what a stream needs from its worker.
type Deps struct {
	// Make makes a step that runs in each epoch.
	Make func(*workpb.Step) (processor.Step, error)
	// SnapshotTable writes a snapshot of a table that a user's program or function reads. The step later receives
	// the written bytes as a processor.Read, as if the table came from an earlier stage.
	SnapshotTable func(ctx context.Context, a *processor.Attempt, step *workpb.Step, t *workpb.Table, to processor.Output) error
	// Roots confines access to the tables' files to the worker's data roots. If it is nil, all files are allowed.
	Roots *roots.Roots
	// Grow plans the stream again for new input columns, after its messages' schemas have gained fields.
	Grow func(context.Context, []*workpb.Column) (*workpb.StreamStep, error)
	// Source opens the input.
	Source func() (sources.Source, error)
	// Sink opens the destination of the results.
	Sink func() (sink.Sink, error)
	// Accept waits until another executor connects to the driver. It may be nil.
	Accept func(context.Context) (io.ReadWriteCloser, error)
	// Dial connects an executor to its driver. It waits until the connection is made.
	Dial func(context.Context) (io.ReadWriteCloser, error)
	// Draining is closed when the worker begins to shut down. It may be nil.
	Draining <-chan struct{}
	// Every is the length of a lease; 0 means checkpointEvery.
	Every time.Duration
	// Stop is closed to end the job early; it may be nil.
	Stop <-chan struct{}
	// DryRun means that the stream reads only the data that already exists, and then ends. Each group's result is
	// written only once.
	DryRun bool
	// Store has the stream's bookmark, if its plan names one.
	Store store.Store
	// TempDir is the folder to which the state spills. If it is empty, the state stays in memory.
	TempDir string
	// TempBytes limits the spilled state; no limit if 0.
	TempBytes int64
	// MemoryBytes is the worker's memory, or the job's limit if that is lower.
	MemoryBytes int64
}

// step runs a stream's leases, and holds the driver between them.
type step struct {
	plan *workpb.StreamStep
	job  *workpb.JobContext
	deps Deps

	servers idleServers

	lock   sync.Mutex
	driver *driver     // the driver that is waiting for its next lease; may be nil
	leave  *time.Timer // closes the waiting driver if no lease comes in time
}

// New makes the step that follows the input of a job.
func New(plan *workpb.StreamStep, job *workpb.JobContext, deps Deps) processor.Step {
	return &step{plan: plan, job: job, deps: deps}
}

// Run processes the stream's input until the next checkpoint is due, starting from the checkpoint that the
// argument `in` holds. If the lease is for an executor rather than the driver, Run answers bundles instead. Several
// executor leases may run at once.
func (s *step) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) (err error) {
	if a.Executes {
		return s.execute(ctx, a)
	}
	defer func() { err = sink.BookmarkFailure(s.job.GetPlan().GetBookmark().GetMarker().GetId(), err) }()
	from, err := s.startOf(ctx, a, in)
	if err != nil {
		return err
	}
	k, err := s.resume(ctx, a, from)
	if err != nil {
		return err
	}
	waits := false
	defer func() { // close the driver unless it waits for another lease, even after a panic
		if !waits {
			err = errors.Join(err, k.close())
		}
	}()
	length := k.every >> min(a.Number-1, halvings)
	ended, err := newLease(ctx, k, a, length).run(from, out)
	if err != nil {
		return s.final(ctx, err)
	}
	if ended {
		a.Last()
	} else {
		waits = !k.prepares() && !k.outgrown
		if waits {
			s.put(k)
		}
	}
	return nil
}

// resume returns a driver whose state matches the checkpoint from which the lease starts. It reuses the driver of
// the previous lease, unless another worker has run the stream meanwhile.
func (s *step) resume(ctx context.Context, a *processor.Attempt, open opener) (*driver, error) {
	var from *checkpoint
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
	if k := s.take(); k != nil && from != nil && k.Name == from.head.Name {
		return k, nil
	} else if k != nil {
		if err := k.close(); err != nil {
			return nil, err
		}
	}
	return s.begin(ctx, a, from)
}

// final makes an error fatal if the input is standard input, which a retry can't read again.
func (s *step) final(ctx context.Context, err error) error {
	if ctx.Err() != nil || !s.job.GetSpec().GetSource().GetStdin() {
		return err
	}
	if known, is := errors.AsType[*processor.Failure](err); is {
		return &processor.Failure{Class: pb.OutcomeClass_OUTCOME_CLASS_FATAL, Detail: known.Detail}
	}
	return processor.Fatal("%v", err)
}

// take removes and returns the driver that is waiting for its next lease, or returns nil if there is none.
func (s *step) take() *driver {
	s.lock.Lock()
	defer s.lock.Unlock()
	k := s.driver
	if k != nil {
		s.leave.Stop()
	}
	s.driver = nil
	return k
}

// put stores a driver until its next lease begins.
func (s *step) put(k *driver) {
	s.lock.Lock()
	defer s.lock.Unlock()
	s.driver = k
	s.leave = time.AfterFunc(letGo, func() { s.closeDriver() }) //nolint:errcheck // there is no lease to report to
}

// Close closes the waiting driver and executors.
func (s *step) Close() error {
	defer s.servers.close()
	return s.closeDriver()
}

func (s *step) closeDriver() error {
	if k := s.take(); k != nil {
		return k.close()
	}
	return nil
}

// stepMaker returns the function that makes the steps of one slot.
func (s *step) stepMaker(ts *tables) func(*workpb.Step) (processor.Step, error) {
	makeStep := s.deps.Make
	if len(s.plan.GetKept()) > 0 {
		makeStep = ts.makeStep
	}
	return withCallRules(makeStep, s.job.GetSpec())
}

// begin makes a driver that continues from a checkpoint, or from the start if that is nil.
func (s *step) begin(ctx context.Context, a *processor.Attempt, from *checkpoint) (_ *driver, err error) {
	k, err := s.newDriver(ctx, a, from)
	if err != nil {
		return nil, err
	}
	k.halt = s.deps.Stop
	k.store = s.deps.Store
	k.first = a.Position == 0
	if s.deps.DryRun {
		k.dryRun = true
		k.clock.Patient = false
	}
	k.crew.holds = !k.dryRun && mayProbe(s.plan.GetRows(), s.job.GetSpec())
	k.every = cmp.Or(s.deps.Every, checkpointEvery)
	k.own.tempDir = s.deps.TempDir
	defer func() {
		if err != nil {
			err = errors.Join(err, k.close())
		}
	}()
	k.tables.deps = s.deps
	makeStep := s.stepMaker(k.tables)
	if err = k.open(makeStep); err != nil {
		return nil, err
	}
	k.distinct, err = chain.New(s.plan.GetDistinct().GetRows(), makeStep)
	if err != nil {
		return nil, err
	}
	k.merge, err = chain.New(s.plan.GetMerge(), makeStep)
	if err != nil {
		return nil, err
	}
	// Allow the state only a small share of the memory, because uncollected garbage doubles the real memory use.
	memory := allowance{own: a.MemoryBytes / 3, shared: s.deps.MemoryBytes / 5}
	if err = k.openPerKey(makeStep, memory); err != nil {
		return nil, err
	}
	if len(s.plan.GetKept()) > 0 {
		o := duckdb.Options{TempDir: s.deps.TempDir}
		o.Settings = duckdb.Settings{Threads: a.Threads, MemoryBytes: a.MemoryBytes, MaxTempBytes: s.deps.TempBytes, TimeZone: a.TimeZone}
		k.kept, err = newKept(ctx, s.plan, o)
		if err != nil {
			return nil, err
		}
		k.kept.mayIndex = k.looksUp()
		k.kept.memory = memory
	}
	if err = k.load(ctx, from); err != nil {
		return nil, err
	}
	if err = k.tables.complete(ctx, a); err != nil {
		return nil, err
	}
	if err = k.checkBookmark(ctx); err != nil {
		return nil, err
	}
	if err = s.openSink(ctx, k); err != nil {
		return nil, err
	}
	input, err := s.deps.Source()
	if err != nil {
		return nil, err
	}
	k.admit(s.deps.Accept)
	k.read(input)
	return k, nil
}

// openSink gives a driver its sink, and lets it continue from the sink's last committed offsets.
func (s *step) openSink(ctx context.Context, k *driver) (err error) {
	k.sink, err = s.deps.Sink()
	if err != nil {
		return err
	}
	if k.logsChanges() {
		k.perKey.states.TrackChanges()
	}
	k.alerter, _ = k.sink.(sink.Alerter)
	if k.alerter != nil && len(k.Sink) > 0 {
		if err = k.alerter.Recall(k.Sink); err != nil {
			return err
		}
	}
	lastOffsets := k.sink.Fence
	if k.prepares() {
		lastOffsets = k.sink.Last
	}
	last, err := lastOffsets(ctx)
	if err != nil {
		return err
	}
	return k.adopt(ctx, last)
}
