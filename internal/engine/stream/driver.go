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
	"github.com/millrace/millrace/internal/engine/schema"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/clock"
	"github.com/millrace/millrace/internal/engine/stream/pace"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// driver is the part of a stream that reads the input, holds the state and writes to the sink. It is reused from
// one lease to the next.
type driver struct {
	progress
	*stateless
	planned  *workpb.StreamStep // the coordinator's original plan, before any columns were added
	outgrown bool               // columns were added, so the next lease needs a new driver; see grow

	crew          *crew
	own           *ownExecutor
	bundles       pace.Bundles
	batches       batches
	scaler        scaler
	typicalBundle typicalBundle
	notice        waitNotice
	dropNotice    sync.Once // tells the user that results go nowhere
	futureNotice  sync.Once // tells the user that timestamps lie in the future
	deleteNotice  sync.Once // tells the user that written files will be deleted

	buffer *sources.Buffer
	began  time.Time          // when the reading began
	halt   <-chan struct{}    // closed when the job is told to stop
	stop   context.CancelFunc // ends the reading
	done   chan struct{}      // closed when the reading has ended

	merge   []chain.Link
	kept    *kept   // the state; nil if the stream has none
	perKey  *perKey // nil unless a function has a state for each key
	tables  *tables
	sink    sink.Sink
	note    func(*pb.Note) // adds a note to the current lease
	alerter sink.Alerter   // nil unless the sink sends alerts
	clock   *clock.Clock
	pace    pace.Pace
	delay   time.Duration // how old a record must be before it is processed

	statusAt           time.Time     // when the status was last set
	appliedSinceStatus int64         // the number of records applied since statusAt
	rate               float64       // records per second
	age                time.Duration // the age of the last epoch's oldest record
	waiting            sink.Results  // results that wait for the next checkpoint, if the sink gathers them

	recent     recent
	losses     losses
	stallNoted bool // see noteStall
	stateNoted bool // see noteLostState

	distinct  []chain.Link // the steps after a DISTINCT
	postponed *postponed   // counts that the previous lease left unreported; may be nil

	draft *workpb.BookmarkDraft // nil without a bookmark
	store store.Store

	offsets offsetsEncoder
	moved   sources.Positions // the positions of the fragments that have advanced since windows last closed
	missing map[string]int64  // see progress.Missing

	ends             []end             // the history of window closes after the epoch k.since, for replays
	since, saved     uint64            // the epochs of an older and a newer checkpoint; see forgetEnds
	savedAt          time.Time         // when the checkpoint at epoch k.saved was written
	every            time.Duration     // the usual length of a lease
	queued           end               // the last window close that a replay has queued
	catchUpTo        *committedOffsets // the sink's committed offsets, while the state must catch up with them; otherwise nil
	dryRun           bool              // see Deps.DryRun
	first            bool              // the driver was created in the job's first lease
	replacedProgress *progress         // the replaced job's progress, if its state can't be reused
}

// delayedBytes is the size of the input buffer for a job that uses --start-after.
const delayedBytes = 64 << 20

func newDriver(plan *workpb.StreamStep, job *workpb.JobContext) *driver {
	follow := job.GetSpec().GetFollow()
	wanted := wantedBy(plan, job.GetSpec())
	k := &driver{
		progress: progress{
			Job:       job.GetJobId(),
			Plan:      stateDigest(plan),
			Window:    digest(&workpb.Window{Of: plan.GetWindow().GetOf(), NowUnixMicros: plan.GetWindow().GetNowUnixMicros()}),
			Positions: sources.Positions{}, Ended: clock.Never, Since: clock.Never, HasState: len(plan.GetKept()) > 0,
			PerKey: len(plan.GetStateful()) > 0,
		},
		draft:     job.GetPlan().GetBookmark(),
		stateless: &stateless{plan: plan, job: job}, planned: plan,
		buffer: sources.NewBuffer(), moved: sources.Positions{}, delay: job.GetSpec().GetDelay().AsDuration(),
		clock:  clock.New(durationOr(follow.GetLate(), DefaultLate), durationOr(follow.GetIdle(), DefaultIdle)),
		tables: &tables{readers: map[string]tableReader{}, snapshots: map[string]*snapshot{}},
		pace:   pace.Pace{Ceiling: durationOr(follow.GetLatency(), wanted.Latency(DefaultLatency))},
	}
	k.batches.Wanted = wanted
	k.losses.typeAdvice = typeAdvice(job)
	k.crew = newCrew(k.learn)
	k.own = &ownExecutor{steps: k.stateless}
	k.bundles = pace.Bundles{
		Target:   k.pace.Ceiling,
		First:    firstBundleBytes(plan),
		OneByOne: !slices.ContainsFunc(plan.GetRows(), jobspec.TakesBatches),
	}
	k.crew.queue.Speculate = job.GetSpec().GetSpeculate()
	k.crew.queue.Lanes = lanes(plan, job)
	k.crew.queue.NoPrefetch = k.unordered()
	k.crew.executors[k.crew.queue.Join(true)] = k.own
	k.clock.Patient = follow.GetIdle() == nil
	maps.Copy(k.Positions, plan.GetStart())
	if plan.Since != nil {
		k.Since = clock.Micros(plan.GetSince())
	}
	k.buffer.FileByFile = len(plan.GetKept()) == 0
	if k.delay > 0 {
		k.buffer.Most = delayedBytes
	}
	return k
}

