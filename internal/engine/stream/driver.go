package stream

import (
	"cmp"
	"context"
	"errors"
	"io"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/schema"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/autotune"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/engine/stream/watermark"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// driver is the part of a stream that reads the input, holds the state and writes to the sink. It is reused from
// one lease to the next.
type driver struct {
	progress
	*statelessSteps
	originalPlan     *workpb.StreamStep // the coordinator's original plan, before any columns were added
	hasSchemaChanged bool               // columns were added, so the next lease needs a new driver; see grow

	pool                 *executorPool
	localExecutor        *localExecutor
	bundleSizer          autotune.BundleSizer
	batching             batchingState
	slotScaler           slotScaler
	averageBundle        bundleAverage
	outageNotice         outageNotice
	warnNoSinkOnce       sync.Once // tells the user that results go nowhere
	warnFutureTimesOnce  sync.Once // tells the user that timestamps lie in the future
	warnDeletedFilesOnce sync.Once // tells the user that written files will be deleted

	inputBuffer   *sources.Buffer
	readStartedAt time.Time          // when the reading began
	stopRequested <-chan struct{}    // closed when the job is told to stop
	cancelRead    context.CancelFunc // ends the reading
	readDone      chan struct{}      // closed when the reading has ended

	mergeSteps   []chain.PreparedStep
	state        *queryState       // the state; nil if the stream has none
	statefulFunc *statefulFunction // nil unless a function has a state for each key
	lookupTables *lookupTables
	sink         sink.Sink
	addNote      func(*pb.Note) // adds a note to the current lease
	alerter      sink.Alerter   // nil unless the sink sends alerts
	watermarks   *watermark.Tracker
	epochTuner   autotune.EpochTuner
	recordDelay  time.Duration // how old a record must be before it is processed

	lastStatusAt       time.Time         // when the status was last set
	recordsSinceStatus int64             // the number of records applied since lastStatusAt
	recordsPerSecond   float64           // records per second
	lastEpochLatency   time.Duration     // the age of the last epoch's oldest record
	bufferedResults    sink.EpochResults // results that wait for the next checkpoint, if the sink gathers them

	recentActivity       recentActivity
	lossReporter         lossReporter
	warnedStalledWindows bool // see warnStalledWindows
	warnedLostVariables  bool // see warnLostVariables

	postDistinctSteps []chain.PreparedStep // the steps after a DISTINCT
	postponedReports  *postponedReports    // counts that the previous lease left unreported; may be nil

	bookmarkDraft *workpb.BookmarkDraft // nil without a bookmark
	store         store.Store

	offsetsEncoder          offsetsEncoder
	positionsSinceLastClose sources.Positions // the positions of the fragments that have advanced since windows last closed
	fileDeletedAt           map[string]int64  // see progress.FileDeletedAt

	closeHistory                               []windowClose     // the history of window closes after the epoch k.since, for replays
	olderCheckpointEpoch, newerCheckpointEpoch uint64            // the epochs of an older and a newer checkpoint; see trimCloseHistory
	newerCheckpointAt                          time.Time         // when the checkpoint at epoch k.saved was written
	checkpointInterval                         time.Duration     // the usual length of a lease
	lastQueuedClose                            windowClose       // the last window close that a replay has queued
	replayTarget                               *committedOffsets // the sink's committed offsets, while the state must catch up with them; otherwise nil
	isDryRun                                   bool              // see Deps.IsDryRun
	startedInFirstLease                        bool              // the driver was created in the job's first lease
	replacedJobProgress                        *progress         // the replaced job's progress, if its state can't be reused
}

// delayedInputBufferBytes is the size of the input buffer for a job that uses --start-after.
const delayedInputBufferBytes = 64 << 20

func newDriver(plan *workpb.StreamStep, job *workpb.JobContext) *driver {
	follow := job.GetSpec().GetFollow()
	batchPolicy := batchPolicyFromSpec(plan, job.GetSpec())
	d := &driver{
		progress: progress{
			StateJobID:   job.GetJobId(),
			StateDigest:  stateDigest(plan),
			WindowDigest: protoDigest(&workpb.Window{Of: plan.GetWindow().GetOf(), NowUnixMicros: plan.GetWindow().GetNowUnixMicros()}),
			Positions:    sources.Positions{}, WindowsClosedBefore: watermark.MinTime, MinWindowStart: watermark.MinTime, HasState: len(plan.GetKept()) > 0,
			HasKeyedState: len(plan.GetStateful()) > 0,
		},
		bookmarkDraft:  job.GetPlan().GetBookmark(),
		statelessSteps: &statelessSteps{plan: plan, job: job}, originalPlan: plan,
		inputBuffer: sources.NewBuffer(), positionsSinceLastClose: sources.Positions{}, recordDelay: job.GetSpec().GetDelay().AsDuration(),
		watermarks:   watermark.NewTracker(durationOr(follow.GetLate(), DefaultAllowedLateness), durationOr(follow.GetIdle(), DefaultIdleTimeout)),
		lookupTables: &lookupTables{references: map[string]tableReference{}, snapshots: map[string]*tableSnapshot{}},
		epochTuner:   autotune.EpochTuner{LatencyTarget: durationOr(follow.GetLatency(), batchPolicy.DefaultLatencyTarget(DefaultLatency))},
	}
	d.batching.BatchPolicy = batchPolicy
	d.lossReporter.typeAdvice = rawJSONAdvice(job)
	d.pool = newExecutorPool(d.recordBundleTiming)
	d.localExecutor = &localExecutor{steps: d.statelessSteps}
	d.bundleSizer = autotune.BundleSizer{
		LatencyTarget:    d.epochTuner.LatencyTarget,
		FirstBundleBytes: firstBundleBytes(plan),
		OneRecordPerCall: !slices.ContainsFunc(plan.GetRows(), jobspec.TakesManyRecordsPerCall),
	}
	d.pool.queue.Speculate = job.GetSpec().GetSpeculate()
	d.pool.queue.MaxConcurrentBundles = maxConcurrentBundles(plan, job)
	d.pool.queue.NoPrefetch = d.isUnordered()
	d.pool.executorsByID[d.pool.queue.AddExecutor(true)] = d.localExecutor
	d.watermarks.ExtendIdleForOldData = follow.GetIdle() == nil
	maps.Copy(d.Positions, plan.GetStart())
	if plan.Since != nil {
		d.MinWindowStart = watermark.UnixMicros(plan.GetSince())
	}
	d.inputBuffer.ReadFilesSequentially = len(plan.GetKept()) == 0
	if d.recordDelay > 0 {
		d.inputBuffer.MaxBytes = delayedInputBufferBytes
	}
	return d
}

func durationOr(specified *durationpb.Duration, defaultValue time.Duration) time.Duration {
	if specified == nil {
		return defaultValue
	}
	return specified.AsDuration()
}

// startReading begins to read the input.
func (d *driver) startReading(input sources.Source) {
	if isDistributed(d.plan) {
		d.pool.dialect = d.dialect
	}
	if splitsPieces := isDistributed(d.plan) || d.statefulFunc != nil || d.batching.IsExplicit(); splitsPieces {
		d.inputBuffer.Dialect = d.dialect
	}
	if d.batching.IsExplicit() {
		d.inputBuffer.FullBatchRecords = d.batching.FullBatchRecords()
	}
	text := sources.TextFormat{Dialect: *d.dialect, MetadataColumns: messageMetadataColumns(d.plan)}
	if d.allowsSchemaEvolution() {
		text.EvolvableColumns = d.job.GetPlan().GetColumns()
	}
	if text.Header {
		text.HeaderColumns = format.ColumnNames(d.job.GetPlan().GetColumns())
	}
	ctx, stop := context.WithCancel(context.Background())
	d.cancelRead = stop
	d.readDone = make(chan struct{})
	d.readStartedAt = time.Now()
	from := maps.Clone(d.Positions)
	known := d.KnownFiles
	if d.replayTarget != nil {
		known = d.replayTarget.KnownFiles
	}
	d.inputBuffer.RestoreKnownFiles(known)
	go func() {
		defer close(d.readDone)
		d.inputBuffer.EndInput(input.Run(ctx, text, from, d.inputBuffer))
	}()
}

func (d *driver) close() error {
	if d.cancelRead != nil {
		d.cancelRead()
		<-d.readDone
	}
	d.pool.close()
	errs := []error{d.statelessSteps.close(), chain.Close(d.postDistinctSteps), chain.Close(d.mergeSteps), d.statefulFunc.close()}
	d.bufferedResults.Release()
	if d.state != nil {
		errs = append(errs, d.state.close())
	}
	if d.sink != nil {
		errs = append(errs, d.sink.Close())
	}
	return errors.Join(errs...)
}

// leasedDriver is a driver's work from one checkpoint to the next.
type leasedDriver struct {
	*driver
	ctx              context.Context
	attempt          *processor.Attempt
	leaseEndsAt      time.Time
	leaseStartedAt   time.Time
	epochStartedAt   time.Time         // when the last epoch began; at first, when the lease began
	hasAppliedBundle bool              // the lease has applied at least one bundle
	totalStepTime    time.Duration     // the time that the steps took for the applied bundles
	lateRecordCount  int64             // the number of records dropped as late
	deadLetterCount  atomic.Int64      // records that were dead-lettered
	pendingResults   sink.EpochResults // the results that are not committed yet
	isCheckpointing  bool              // the lease's checkpoint is being written
	stopDeadline     time.Time         // when a halted job stops waiting for its bundles; see stops
}

// beginLease returns a new lease. It wraps the attempt's Skip and Note functions, so that bad records and unknown
// fields are counted for the stream's loss reports.
func beginLease(ctx context.Context, d *driver, a *processor.Attempt, length time.Duration) *leasedDriver {
	l := &leasedDriver{driver: d, ctx: ctx, attempt: new(*a), leaseStartedAt: time.Now(), leaseEndsAt: time.Now().Add(length)}
	l.epochStartedAt = l.leaseStartedAt
	d.localExecutor.switchToLease(a)
	d.addNote = a.EmitNote
	l.attempt.SkipBadRecord = func(bad *processor.BadRecord) error {
		if err := a.SkipBadRecord(bad); err != nil {
			return err
		}
		l.deadLetterCount.Add(1)
		now := time.Now()
		l.shortenLeaseForDeadLetter(d.lossReporter.recordDeadLetter(bad, now), now)
		return nil
	}
	l.attempt.EmitNote = func(n *pb.Note) {
		if note.UnknownField.Is(n) {
			n = d.lossReporter.recordUnknownField(n, time.Now())
		} else if note.ChangedOnRead.Is(n) {
			d.lossReporter.recordChangedColumn(n, time.Now())
		} else if note.StreamFutureTimes.Is(n) {
			d.warnFutureTimesOnce.Do(func() { d.lossReporter.addNote(n) })
		} else if note.DeletedFiles.Is(n) {
			d.warnDeletedFilesOnce.Do(func() { d.lossReporter.addNote(n) })
		}
		if n != nil && a.EmitNote != nil {
			a.EmitNote(n)
		}
	}
	if r, is := d.sink.(sink.RecordRejecter); is {
		r.OnReject(l.attempt.SkipBadRecord)
	}
	if g, is := d.sink.(sink.SchemaEvolver); is {
		g.OnSchemas(schema.FieldNames(d.job.GetPlan().GetColumns()), func(n *pb.Note) {
			if isOfGroup := note.NullKey.Is(n) && d.hasGroups(); !isOfGroup {
				l.logAndSaveNote(n)
			}
		})
	}
	return l
}

// shortenLeaseForDeadLetter shortens the lease after a record was dead-lettered, because the record's dead letter is saved only
// with the next checkpoint.
func (l *leasedDriver) shortenLeaseForDeadLetter(wasReportedAtOnce bool, now time.Time) {
	end := now.Add(maxDeadLetterDelay)
	switch hasLimit := l.job.GetSpec().GetLimits().GetMaxBad() != nil; {
	case l.buffersResults():
		// Ending the lease would write an extra result file. That isn't worth it for an error that was reported
		// before.
		if !wasReportedAtOnce {
			return
		}
	// End the lease at once. The next bad record may exceed the limit and fail the lease. A stream without state
	// doesn't replay, so this dead letter would then be lost.
	case hasLimit && l.state == nil:
		end = now
	}
	if end.Before(l.leaseEndsAt) {
		l.leaseEndsAt = end
	}
}

// run processes records from one checkpoint until the next checkpoint is due, and then writes the new checkpoint.
func (l *leasedDriver) run(from checkpointOpener, out io.Writer) (ended bool, err error) {
	defer l.pendingResults.Release()
	defer func() { l.logLossNotes(time.Now()) }()
	published := l.startBookmarkCopy(from)
	// Wait until the bookmark has this checkpoint, because a replay from an earlier checkpoint would give
	// different results.
	if l.attempt.StartPosition == 1 || l.lookupTables.needsBookmarkCopy {
		err = published()
		l.lookupTables.needsBookmarkCopy = false
	}
	if err == nil {
		ended, err = l.replayAndFollow()
	}
	switch err = cmp.Or(err, published()); {
	case err != nil:
		return false, err
	case !ended && l.needsAsyncCheckpoint():
		return false, l.writeAsyncCheckpoint(out)
	case ended && l.bookmarkDraft != nil:
		err = l.writeFinalCheckpoint(out)
	default:
		err = l.writeCheckpoint(l.ctx, out)
	}
	if files, is := l.sink.(sink.FileProducer); is {
		l.attempt.ReportDelivered(files.TakeFileCounters())
	}
	return ended, err
}

// replayAndFollow first replays the input up to the sink's committed offsets, and then processes new input.
func (l *leasedDriver) replayAndFollow() (ended bool, err error) {
	if err = l.sendPostponedReports(); err == nil {
		err = l.replayToCommittedOffsets()
	}
	if err != nil || l.replayTarget != nil || l.isPreparingTakeover() {
		return false, err
	}
	if err = l.takeOverSink(); err != nil || l.mustCheckpointBeforeInput() {
		return false, err
	}
	l.warnLostVariables()
	return l.followInput()
}

// mustCheckpointBeforeInput reports whether a checkpoint must be written before new records are processed. This is the case after
// the table snapshots have changed. It is also the case in the first lease of a job with a bookmark, which must
// record the job's starting point and column types.
func (l *leasedDriver) mustCheckpointBeforeInput() bool {
	return l.lookupTables.needsCheckpoint || l.bookmarkDraft != nil && l.attempt.StartPosition == 0
}

// buffersResults reports whether results are collected until the next checkpoint instead of being committed in each
// epoch. This is done for sinks that create a file at every commit.
func (d *driver) buffersResults() bool {
	_, is := d.sink.(sink.FileProducer)
	return is
}

// reportSourceLosses reports the records that the source has missed or dropped.
func (l *leasedDriver) reportSourceLosses() (err error) {
	lost := l.inputBuffer.TakeLosses()
	if lost.MissedRecords > 0 {
		l.attempt.AddToCounter("missed", lost.MissedRecords)
	}
	for _, message := range lost.Warnings {
		l.lossReporter.recordInputWarning(message, time.Now())
	}
	for _, bad := range lost.OversizedRecords {
		l.attempt.ReportRead(1, int64(len(bad.Record)))
		err = errors.Join(err, l.attempt.SkipBadRecord(bad))
	}
	return err
}

// advancePositions marks the pieces as processed, by advancing the stream's positions past them.
func (d *driver) advancePositions(chunks []sources.Chunk) {
	for _, chunk := range chunks {
		d.Positions[chunk.Fragment] = chunk.To
		d.positionsSinceLastClose[chunk.Fragment] = chunk.To
	}
	d.trimOutOfOrderRanges()
}

// updateIdleFragments updates the clock that computes the watermark. It passes on which fragments have had nothing to read, and
// when the source last answered.
func (d *driver) updateIdleFragments() {
	contactedAt := d.inputBuffer.LastSourceContact() // read this first, so that the result of k.quiet isn't older
	d.watermarks.RotatedFiles = d.inputBuffer.RotatedFiles()
	d.watermarks.UpdateIdleFragments(d.idleSinceByFragment(), contactedAt)
}

// idleSinceByFragment returns, for each fragment, the time since which it has had nothing to read. The time is zero for a fragment
// with unread records, or with bundles in the queue.
func (d *driver) idleSinceByFragment() map[string]time.Time {
	idleSince := d.inputBuffer.IdleSinceByFragment()
	for b := range d.pool.queuedBundles {
		for _, chunk := range b.chunks {
			idleSince[chunk.Fragment] = time.Time{}
		}
	}
	return idleSince
}

// runIdleTasks does the work that is due while no records arrive. It retries a webhook's alerts, and closes windows by the
// wall clock.
func (l *leasedDriver) runIdleTasks() error {
	if l.alerter != nil {
		if err := l.alerter.RetryFailed(l.ctx); err != nil {
			return err
		}
	}
	if l.state == nil || l.state.rowCount == 0 || l.plan.GetWindow() == nil || !l.inputBuffer.AreFragmentsAnnounced() {
		return nil
	}
	l.updateIdleFragments()
	return l.closeAndCommitWindows()
}

// closeAndCommitWindows commits the results of the windows that are over.
func (l *leasedDriver) closeAndCommitWindows() error {
	if err := l.closeExpiredWindows(); err != nil {
		return err
	}
	return l.commitResults()
}

// commitFinalResults commits the remaining results when the input has ended.
func (l *leasedDriver) commitFinalResults() error {
	if err := l.commitPendingGroups(); err != nil {
		return err
	}
	if l.statefulFunc != nil && l.statefulFunc.stateTTL > 0 {
		return l.expireAllKeys()
	}
	if l.state == nil || l.plan.GetChanges() {
		return nil
	}
	l.IsFinished = true
	if l.plan.GetWindow() != nil && l.alerter != nil {
		return l.commitEachWindow(math.MaxInt64, true)
	}
	if err := l.finalizeGroups(l.state.scanAllRows(l.ctx)); err != nil {
		return err
	}
	l.Epoch++
	return l.commitResults()
}

// maxBufferedResultBytes is the size at which collected results are written to a file, without waiting for the checkpoint.
const maxBufferedResultBytes = 128 << 20

// commitResults writes the lease's results to the sink, or collects them for a later file; see gathers. A webhook gets a
// commit even for an empty window.
func (l *leasedDriver) commitResults() (err error) {
	defer l.pendingResults.Release()
	count := l.pendingResults.RecordCount()
	size := l.pendingResults.SizeBytes()
	if _, drops := l.sink.(sink.Null); drops && count > 0 {
		l.warnNoSinkOnce.Do(func() { l.logAndSaveNote(note.StreamDropsResults.New()) })
	}
	switch {
	case l.buffersResults():
		l.bufferedResults.MoveFrom(&l.pendingResults)
		if l.bufferedResults.SizeBytes() >= maxBufferedResultBytes {
			err = l.flushBufferedResults(l.ctx)
		}
		size = 0 // don't count bytes here, because this sink counts the bytes of its files
	case !l.pendingResults.IsEmpty() || !l.pendingResults.ClosedWindowStart.IsZero():
		err = l.commitToSink(l.ctx, &l.pendingResults)
	}
	if err == nil {
		l.inputBuffer.SetProcessed(l.Positions)
		l.attempt.ReportDelivered(&pb.Counters{RecordsOut: count, BytesOut: size})
	}
	return err
}

func (d *driver) commitToSink(ctx context.Context, results *sink.EpochResults) error {
	if err := d.writeChangelog(ctx); err != nil {
		return err
	}
	d.CommitCount++
	d.Bookmark = d.bookmarkDraft.GetMarker().GetId()
	offsets, err := d.encodeOffsets()
	if err != nil {
		return err
	}
	results.OnNote = d.addNote
	hasOutput := !results.IsEmpty()
	err = d.sink.Commit(ctx, results, offsets)
	if err == nil && hasOutput {
		d.recentActivity.lastOutputAt.Store(timestamppb.Now())
	}
	return err
}

// flushBufferedResults writes the gathered results.
func (d *driver) flushBufferedResults(ctx context.Context) error {
	defer d.bufferedResults.Release()
	if d.bufferedResults.IsEmpty() {
		return nil
	}
	return d.commitToSink(ctx, &d.bufferedResults)
}
