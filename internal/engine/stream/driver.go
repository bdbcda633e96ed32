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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/autotune"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/engine/stream/watermark"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// This file defines the driver, and the course of one of its leases (leasedDriver.run):
//
//  1. The checkpoint from which the lease starts is copied into the bookmark, in the background.
//  2. If the sink is ahead of that checkpoint, the driver replays the input up to the sink's offsets.
//  3. followInput (driver_follow.go) processes new input, and commits the results of each epoch.
//  4. The driver writes the next checkpoint, which is the lease's output.
//
// The driver's state belongs to the goroutine that runs the lease. The source delivers records through inputBuffer, and
// executors deliver their results through the pool.

// driver is the part of a stream that reads the input, holds the state and writes to the sink, over many leases.
type driver struct {
	progress
	*statelessSteps
	originalColumns  []string           // the input's columns in the coordinator's plan
	originalPlan     *workpb.StreamStep // the coordinator's plan, before any columns were added
	hasSchemaChanged bool               // columns were added, so the next lease needs a new driver
	growth           growthState

	// Running bundles.
	pool                 *executorPool
	localExecutor        *localExecutor
	bundleSizer          autotune.BundleSizer
	batching             batchingState
	slotScaler           slotScaler
	averageBundle        bundleAverage
	outageNotice         outageNotice
	warnFutureTimesOnce  sync.Once // warns that timestamps lie in the future
	warnDeletedFilesOnce sync.Once // warns that written files will be deleted

	// Reading the input.
	inputReader
	readsPipe     bool // see Deps.ReadsPipe
	readStartedAt time.Time
	stopRequested <-chan struct{} // closed to stop the job

	// Turning epochs into results.
	mergeSteps   []chain.PreparedStep // compute a group's results from its state rows
	state        *queryState          // nil if the stream has no state
	statefulFunc *statefulFunction    // nil unless a function has a state for each key
	lookupTables *lookupTables
	sink         sink.Sink
	addNote      func(*pb.Note) // adds a note to the current lease
	alerter      sink.Alerter   // nil unless the sink sends alerts
	watermarks   *watermark.Tracker
	epochTuner   autotune.EpochTuner
	minRecordAge time.Duration // how old a record must be before it is processed

	lastStatusAt       time.Time
	recordsSinceStatus int64             // the number of records applied since lastStatusAt
	recordsPerSecond   float64           // a moving average
	lastRecordsAt      time.Time         // the time of the latest status that counted any records
	lastEpochLatency   time.Duration     // the age of the last epoch's oldest record
	bufferedResults    sink.EpochResults // results that wait for the next checkpoint; see buffersResults

	recentActivity       recentActivity
	lossReporter         lossReporter
	savedLateNoteKinds   []string // see reportLateRecords
	warnedStalledWindows bool     // see warnStalledWindows
	warnedLostVariables  bool     // see warnLostVariables

	postDistinctSteps []chain.PreparedStep // the steps after a DISTINCT
	postponedReports  *postponedReports    // counts that the previous lease left unreported; may be nil

	postponedFailure func(*leasedDriver) error // see failAfterCheckpoint; usually nil

	bookmarkDraft *workpb.BookmarkDraft // the bookmark's planned commit; nil without a bookmark
	store         store.Store

	offsetsEncoder          offsetsEncoder
	positionsSinceLastClose sources.Positions // of the fragments that have advanced since windows last closed
	fileDeletedAt           map[string]int64  // see progress.FileDeletedAt
	deadLetterLog           deadLetterLog
	closedWhileIdle         map[string]windowRange // for each fragment, the windows that last closed because it was idle

	// What a replay needs; see checkpoint_replay.go and trimCloseHistory.
	closeHistory                               []windowClose // the window closes after olderCheckpointEpoch
	olderCheckpointEpoch, newerCheckpointEpoch uint64
	newerCheckpointAt                          time.Time
	checkpointInterval                         time.Duration     // the normal length of a lease
	lastQueuedClose                            windowClose       // the last window close that the replay has queued
	replayTarget                               *committedOffsets // where the replay ends; nil unless replaying

	isDryRun            bool      // see Deps.DryRun
	startedInFirstLease bool      // the driver was created in the job's first lease
	replacedJobProgress *progress // the replaced job's progress, if its state can't be reused
}