func durationOr(given *durationpb.Duration, otherwise time.Duration) time.Duration {
	if given == nil {
		return otherwise
	}
	return given.AsDuration()
}

// read begins to read the input.
func (d *driver) read(input sources.Source) {
	if spreads(d.plan) {
		d.crew.dialect = d.dialect
	}
	if splitsPieces := spreads(d.plan) || d.perKey != nil || d.batches.Named(); splitsPieces {
		d.buffer.Dialect = d.dialect
	}
	if d.batches.Named() {
		d.buffer.Batch = d.batches.Complete()
	}
	text := sources.Text{Dialect: *d.dialect, Envelope: envelopeColumns(d.plan)}
	if d.grows() {
		text.Growing = d.job.GetPlan().GetColumns()
	}
	if text.Header {
		text.Columns = format.NamesOf(d.job.GetPlan().GetColumns())
	}
	ctx, stop := context.WithCancel(context.Background())
	d.stop = stop
	d.done = make(chan struct{})
	d.began = time.Now()
	from := maps.Clone(d.Positions)
	known := d.Known
	if d.catchUpTo != nil {
		known = d.catchUpTo.Known
	}
	d.buffer.Recall(known)
	go func() {
		defer close(d.done)
		d.buffer.End(input.Run(ctx, text, from, d.buffer))
	}()
}

func (d *driver) close() error {
	if d.stop != nil {
		d.stop()
		<-d.done
	}
	d.crew.close()
	errs := []error{d.stateless.close(), chain.Close(d.distinct), chain.Close(d.merge), d.perKey.close()}
	d.waiting.Release()
	if d.kept != nil {
		errs = append(errs, d.kept.close())
	}
	if d.sink != nil {
		errs = append(errs, d.sink.Close())
	}
	return errors.Join(errs...)
}

// lease is a driver's work from one checkpoint to the next.
type lease struct {
	*driver
	ctx          context.Context
	a            *processor.Attempt
	until        time.Time
	started      time.Time
	applied      time.Time     // when the last epoch began; at first, when the lease began
	went         bool          // the lease has applied at least one bundle
	work         time.Duration // the time that the steps took for the applied bundles
	dropped      int64         // the number of records dropped as late
	deadLettered atomic.Int64  // records that were dead-lettered
	results      sink.Results  // the results that are not committed yet
	saving       bool          // the lease's checkpoint is being written
	stopAt       time.Time     // when a halted job stops waiting for its bundles; see stops
}

