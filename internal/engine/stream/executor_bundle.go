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
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/stream/queue"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/engine/stream/watermark"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file defines what passes between a driver and an executor: a bundle of input, and the result of running the
// stateless steps over it. These are the steps before the stream's state, such as filters, functions and partial
// aggregation. A bundle carries everything that its run depends on, and a run reports only through its result, so the
// driver can repeat a bundle on any executor.

// bundle is a group of records that an executor processes together. It never changes once it is cut.
type bundle struct {
	id     queue.EntryID
	chunks []sources.Chunk
	// A row is late if its window starts before lateBefore. Before minWindowStart, it is dropped silently.
	lateBefore, minWindowStart watermark.UnixMicros
	tableSnapshots             map[string]*tableSnapshot // the snapshots of the tables, if the stream has state
	newInputColumns            []*workpb.Column          // the driver's evolvedColumns; set only in an executor's first bundle

	maySkipBadRecords  bool // the job may dead-letter bad records
	blameCrashOnRecord bool // a crash is blamed on a record; see blamesCrashOnRecord
	anyRecordPassed    bool // at least one record has passed through the steps, on some executor
	isLenient          bool // the records were first read by a driver without progress.ReadsExactly

	callFailurePolicy // like id, set separately for each run, in that run's copy of the bundle
}

// bundleResult is the output of the stateless steps for one bundle.
type bundleResult struct {
	output          sink.EpochResults               // rows or partial aggregates for the state, or results if there is no state
	maxEventTimes   map[string]watermark.UnixMicros // the highest event time in each fragment
	badRecords      []*processor.BadRecord
	userCounters    map[string]int64 // the user's own counters
	notes           []*pb.Note
	hasPassedRecord bool          // at least one record has passed through the steps
	stepTime        time.Duration // the time spent in the steps, not counting the start of processes

	lateRecords       []*processor.BadRecord          // the dead letters for the late rows, if the stream keeps them
	newestLateWindows map[string]watermark.UnixMicros // for each fragment, the last window that had a late row

	succeededSteps queue.StepSet // the steps that had a successful call
	failedRecord   *failedRecord // the record at which the run stopped, or which failed its last try; usually nil

	recordCount, inputBytes, lateCount int64
	nullTimeCount                      int64 // the number of rows without a time; see countNullTimeRows
}

// executor runs the stateless steps.
type executor interface {
	// execute runs the steps over a bundle and returns the result. It returns errExecutorLost if the bundle must be run
	// by another executor. Any other error fails the driver's lease. Such an error may come with a result that lists
	// the bad records found so far. On a remote executor, execute may be called concurrently. The context is cancelled
	// when the driver is closed.
	execute(ctx context.Context, s *bundle) (*bundleResult, error)
}

// errExecutorLost means that an executor won't finish a bundle, and takes no new ones.
var errExecutorLost = errors.New("a worker slot that processed records for this stream is no longer available")

// statelessSteps holds the steps that run over bundles, on one slot.
type statelessSteps struct {
	plan              *workpb.StreamStep
	job               *workpb.JobContext
	inputTemplate     processor.Input // describes the input to the steps; its Parts are left empty
	dialect           *textreader.Dialect
	evolvedColumns    []*workpb.Column // the input's columns, if they have changed since the original plan
	workerMemoryBytes int64            // see Deps.MemoryBytes

	rowSteps, partialAggSteps []chain.PreparedStep
	eventTimeSteps            []chain.PreparedStep // the query that reads event times, if any; see runRowSteps
	sourceTimeSteps           []chain.PreparedStep // the query that finds late records in the source, if any
	hasProcessedRecord        atomic.Bool          // at least one record has passed through the steps
	failedRecordCount         atomic.Int64         // how many records have failed
}

// open creates the steps. After an error, the caller must close any steps that were created.
func (st *statelessSteps) open(makeStep func(*workpb.Step) (processor.Step, error)) (err error) {
	st.inputTemplate = source.NewReader(st.job.GetSpec().GetSource(), st.job.GetPlan(), source.Options{}).StepInput(nil)
	st.inputTemplate.IsFromStream = true
	if st.inputTemplate.IgnoresBadRecord != nil {
		st.inputTemplate.IgnoresBadRecord = func(bad *processor.BadRecord) bool { return !textreader.MayNeedGrowth(bad.Cause) }
	}
	st.dialect, err = format.InputDialect(st.inputTemplate)
	if err != nil {
		return err
	}
	st.rowSteps, err = chain.PrepareSteps(st.plan.GetRows(), makeStep)
	if err != nil {
		return err
	}
	if probe := st.plan.GetProbe(); probe != nil {
		st.eventTimeSteps, err = chain.PrepareSteps([]*workpb.Step{probe.GetStep()}, makeStep)
		if err != nil {
			return err
		}
	}
	if step := st.plan.GetSourceTime(); step != nil {
		st.sourceTimeSteps, err = chain.PrepareSteps([]*workpb.Step{step}, makeStep)
		if err != nil {
			return err
		}
	}
	st.partialAggSteps, err = chain.PrepareSteps(st.plan.GetPartial(), makeStep)
	return err
}

