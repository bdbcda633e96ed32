// Package stream follows an input that never ends: a keeper processes what has come, epoch
// by epoch, keeps what results to come need, and brings the results to their sink. The
// steps are those of a job that ends; a query's partials are combined as they are there,
// whatever the cut, so that the answers are the same.
//
// How far time is, is told by package clock, how long records gather by package pace.
// Which worker keeps a stream, and what follows if it dies, is decided by the ledger: a
// lease lasts from one checkpoint to the next.
package stream

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/chain"
	"github.com/millrace/millrace/worker/stream/sinks"
	"github.com/millrace/millrace/worker/stream/sources"
)

// Defaults of what a job may say.
const (
	DefaultLatency = 200 * time.Millisecond
	DefaultLate    = time.Second
	DefaultIdle    = 5 * time.Second
)

// Instances is how many instances of the SQL engine the steps of a stream use in turns.
const Instances = 4

const (
	// checkpointEvery is how long a lease lasts.
	checkpointEvery = 20 * time.Second
	// halvings is how often that is halved at most, each time that a lease has failed: where
	// something breaks every few seconds, there is to be a checkpoint between.
	halvings = 5
	// asideWithin is how long a lease lasts at most once it has set a record aside: nobody is
	// told of that before.
	asideWithin = 2 * time.Second
	// letGo is how long a keeper waits for its next lease, before it lets go of all.
	letGo = 10 * time.Second
)

// Deps are what a keeper needs of its worker.
type Deps struct {
	// Make makes the steps that are run over each epoch.
	Make func(*pb.Step) (processor.Step, error)
	// Source opens the input.
	Source func() (sources.Source, error)
	// Sink opens the place of the results.
	Sink func() (sinks.Sink, error)
	// Every is how long a lease lasts; 20 seconds when 0.
	Every time.Duration
	// Stop is closed when the job is to end where it is; nil for never.
	Stop <-chan struct{}
	// Resumable says that a later job continues when the input has ended.
	Resumable bool
	// TempDir is where what is kept goes that does not fit into memory; it stays there when
	// empty.
	TempDir string
}

// step is the stage that a keeper is.
type step struct {
	plan *pb.StreamStep
	job  *pb.JobContext
	deps Deps

	lock   sync.Mutex
	keeper *keeper     // that waits for its next lease; nil for none
	leave  *time.Timer // until it lets go
}

// New makes the step that follows the input of a job.
func New(plan *pb.StreamStep, job *pb.JobContext, deps Deps) processor.Step {
	return &step{plan: plan, job: job, deps: deps}
}

// Run follows the input until the next checkpoint is due, from the last one on.
func (s *step) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	from, err := readCheckpoint(ctx, in)
	if err != nil {
		return err
	}
	defer from.close()
	k := s.take()
	if k != nil && (from.head == nil || k.left != from.head.Name) { // another has kept it meanwhile
		err, k = k.close(), nil
	}
	if err == nil && k == nil {
		k, err = s.begin(ctx, a, from)
	}
	if err != nil {
		return err
	}
	k.until = time.Now().Add(cmp.Or(s.deps.Every, checkpointEvery) >> min(a.Number-1, halvings))
	ended, err := k.lease(ctx, k.hurrying(a), out)
	if err != nil {
		return s.final(ctx, errors.Join(err, k.close()))
	}
	if ended {
		a.Last()
	}
	if ended || k.prepares() {
		return k.close()
	}
	s.put(k)
	return nil
}

// lease goes on until the next checkpoint, and writes that.
func (k *keeper) lease(ctx context.Context, a *processor.Attempt, out processor.Output) (ended bool, err error) {
	panics := true
	defer func() {
		if panics {
			k.close() //nolint:errcheck // nobody has it any more
		}
	}()
	if r, is := k.sink.(sinks.Rejecter); is {
		r.OnReject(a.Skip)
	}
	err = k.catchUp(ctx, a)
	if err == nil && k.ahead == nil && !k.prepares() {
		if err = k.relieve(ctx, a); err == nil {
			ended, err = k.follow(ctx, a)
		}
	}
	if err == nil {
		err = k.save(ctx, out)
	}
	panics = false
	return ended, err
}

// final makes an error the last one of a job whose input nobody can read again.
func (s *step) final(ctx context.Context, err error) error {
	var known *processor.Failure
	switch {
	case ctx.Err() != nil || !s.job.GetSpec().GetSource().GetStdin():
		return err
	case errors.As(err, &known):
		return &processor.Failure{Class: pb.OutcomeClass_OUTCOME_CLASS_FATAL, Detail: known.Detail}
	}
	return processor.Fatal("%v", err)
}

// take gives the keeper that waits, if there is one.
func (s *step) take() *keeper {
	s.lock.Lock()
	defer s.lock.Unlock()
	k := s.keeper
	if k != nil {
		s.leave.Stop()
	}
	s.keeper = nil
	return k
}

// put has a keeper wait for its next lease, for a while.
func (s *step) put(k *keeper) {
	s.lock.Lock()
	defer s.lock.Unlock()
	s.keeper = k
	s.leave = time.AfterFunc(letGo, func() { s.Close() }) //nolint:errcheck // nobody is left to be told
}

// Close lets go of what waits for a lease.
func (s *step) Close() error {
	if k := s.take(); k != nil {
		return k.close()
	}
	return nil
}

// begin makes a keeper that goes on from a checkpoint.
func (s *step) begin(ctx context.Context, a *processor.Attempt, from *checkpoint) (_ *keeper, err error) {
	k := newKeeper(s.plan, s.job)
	k.halt, k.resumable, k.first = s.deps.Stop, s.deps.Resumable, a.Position == 0
	defer func() {
		if err != nil {
			err = errors.Join(err, k.close())
		}
	}()
	for _, c := range []struct {
		links *[]chain.Link
		steps []*pb.Step
	}{{&k.rows, s.plan.GetRows()}, {&k.partial, s.plan.GetPartial()}, {&k.merge, s.plan.GetMerge()}} {
		if *c.links, err = chain.New(c.steps, s.deps.Make); err != nil {
			return nil, err
		}
	}
	if len(s.plan.GetKept()) > 0 {
		o := duckdb.Options{Threads: a.Threads, MemoryBytes: a.MemoryBytes, TempDir: s.deps.TempDir, TimeZone: a.TimeZone}
		if k.kept, err = newKept(ctx, s.plan, o); err != nil {
			return nil, err
		}
	}
	if err = k.load(ctx, from); err != nil {
		return nil, err
	}
	if k.sink, err = s.deps.Sink(); err != nil {
		return nil, err
	}
	if r, is := k.sink.(sinks.Rememberer); is && len(k.Sink) > 0 {
		if err = r.Recall(k.Sink); err != nil {
			return nil, err
		}
	}
	takeOver := k.sink.Begin
	if k.prepares() {
		takeOver = k.sink.Last
	}
	last, err := takeOver(ctx)
	if err == nil {
		err = k.behind(ctx, last)
	}
	if err != nil {
		return nil, err
	}
	input, err := s.deps.Source()
	if err != nil {
		return nil, err
	}
	if err = k.read(input); err != nil {
		return nil, err
	}
	return k, nil
}