// newLease returns a new lease. It wraps the attempt's Skip and Note functions, so that bad records and unknown
// fields are counted for the stream's loss reports.
func newLease(ctx context.Context, k *driver, a *processor.Attempt, length time.Duration) *lease {
	l := &lease{driver: k, ctx: ctx, a: new(*a), started: time.Now(), until: time.Now().Add(length)}
	l.applied = l.started
	k.own.renew(a)
	k.note = a.Note
	l.a.Skip = func(bad *processor.BadRecord) error {
		if err := a.Skip(bad); err != nil {
			return err
		}
		l.deadLettered.Add(1)
		now := time.Now()
		l.saveLetterSoon(k.losses.deadLetter(bad, now), now)
		return nil
	}
	l.a.Note = func(n *pb.Note) {
		if note.UnknownField.Is(n) {
			n = k.losses.ignoreField(n, time.Now())
		} else if note.ChangedOnRead.Is(n) {
			k.losses.changeColumn(n, time.Now())
		} else if note.StreamFutureTimes.Is(n) {
			k.futureNotice.Do(func() { k.losses.tell(n) })
		} else if note.DeletedFiles.Is(n) {
			k.deleteNotice.Do(func() { k.losses.tell(n) })
		}
		if n != nil && a.Note != nil {
			a.Note(n)
		}
	}
	if r, is := k.sink.(sink.Rejecter); is {
		r.OnReject(l.a.Skip)
	}
	if g, is := k.sink.(sink.Grower); is {
		g.OnSchemas(schema.FieldNames(k.job.GetPlan().GetColumns()), func(n *pb.Note) {
			if isOfGroup := note.NullKey.Is(n) && k.hasGroups(); !isOfGroup {
				l.announce(n)
			}
		})
	}
	return l
}

// saveLetterSoon shortens the lease after a record was dead-lettered, because the record's dead letter is saved only
// with the next checkpoint.
func (l *lease) saveLetterSoon(toldAtOnce bool, now time.Time) {
	end := now.Add(deadLetterWithin)
	switch hasLimit := l.job.GetSpec().GetLimits().GetMaxBad() != nil; {
	case l.gathers():
		// Ending the lease would write an extra result file. That isn't worth it for an error that was reported
		// before.
		if !toldAtOnce {
			return
		}
	// End the lease at once. The next bad record may exceed the limit and fail the lease. A stream without state
	// doesn't replay, so this dead letter would then be lost.
	case hasLimit && l.kept == nil:
		end = now
	}
	if end.Before(l.until) {
		l.until = end
	}
}

// run processes records from one checkpoint until the next checkpoint is due, and then writes the new checkpoint.
func (l *lease) run(from opener, out io.Writer) (ended bool, err error) {
	defer l.results.Release()
	defer func() { l.tell(time.Now()) }()
	published := l.beginPublishing(from)
	// Wait until the bookmark has this checkpoint, because a replay from an earlier checkpoint would give
	// different results.
	if l.a.Position == 1 || l.tables.unpublished {
		err = published()
		l.tables.unpublished = false
	}
	if err == nil {
		ended, err = l.process()
	}
	switch err = cmp.Or(err, published()); {
	case err != nil:
		return false, err
	case !ended && l.holdsResultsUp():
		return false, l.saveWhileFollowing(out)
	case ended && l.draft != nil:
		err = l.saveLast(out)
	default:
		err = l.save(l.ctx, out)
	}
	if files, is := l.sink.(sink.Gatherer); is {
		l.a.Delivered(files.Written())
	}
	return ended, err
}

// process first replays the input up to the sink's committed offsets, and then processes new input.
func (l *lease) process() (ended bool, err error) {
	if err = l.reportPostponed(); err == nil {
		err = l.catchUp()
	}
	if err != nil || l.catchUpTo != nil || l.prepares() {
		return false, err
	}
	if err = l.takeOver(); err != nil || l.savesFirst() {
		return false, err
	}
	l.noteLostState()
	return l.follow()
}

// savesFirst reports whether a checkpoint must be written before new records are processed. This is the case after
// the table snapshots have changed. It is also the case in the first lease of a job with a bookmark, which must
// record the job's starting point and column types.
func (l *lease) savesFirst() bool { return l.tables.unsaved || l.draft != nil && l.a.Position == 0 }

// gathers reports whether results are collected until the next checkpoint instead of being committed in each
// epoch. This is done for sinks that create a file at every commit.
func (d *driver) gathers() bool {
	_, is := d.sink.(sink.Gatherer)
	return is
}

// reportLost reports the records that the source has missed or dropped.
func (l *lease) reportLost() (err error) {
	lost := l.buffer.Lost()
	if lost.Missed > 0 {
		l.a.Count("missed", lost.Missed)
	}
	for _, message := range lost.Notes {
		l.losses.missInput(message, time.Now())
	}
	for _, bad := range lost.Bad {
		l.a.Read(1, int64(len(bad.Record)))
		err = errors.Join(err, l.a.Skip(bad))
	}
	return err
}