// inputReader is a source that runs in its own goroutine, and the buffer that it fills.
type inputReader struct {
	inputBuffer *sources.Buffer
	cancelRead  context.CancelFunc // stops the source; nil if none is running
	readDone    chan struct{}      // closed when the source has stopped
}

// stopReading stops the source, if it is running.
func (r *inputReader) stopReading() {
	if r.cancelRead != nil {
		r.cancelRead()
		<-r.readDone
	}
}

// delayedInputBufferBytes is the size of the input buffer for a job that uses --start-after.
const delayedInputBufferBytes = 64 << 20

func newDriver(plan *workpb.StreamStep, job *workpb.JobContext) *driver {
	follow := job.GetSpec().GetFollow()
	batchPolicy := batchPolicyFromSpec(plan, job.GetSpec())
	window := &workpb.Window{Of: plan.GetWindow().GetOf(), NowUnixMicros: plan.GetWindow().GetNowUnixMicros()}
	allowedLateness := durationOr(follow.GetLate(), DefaultAllowedLateness)
	latencyTarget := durationOr(follow.GetLatency(), batchPolicy.DefaultLatencyTarget(DefaultLatency))

	d := &driver{
		progress: progress{
			StateJobID:          job.GetJobId(),
			StateDigest:         stateDigest(plan),
			WindowDigest:        protoDigest(window),
			Positions:           sources.Positions{},
			WindowsClosedBefore: watermark.MinTime,
			MinWindowStart:      watermark.MinTime,
			HasState:            len(plan.GetKept()) > 0,
			HasKeyedState:       len(plan.GetStateful()) > 0,
		},
		bookmarkDraft:           job.GetPlan().GetBookmark(),
		statelessSteps:          &statelessSteps{plan: plan, job: job},
		originalPlan:            plan,
		inputReader:             inputReader{inputBuffer: sources.NewBuffer()},
		positionsSinceLastClose: sources.Positions{},
		minRecordAge:            job.GetSpec().GetStartAfter().AsDuration(),
		watermarks:              watermark.NewTracker(allowedLateness, durationOr(follow.GetIdle(), DefaultIdleTimeout)),
		lookupTables:            &lookupTables{references: map[string]tableReference{}, snapshots: map[string]*tableSnapshot{}},
		epochTuner:              autotune.EpochTuner{LatencyTarget: latencyTarget},
	}
	d.batching.BatchPolicy = batchPolicy
	d.lossReporter.typeAdvice = rawJSONAdvice(job)
	d.lossReporter.keepsLateRecords = d.keepsLateRecords()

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
	d.watermarks.IsForLocalWindows = plan.GetWindow().GetEarliestLocalTime() != ""
	maps.Copy(d.Positions, plan.GetStart())
	d.KnownFiles = sources.DecodeKnownFiles(plan.GetAwaitedFiles())
	if plan.Since != nil {
		d.MinWindowStart = watermark.UnixMicros(plan.GetSince())
	}
	d.inputBuffer.ReadFilesSequentially = len(plan.GetKept()) == 0
	if d.minRecordAge > 0 {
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

// startReading starts a goroutine that reads the input into the buffer, from the driver's positions.
func (d *driver) startReading(input sources.Source) {
	// With a dialect, the buffer can find the ends of records, and so cut small or exactly sized bundles.
	if isDistributed(d.plan) || d.statefulFunc != nil || d.batching.IsExplicit() {
		d.inputBuffer.Dialect = d.dialect
	}
	if d.batching.IsExplicit() {
		d.inputBuffer.FullBatchRecords = d.batching.FullBatchRecords()
	}

	text := sources.TextFormat{Dialect: *d.dialect, MetadataColumns: messageMetadataColumns(d.plan)}
	if d.allowsSchemaEvolution() {
		text.EvolvableColumns = d.job.GetPlan().GetColumns()
	}
	text.Producers = maps.Clone(d.Producers)
	if text.Header {
		text.RejectsPreamble = d.plan.GetRejectsPreamble()
		text.HeaderColumns = format.ColumnNames(d.job.GetPlan().GetColumns())
	}

	ctx, stop := context.WithCancel(context.Background())
	d.cancelRead = stop
	d.readDone = make(chan struct{})
	from := maps.Clone(d.Positions)
	known := d.KnownFiles
	if d.replayTarget != nil {
		known = d.replayTarget.KnownFiles
		if d.isRebuildingState() { // the replay may leave out files that are gone; see maySkipFragment
			known = known.WithoutUnreadBytesBefore(d.replayTarget.Positions)
		}
	}
	d.inputBuffer.RestoreKnownFiles(known)
	reader := d.inputReader // the reader may pass to the next driver
	go func() {
		defer close(reader.readDone)
		reader.inputBuffer.EndInput(input.Run(ctx, text, from, reader.inputBuffer))
	}()
}

// close stops the source and the executors, and releases everything. It also works on a partly started driver.
func (d *driver) close() error {
	d.stopReading()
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

// leasedDriver is a driver together with the state that it has only during one lease, from one checkpoint to the next.
// Work that reports to the lease's attempt, or needs its context, is a method of this type.
type leasedDriver struct {
	*driver
	ctx              context.Context
	attempt          *processor.Attempt
	leaseEndsAt      time.Time
	leaseStartedAt   time.Time
	epochStartedAt   time.Time         // when the last epoch began; at first, when the lease began
	hasAppliedBundle bool              // the lease has applied at least one bundle
	totalStepTime    time.Duration     // the time that the steps took for the applied bundles
	lateRecordCount  int64             // the number of late records
	deadLetterCount  atomic.Int64      // records that were dead-lettered
	pendingResults   sink.EpochResults // the results that are not committed yet
	isCheckpointing  bool              // the lease's checkpoint is being written
	stopDeadline     time.Time         // when a stopping job abandons its bundles; zero until a stop is requested

	// reportDeadLetter passes a dead letter to the job. Unlike the attempt's SkipBadRecord, it doesn't log the letter.
	reportDeadLetter func(*processor.BadRecord) error
}

// beginLease binds a driver to a lease of the given length. It wraps the attempt's SkipBadRecord and EmitNote, so that
// bad records and changed values are counted for the stream's loss reports.
func beginLease(ctx context.Context, d *driver, a *processor.Attempt, length time.Duration) *leasedDriver {
	l := &leasedDriver{driver: d, ctx: ctx, attempt: new(*a), leaseStartedAt: time.Now(), leaseEndsAt: time.Now().Add(length)}
	l.epochStartedAt = l.leaseStartedAt
	d.localExecutor.switchToLease(a)
	d.addNote = a.EmitNote

	l.attempt.SkipBadRecord = l.addDeadLetter
	l.reportDeadLetter = func(bad *processor.BadRecord) error {
		if err := a.SkipBadRecord(bad); err != nil {
			return err
		}
		l.deadLetterCount.Add(1)
		if !bad.IsLate { // reportLateRecords does this once for many records
			now := time.Now()
			l.shortenLeaseForDeadLetter(d.lossReporter.recordDeadLetter(bad, now), now)
		}
		return nil
	}
	l.attempt.EmitNote = func(n *pb.Note) {
		switch {
		case note.ChangedOnRead.Is(n):
			d.lossReporter.recordChangedColumn(n, time.Now())
		case note.StreamFutureTimes.Is(n):
			d.warnFutureTimesOnce.Do(func() { d.lossReporter.addNote(n) })
		case note.DeletedFiles.Is(n):
			d.warnDeletedFilesOnce.Do(func() { d.lossReporter.addNote(n) })
		}
		if a.EmitNote != nil {
			a.EmitNote(n)
		}
	}

	if rejecter, ok := d.sink.(sink.RecordRejecter); ok {
		rejecter.OnReject(l.attempt.SkipBadRecord)
	}
	if evolver, ok := d.sink.(sink.SchemaEvolver); ok {
		evolver.OnSchemas(format.FieldNames(d.job.GetPlan().GetColumns()), func(n *pb.Note) {
			if isNullGroupKey := note.NullKey.Is(n) && d.hasGroups(); !isNullGroupKey {
				l.logAndSaveNote(n)
			}
		})
	}
	return l
}

// leaseOutcome says whether another lease follows. It has no meaning if the lease has failed.
type leaseOutcome uint8

const (
	streamContinues leaseOutcome = iota // the next lease starts from this lease's checkpoint
	streamEnded                         // the input has ended, or the job was stopped
)

// run processes records from one checkpoint until the next is due, and then writes the new checkpoint to out.
func (l *leasedDriver) run(from checkpointOpener, out io.Writer) (outcome leaseOutcome, err error) {
	defer l.pendingResults.Release()
	defer func() { l.logLossNotes(time.Now()) }()

	// Normally the bookmark may lag behind. However, if this is the job's first checkpoint or has new table snapshots
	// or columns, a replay from an earlier one would give different results, so nothing may be committed before the copy
	// is done.
	waitForBookmarkCopy := l.startBookmarkCopy(from)
	if l.attempt.StartPosition == 1 || l.lookupTables.needsBookmarkCopy || l.growth.needsBookmarkCopy {
		err = waitForBookmarkCopy()
		l.growth.needsBookmarkCopy = false
		l.lookupTables.needsBookmarkCopy = false
		if err != nil {
			return streamContinues, err
		}
	}

	outcome, followErr := l.replayAndFollow()
	if errors.Is(followErr, errFailurePostponed) {
		followErr = nil
	}
	copyErr := waitForBookmarkCopy() // even after a failure, so that the copy doesn't outlive the lease
	if err := cmp.Or(followErr, copyErr); err != nil {
		return streamContinues, err
	}

	if report := l.attempt.ReportCheckpointedInput; report != nil {
		report(l.Positions.AppendedPosition())
	}
	switch {
	case outcome == streamContinues && l.needsAsyncCheckpoint():
		return streamContinues, l.writeAsyncCheckpoint(out)
	case outcome == streamEnded && l.bookmarkDraft != nil:
		err = l.writeFinalCheckpoint(out)
	default:
		err = l.writeCheckpoint(l.ctx, out)
	}
	if files, ok := l.sink.(sink.FileProducer); ok {
		l.attempt.ReportDelivered(files.TakeFileCounters())
	}
	return outcome, err
}

// replayAndFollow first replays the input up to the sink's committed offsets, and then processes new input.
func (l *leasedDriver) replayAndFollow() (leaseOutcome, error) {
	if err := l.sendPostponedReports(); err != nil {
		return streamContinues, err
	}
	if l.postponedFailure != nil {
		return streamContinues, l.failAfterCheckpoint(l.postponedFailure)
	}
	if err := l.recoverDeadLetters(); err != nil {
		return streamContinues, err
	}
	if err := l.replayToCommittedOffsets(); err != nil {
		return streamContinues, err
	}
	if l.replayTarget != nil || l.isPreparingTakeover() {
		return streamContinues, nil // nothing may be written until the replay is complete and the old job has ended
	}
	if err := l.takeOverSink(); err != nil {
		return streamContinues, err
	}
	if l.mustCheckpointBeforeInput() {
		return streamContinues, nil
	}
	if l.attempt.AreDeadLettersFull {
		return l.waitForDeadLetterDrop()
	}
	l.warnLostVariables()
	return l.followInput()
}

// mustCheckpointBeforeInput reports whether a checkpoint must be written before new records are processed. This is the
// case after the table snapshots have changed. It is also the case in the first lease of a job with a bookmark, which
// must record the job's starting point and column types. Finally, recovered dead letters must reach the job first,
// because the next record may be the one that made the earlier lease fail.
func (l *leasedDriver) mustCheckpointBeforeInput() bool {
	hasRecoveredDeadLetters := len(l.deadLetterLog.recovered) > 0
	return hasRecoveredDeadLetters || l.lookupTables.needsCheckpoint || (l.bookmarkDraft != nil && l.attempt.StartPosition == 0)
}

// buffersResults reports whether results are collected until the next checkpoint instead of being committed in each
// epoch. This is done for sinks that create a file at every commit.
func (d *driver) buffersResults() bool {
	_, is := d.sink.(sink.FileProducer)
	return is
}

// advancePositions marks the chunks as processed, by advancing the stream's positions past them.
func (d *driver) advancePositions(chunks []sources.Chunk) {
	for _, chunk := range chunks {
		d.Positions[chunk.Fragment] = chunk.To
		d.positionsSinceLastClose[chunk.Fragment] = chunk.To
	}
	d.trimOutOfOrderRanges()
}

// updateIdleFragments updates the watermark tracker with which fragments are idle, and when the source last responded.
func (d *driver) updateIdleFragments() {
	contactedAt := d.inputBuffer.LastSourceContact() // read first, so that the idle times are at least as recent
	d.watermarks.RotatedFiles = d.inputBuffer.RotatedFiles()
	d.watermarks.UpdateIdleFragments(d.idleSinceByFragment(), contactedAt)
}

// idleSinceByFragment returns, for each fragment, the time since which it has had nothing to read. The time is zero for
// a fragment with unread records, or with bundles in the queue.
func (d *driver) idleSinceByFragment() map[string]time.Time {
	idleSince := d.inputBuffer.IdleSinceByFragment()
	for b := range d.pool.queuedBundles {
		for _, chunk := range b.chunks {
			idleSince[chunk.Fragment] = time.Time{}
		}
	}
	return idleSince
}

// runIdleTasks retries a webhook's alerts, and closes windows by the wall clock, while no records arrive.
func (l *leasedDriver) runIdleTasks() error {
	if l.alerter != nil {
		if err := l.alerter.RetryFailed(l.ctx); err != nil {
			return err
		}
	}
	hasOpenWindows := l.state != nil && l.state.rowCount != 0 && l.plan.GetWindow() != nil
	if !hasOpenWindows || !l.inputBuffer.AreFragmentsAnnounced() {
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
	if l.state == nil || l.plan.GetChanges() { // these streams hold no results back
		return nil
	}
	l.IsFinished = true
	if l.plan.GetWindow() != nil && l.alerter != nil {
		return l.commitEachWindow(math.MaxInt64, closeUpToLastRows)
	}
	if err := l.finalizeGroups(l.state.scanAllRows(l.ctx)); err != nil {
		return err
	}
	l.Epoch++
	return l.commitResults()
}

// maxBufferedResultBytes is the size at which buffered results are written to a file before the checkpoint.
const maxBufferedResultBytes = 128 << 20

// commitResults writes pendingResults to the sink, or buffers them for a later file (see buffersResults), and clears
// them. A webhook receives a commit even for an empty window.
func (l *leasedDriver) commitResults() error {
	defer l.pendingResults.Release()
	count := l.pendingResults.RecordCount()
	size := l.pendingResults.SizeBytes()
	l.recordFieldsBeyondDouble(l.pendingResults.Records)

	switch {
	case l.buffersResults():
		size = 0 // this sink counts the bytes of its files instead
		l.bufferedResults.MoveFrom(&l.pendingResults)
		if l.bufferedResults.SizeBytes() >= maxBufferedResultBytes {
			if err := l.flushBufferedResults(l.ctx); err != nil {
				return err
			}
		}
	case !l.pendingResults.IsEmpty() || !l.pendingResults.ClosedWindowStart.IsZero():
		if err := l.commitToSink(l.ctx, &l.pendingResults); err != nil {
			return err
		}
	}

	l.inputBuffer.SetProcessed(l.Positions)
	l.attempt.ReportDelivered(&pb.Counters{RecordsOut: count, BytesOut: size})
	return nil
}

// commitToSink commits results together with the driver's current offsets. The changelog and the dead letters are written
// first, because the offsets refer to them.
func (d *driver) commitToSink(ctx context.Context, results *sink.EpochResults) error {
	if err := d.writeChangelog(ctx); err != nil {
		return err
	}
	d.CommitCount++
	d.Bookmark = d.bookmarkDraft.GetMarker().GetId()
	if err := d.writeDeadLetterLog(ctx); err != nil {
		return err
	}
	offsets, err := d.encodeOffsets()
	if err != nil {
		return err
	}
	logged := d.deadLetterLog.latest
	results.ReviseOffsets = func() ([]byte, error) {
		if err := d.writeDeadLetterLog(ctx); err != nil || d.deadLetterLog.latest == logged {
			return nil, err
		}
		return d.encodeOffsets()
	}
	results.OnNote = d.addNote
	hasOutput := !results.IsEmpty()
	if err := d.sink.Commit(ctx, results, offsets); err != nil {
		return err
	}
	if hasOutput {
		d.recentActivity.lastOutputAt.Store(timestamppb.Now())
	}
	return nil
}

func (d *driver) flushBufferedResults(ctx context.Context) error {
	defer d.bufferedResults.Release()
	if d.bufferedResults.IsEmpty() {
		return nil
	}
	return d.commitToSink(ctx, &d.bufferedResults)
}
