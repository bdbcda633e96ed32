package stream

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/stream/clock"
	"github.com/millrace/millrace/internal/engine/stream/queue"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/note"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// slice is a group of records that an executor processes together. It never changes once it is cut.
type slice struct {
	name   queue.Name
	pieces []sources.Piece
	// Rows of windows that start before the time in bound are late. Rows of windows that start before the time in
	// since are dropped silently.
	bound, since clock.Micros
	snapshots    map[string]*snapshot // of the tables, if the stream has state
	grown        []*workpb.Column     // the input's new columns (see stateless); set only in an executor's first slice

	maySkip bool // the job may set bad records aside
	again   bool // a crash is blamed on a record; see blamesRecords
	proven  bool // a record has passed the steps, on any executor

	callMode // set in each run's copy of the slice, like name
}

// answer is the output of the stateless steps for one slice.
type answer struct {
	made     sink.Results            // rows or partials; the results, if the stream has no state
	high     map[string]clock.Micros // the highest time in each fragment
	bad      []*processor.BadRecord
	counters map[string]int64 // the user's own counters
	notes    []*pb.Note
	passed   bool          // a record has passed the steps
	took     time.Duration // in the steps, without the start of a function's process

	succeeded queue.Steps   // the steps that had a successful call
	failed    *failedRecord // the record at which the run stopped, or which failed its last try; usually nil

	records, bytes, late int64
	timeless             int64 // the number of rows without a time; see countTimeless
}

// executor runs the stateless steps.
type executor interface {
	// execute returns a slice's answer. It returns errLost if the slice must run elsewhere. Any other error
	// fails the keeper's lease, and may come with an answer that has the bad records so far. A remote
	// executor gets several calls at once. The context ends with the keeper.
	execute(ctx context.Context, s *slice) (*answer, error)
}

// errLost means that an executor won't answer a slice, and takes no new ones.
var errLost = errors.New("the executor is gone")

// stateless holds the steps that run over slices, on one slot.
type stateless struct {
	plan    *workpb.StreamStep
	job     *workpb.JobContext
	text    processor.Input // describes the input to the steps, without parts
	dialect *reader.Dialect
	grown   []*workpb.Column // the input's columns, if they are no longer those of the first plan

	rows, partial []chain.Link
	probe         []chain.Link // empty unless the plan has one
	worked        atomic.Bool  // a record has passed the steps
	broken        atomic.Int64 // how many records have failed
}

// open makes the steps. After an error, the caller closes them.
func (st *stateless) open(makeStep func(*workpb.Step) (processor.Step, error)) (err error) {
	st.text = source.NewReader(st.job.GetSpec().GetSource(), st.job.GetPlan(), source.Options{}).Input(nil)
	st.text.Follows = true
	if st.dialect, err = format.DialectOf(st.text); err != nil {
		return err
	}
	if st.rows, err = chain.New(st.plan.GetRows(), makeStep); err != nil {
		return err
	}
	if probe := st.plan.GetProbe(); probe != nil {
		if st.probe, err = chain.New([]*workpb.Step{probe.GetStep()}, makeStep); err != nil {
			return err
		}
	}
	st.partial, err = chain.New(st.plan.GetPartial(), makeStep)
	return err
}

func (st *stateless) close() error { return chain.Close(slices.Concat(st.rows, st.probe, st.partial)) }

// runSlice runs the steps over a slice. Counts and bad records go into the answer, because a slice may run several
// times and only one answer is used. After an error, the answer has no results.
func (st *stateless) runSlice(ctx context.Context, a *processor.Attempt, s *slice) (*answer, error) {
	e, began := st.newExecution(ctx, a, s), time.Now()
	err := chain.Caught(e.consume)
	if err != nil {
		e.made.Release()
	}
	e.took = max(time.Since(began)-e.loading, 0)
	e.lock.Lock()
	defer e.lock.Unlock()
	got := *e.answer
	e.counters = map[string]int64{} // a warm program may count at any time
	return &got, err
}

// execution is one run of the steps over a slice, or over a part of it.
type execution struct {
	*stateless
	*slice
	*answer
	ctx  context.Context
	a    *processor.Attempt // reports to the answer
	lock sync.Mutex         // guards these reports, because a chain's steps run concurrently

	finished  int64         // the bytes of the slice that are processed
	loading   time.Duration // the time spent on starting processes
	searching bool          // a call has failed, and the slice is halved to find its record
}

func (st *stateless) newExecution(ctx context.Context, a *processor.Attempt, s *slice) *execution {
	e := &execution{stateless: st, slice: s, answer: &answer{high: map[string]clock.Micros{}, counters: map[string]int64{}}, ctx: ctx, a: new(*a)}
	e.a.MaySkip, e.a.MaySkipRuns = s.maySkip, s.maySkip
	e.a.Read = func(records, bytes int64) {
		e.lock.Lock()
		defer e.lock.Unlock()
		e.records, e.bytes = e.records+records, e.bytes+bytes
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

// hopeless reports whether the search for bad records is of no use: the steps fail for every record,
// or this slice alone has more bad records than the job allows.
func (e *execution) hopeless() bool {
	if most, ok := e.job.GetSpec().GetLimits().GetMaxBad().GetLimit().(*pb.BadRecordLimit_Records); ok && uint64(len(e.bad)) > most.Records {
		return true
	}
	return !e.proven && !e.worked.Load() && e.broken.Load() >= allAlike
}