// pass marks the pieces as processed, by advancing the stream's positions past them.
func (d *driver) pass(pieces []sources.Piece) {
	for _, p := range pieces {
		d.Positions[p.Fragment] = p.To
		d.moved[p.Fragment] = p.To
	}
	d.forgetEarly()
}

// tick updates the clock that computes the watermark. It passes on which fragments have had nothing to read, and
// when the source last answered.
func (d *driver) tick() {
	heard := d.buffer.Heard() // read this first, so that the result of k.quiet isn't older
	d.clock.Rotated = d.buffer.Rotated()
	d.clock.Update(d.quiet(), heard)
}

// quiet returns, for each fragment, the time since which it has had nothing to read. The time is zero for a fragment
// with unread records, or with bundles in the queue.
func (d *driver) quiet() map[string]time.Time {
	quiet := d.buffer.Fragments()
	for s := range d.crew.bundles {
		for _, p := range s.pieces {
			quiet[p.Fragment] = time.Time{}
		}
	}
	return quiet
}

// idle does the work that is due while no records arrive. It retries a webhook's alerts, and closes windows by the
// wall clock.
func (l *lease) idle() error {
	if l.alerter != nil {
		if err := l.alerter.Retry(l.ctx); err != nil {
			return err
		}
	}
	if l.kept == nil || l.kept.rows == 0 || l.plan.GetWindow() == nil || !l.buffer.Started() {
		return nil
	}
	l.tick()
	return l.closeWindows()
}

// closeWindows commits the results of the windows that are over.
func (l *lease) closeWindows() error {
	if err := l.end(); err != nil {
		return err
	}
	return l.commit()
}

// finish commits the remaining results when the input has ended.
func (l *lease) finish() error {
	if err := l.commitPending(); err != nil {
		return err
	}
	if l.perKey != nil && l.perKey.ttl > 0 {
		return l.expireAll()
	}
	if l.kept == nil || l.plan.GetChanges() {
		return nil
	}
	l.Over = true
	if l.plan.GetWindow() != nil && l.alerter != nil {
		return l.endEach(math.MaxInt64, true)
	}
	if err := l.finalize(l.kept.all(l.ctx)); err != nil {
		return err
	}
	l.Epoch++
	return l.commit()
}

// fileBytes is the size at which collected results are written to a file, without waiting for the checkpoint.
const fileBytes = 128 << 20

// commit writes the lease's results to the sink, or collects them for a later file; see gathers. A webhook gets a
// commit even for an empty window.
func (l *lease) commit() (err error) {
	defer l.results.Release()
	count := l.results.Count()
	size := l.results.Size()
	if _, drops := l.sink.(sink.Nowhere); drops && count > 0 {
		l.dropNotice.Do(func() { l.announce(note.StreamDropsResults.New()) })
	}
	switch {
	case l.gathers():
		l.waiting.Take(&l.results)
		if l.waiting.Size() >= fileBytes {
			err = l.flush(l.ctx)
		}
		size = 0 // don't count bytes here, because this sink counts the bytes of its files
	case !l.results.Empty() || !l.results.Ended.IsZero():
		err = l.write(l.ctx, &l.results)
	}
	if err == nil {
		l.buffer.SetProcessed(l.Positions)
		l.a.Delivered(&pb.Counters{RecordsOut: count, BytesOut: size})
	}
	return err
}

func (d *driver) write(ctx context.Context, results *sink.Results) error {
	if err := d.saveChanges(ctx); err != nil {
		return err
	}
	d.Commits++
	d.Bookmark = d.draft.GetMarker().GetId()
	offsets, err := d.encodeOffsets()
	if err != nil {
		return err
	}
	results.Note = d.note
	hasOutput := !results.Empty()
	err = d.sink.Commit(ctx, results, offsets)
	if err == nil && hasOutput {
		d.recent.visible.Store(timestamppb.Now())
	}
	return err
}

// flush writes the gathered results.
func (d *driver) flush(ctx context.Context) error {
	defer d.waiting.Release()
	if d.waiting.Empty() {
		return nil
	}
	return d.write(ctx, &d.waiting)
}
