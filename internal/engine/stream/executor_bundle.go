package stream

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/stream/clock"
	"github.com/millrace/millrace/internal/engine/stream/queue"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// bundle is a group of records that an executor processes together. It never changes once it is cut.
type bundle struct {
	name   queue.Name
	pieces []sources.Piece
	// A row is late if its window starts before the time bound. A row is dropped silently if its window starts
	// before the time since.
	bound, since clock.Micros
	snapshots    map[string]*snapshot // the snapshots of the tables, if the stream has state
	grown        []*workpb.Column     // the input's new columns (see stateless); set only in an executor's first bundle

	maySkip bool // the job may dead-letter bad records
	again   bool // a crash is blamed on a record; see blamesRecords
	proven  bool // at least one record has passed through the steps, on some executor

	callMode // like name, set separately for each run, in that run's copy of the bundle
}

// answer is the output of the stateless steps for one bundle.
type answer struct {
	made     sink.Results            // rows or partial aggregates for the state, or results if there is no state
	high     map[string]clock.Micros // the highest event time in each fragment
	bad      []*processor.BadRecord
	counters map[string]int64 // the user's own counters
	notes    []*pb.Note
	passed   bool          // at least one record has passed through the steps
	took     time.Duration // the time spent in the steps, not counting the start of processes

	succeeded queue.Steps   // the steps that had a successful call
	failed    *failedRecord // the record at which the run stopped, or which failed its last try; usually nil

	records, bytes, late int64
	timeless             int64 // the number of rows without a time; see countTimeless
}

// executor runs the stateless steps.
type executor interface {
	// execute runs the steps over a bundle and returns the answer. It returns errLost if the bundle must be run by
	// another executor. Any other error fails the driver's lease. Such an error may come with an answer that lists
	// the bad records found so far. On a remote executor, execute may be called concurrently. The context is
	// cancelled when the driver is closed.
	execute(ctx context.Context, s *bundle) (*answer, error)
}

// errLost means that an executor won't answer a bundle, and takes no new ones.
var errLost = errors.New("the executor is gone")

// stateless holds the steps that run over bundles, on one slot.
type stateless struct {
	plan    *workpb.StreamStep
	job     *workpb.JobContext
	text    processor.Input // describes the input to the steps; its Parts are left empty
	dialect *reader.Dialect
	grown   []*workpb.Column // the input's columns, if they have changed since the original plan

	rows, partial []chain.Link
	probe         []chain.Link // the steps of the time probe; empty unless the plan has one
	worked        atomic.Bool  // at least one record has passed through the steps
	broken        atomic.Int64 // how many records have failed
}

// open creates the steps. After an error, the caller must close any steps that were created.
func (st *stateless) open(makeStep func(*workpb.Step) (processor.Step, error)) (err error) {
	st.text = source.NewReader(st.job.GetSpec().GetSource(), st.job.GetPlan(), source.Options{}).Input(nil)
	st.text.Follows = true
	st.dialect, err = format.DialectOf(st.text)
	if err != nil {
		return err
	}
	st.rows, err = chain.New(st.plan.GetRows(), makeStep)
	if err != nil {
		return err
	}
	if probe := st.plan.GetProbe(); probe != nil {
		st.probe, err = chain.New([]*workpb.Step{probe.GetStep()}, makeStep)
		if err != nil {
			return err
		}
	}
	st.partial, err = chain.New(st.plan.GetPartial(), makeStep)
	return err
}

func (st *stateless) close() error { return chain.Close(slices.Concat(st.rows, st.probe, st.partial)) }

// runBundle runs the steps over a bundle. Counts and bad records are stored in the answer instead of being reported
// directly, because a bundle may run several times and only one answer is used. After an error, the answer has no
// results.
func (st *stateless) runBundle(ctx context.Context, a *processor.Attempt, s *bundle) (*answer, error) {
	e := st.newExecution(ctx, a, s)
	began := time.Now()
	err := chain.Caught(e.consume)
	if err != nil {
		e.made.Release()
	}
	e.took = max(time.Since(began)-e.loading, 0)
	e.lock.Lock()
	defer e.lock.Unlock()
	got := *e.answer
	// Detach the answer's counters, because a long-lived program may still add counts after the run has ended.
	e.counters = map[string]int64{}
	return &got, err
}

// execution is one run of the steps over a bundle, or over a part of it.
type execution struct {
	*stateless
	*bundle
	*answer
	ctx  context.Context
	a    *processor.Attempt // an Attempt whose reports are stored in the answer
	lock sync.Mutex         // guards the answer, because a chain's steps report concurrently

	finished  int64         // the bytes of the bundle that are processed
	loading   time.Duration // the time spent on starting processes
	searching bool          // a call has failed, and the bundle is being bisected to find the record
}

func (st *stateless) newExecution(ctx context.Context, a *processor.Attempt, s *bundle) *execution {
	e := &execution{
		stateless: st,
		bundle:    s,
		answer:    &answer{high: map[string]clock.Micros{}, counters: map[string]int64{}},
		ctx:       ctx,
		a:         new(*a),
	}
	e.a.MaySkip = s.maySkip
	e.a.MaySkipInvocations = s.maySkip
	e.a.Read = func(records, bytes int64) {
		e.lock.Lock()
		defer e.lock.Unlock()
		e.records += records
		e.bytes += bytes
	}
	e.a.Count = func(name string, delta int64) {
		e.lock.Lock()
		defer e.lock.Unlock()
		e.counters[name] += delta
	}
	e.a.Note = func(n *pb.Note) {
		e.lock.Lock()
		defer e.lock.Unlock()
		e.notes = note.Gather(e.notes, n)
	}
	e.a.Skip = func(bad *processor.BadRecord) error {
		e.lock.Lock()
		defer e.lock.Unlock()
		e.bad = append(e.bad, bad)
		return nil
	}
	return e
}

// pastBadRecordCutoff reports whether it is pointless to keep searching for bad records. That is the case if the steps fail
// for every record, or if this bundle alone has more bad records than the job allows.
func (e *execution) pastBadRecordCutoff() bool {
	if most, ok := e.job.GetSpec().GetLimits().GetMaxBad().GetLimit().(*pb.BadRecordLimit_Records); ok &&
		uint64(len(e.bad)) > most.Records {
		return true
	}
	return !e.proven && !e.worked.Load() && e.broken.Load() >= allAlike
}