func (st *statelessSteps) close() error {
	return chain.Close(slices.Concat(st.rowSteps, st.eventTimeSteps, st.sourceTimeSteps, st.partialAggSteps))
}

// runBundle runs the steps over a bundle. Counts and bad records are stored in the result instead of being reported
// directly, because a bundle may run several times and only one result is used. After an error, the output is empty.
func (st *statelessSteps) runBundle(ctx context.Context, a *processor.Attempt, b *bundle) (*bundleResult, error) {
	ctx, a, budget := st.bundleOutputLimits(a, b).begin(ctx, a)
	run := st.newBundleRun(ctx, a, b)
	run.outputBudget = budget
	began := time.Now()
	err := budget.end(chain.CatchPanic(run.processBundle))
	if err != nil {
		run.output.Release()
	}
	run.stepTime = max(time.Since(began)-run.processStartupTime, 0)
	run.lock.Lock()
	defer run.lock.Unlock()
	result := *run.bundleResult
	// Detach the result's counters, because a long-lived program may still add counts after the run has ended.
	run.userCounters = map[string]int64{}
	return &result, err
}

// bundleRun is one run of the steps over a bundle, or over a part of it.
type bundleRun struct {
	*statelessSteps
	*bundle
	*bundleResult
	ctx     context.Context
	attempt *processor.Attempt // an Attempt whose reports are stored in the result
	lock    sync.Mutex         // guards the result, because a chain's steps report concurrently

	outputBudget *outputBudget // shared with the runs over parts of the bundle

	processedBytes     int64         // the bytes of the bundle that are processed
	processStartupTime time.Duration // the time spent on starting processes
	isBisecting        bool          // a call has failed, and the bundle is being bisected to find the record
}

// newBundleRun returns a run whose attempt collects counts, notes and bad records in the run's result.
func (st *statelessSteps) newBundleRun(ctx context.Context, a *processor.Attempt, b *bundle) *bundleRun {
	run := &bundleRun{
		statelessSteps: st,
		bundle:         b,
		bundleResult:   &bundleResult{maxEventTimes: map[string]watermark.UnixMicros{}, userCounters: map[string]int64{}},
		ctx:            ctx,
		attempt:        new(*a),
	}
	run.attempt.MaySkipBadRecords = b.maySkipBadRecords
	run.attempt.MaySkipFailedInvocations = b.maySkipBadRecords

	run.attempt.ReportRead = func(records, bytes int64) {
		run.lock.Lock()
		defer run.lock.Unlock()
		run.recordCount += records
		run.inputBytes += bytes
	}
	run.attempt.AddToCounter = func(name string, delta int64) {
		run.lock.Lock()
		defer run.lock.Unlock()
		run.userCounters[name] += delta
	}
	run.attempt.EmitNote = func(n *pb.Note) {
		run.lock.Lock()
		defer run.lock.Unlock()
		run.notes = note.MergeAttemptNotes(run.notes, n)
	}
	run.attempt.SkipBadRecord = func(bad *processor.BadRecord) error {
		run.lock.Lock()
		defer run.lock.Unlock()
		run.badRecords = append(run.badRecords, bad)
		return nil
	}
	return run
}

// hasTooManyBadRecords reports whether it is pointless to keep searching for bad records. That is the case if the steps
// fail for every record, or if this bundle alone has more bad records than the job allows.
func (r *bundleRun) hasTooManyBadRecords() bool {
	limit, hasLimit := r.job.GetSpec().GetLimits().GetMaxBad().GetLimit().(*pb.BadRecordLimit_Records)
	if hasLimit && uint64(len(r.badRecords)) > limit.Records {
		return true
	}
	hasEverSucceeded := r.anyRecordPassed || r.hasProcessedRecord.Load()
	return !hasEverSucceeded && r.failedRecordCount.Load() >= maxInitialBadRecords
}
