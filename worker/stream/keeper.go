package stream

import (
	"context"
	"errors"
	"maps"
	"math"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/chain"
	"github.com/millrace/millrace/worker/reader"
	"github.com/millrace/millrace/worker/source"
	"github.com/millrace/millrace/worker/stream/clock"
	"github.com/millrace/millrace/worker/stream/pace"
	"github.com/millrace/millrace/worker/stream/sinks"
	"github.com/millrace/millrace/worker/stream/sources"
)

// keeper processes a stream.
type keeper struct {
	place
	plan *pb.StreamStep
	job  *pb.JobContext
	left string // the name of the checkpoint that it left last

	buffer  *sources.Buffer
	text    processor.Input // describes the input to the steps, without parts
	dialect *reader.Dialect
	halt    <-chan struct{}    // closed when the job is to stop
	stop    context.CancelFunc // ends the reading
	done    chan struct{}      // closed when that has ended

	rows, partial, merge []chain.Link
	kept                 *kept // nil if the stream has no state
	sink                 sinks.Sink
	clock                *clock.Clock
	pace                 pace.Pace
	delay                time.Duration // the minimum age of records
	worked               bool          // a record has passed the steps
	broken               int           // how many records have failed

	until   time.Time     // when its lease is over
	said    time.Time     // when it last set its status
	came    int64         // records since then
	rate    float64       // records a second
	age     time.Duration // of the oldest record of the last epoch
	waiting sinks.Results // for the next checkpoint, if the sink gathers results

	marks   markEncoder
	moved   sources.Positions // of the fragments that were read since the last end
	missing map[string]int64  // see place.Missing

	ends         []end  // since an epoch
	since, saved uint64 // which epoch that is, and that of the last checkpoint
	ahead        *mark  // the sink's, if the state must catch up with it; otherwise nil
	resumable    bool   // a later job continues when the input has ended
	first        bool   // this is the job's first lease
	old          *place // of the replaced job, if its state can't be reused
}

// delayedBytes is the size of the buffer for a job with a delay.
const delayedBytes = 64 << 20

func newKeeper(plan *pb.StreamStep, job *pb.JobContext) *keeper {
	said := job.GetSpec().GetFollow()
	or := func(given interface{ AsDuration() time.Duration }, is bool, otherwise time.Duration) time.Duration {
		if is {
			return given.AsDuration()
		}
		return otherwise
	}
	since := clock.Never
	if plan.Since != nil {
		since = clock.Micros(plan.GetSince())
	}
	positions := sources.Positions{}
	maps.Copy(positions, plan.GetStart())
	buffer, delay := sources.NewBuffer(), job.GetSpec().GetDelay().AsDuration()
	if delay > 0 {
		buffer.Most = delayedBytes
	}
	return &keeper{
		delay: delay, moved: sources.Positions{},
		place: place{Job: job.GetJobId(), Plan: planned(plan), Window: digest(&pb.Window{Of: plan.GetWindow().GetOf()}), Positions: positions, Ended: clock.Never, Since: since},
		plan:  plan, job: job, buffer: buffer,
		clock: clock.New(or(said.GetLate(), said.Late != nil, DefaultLate), or(said.GetIdle(), said.Idle != nil, DefaultIdle)),
		pace:  pace.Pace{Ceiling: or(said.GetLatency(), said.Latency != nil, DefaultLatency)},
	}
}

// read begins to read the input.
func (k *keeper) read(input sources.Source) (err error) {
	k.text = source.NewReader(k.job.GetSpec().GetSource(), k.job.GetPlan(), source.Options{}).Input(nil)
	if k.dialect, err = format.DialectOf(k.text); err != nil {
		return err
	}
	text := sources.Text{Dialect: *k.dialect}
	if text.Header {
		text.Columns = format.NamesOf(k.job.GetPlan().GetColumns())
	}
	ctx, stop := context.WithCancel(context.Background())
	k.stop, k.done = stop, make(chan struct{})
	from := k.Positions.Clone() // which change from now on
	go func() {
		defer close(k.done)
		k.buffer.End(input.Run(ctx, text, from, k.buffer))
	}()
	return nil
}

func (k *keeper) close() error {
	var errs []error
	if k.stop != nil {
		k.stop()
		<-k.done
	}
	for _, links := range [][]chain.Link{k.rows, k.partial, k.merge} {
		errs = append(errs, chain.Close(links))
	}
	k.waiting.Release()
	if k.kept != nil {
		errs = append(errs, k.kept.close())
	}
	if k.sink != nil {
		errs = append(errs, k.sink.Close())
	}
	return errors.Join(errs...)
}

// hurrying returns an attempt that ends soon after it has set a record aside, unless that would make
// an extra file.
func (k *keeper) hurrying(a *processor.Attempt) *processor.Attempt {
	hurried := *a
	hurried.Skip = func(bad *processor.BadRecord) error {
		if soon := time.Now().Add(asideWithin); !k.gathers() && soon.Before(k.until) {
			k.until = soon
		}
		return a.Skip(bad)
	}
	return &hurried
}

// gathers reports whether results wait for the next checkpoint.
func (k *keeper) gathers() bool {
	g, is := k.sink.(sinks.Gatherer)
	return is && g.Gathers()
}

// follow processes records until the lease is over or the input has ended.
func (k *keeper) follow(ctx context.Context, a *processor.Attempt) (ended bool, err error) {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for went := false; !k.Over; {
		select {
		case <-k.halt:
			return true, nil
		default:
		}
		if err := k.lose(a); err != nil {
			return false, err
		}
		size, since, ended, err := k.buffer.Waiting()
		now := time.Now()
		if now.Sub(k.said) >= sayEvery {
			k.measure(now)
			k.said = now
			a.Status(k.status(size, since, now))
		}
		due := since.Add(k.delay + k.pace.Interval())
		ready := size > 0 && (ended && k.delay == 0 || size >= k.pace.Most() && !now.Before(since.Add(k.delay)) || !now.Before(due))
		switch {
		case err != nil:
			return false, err
		case ended && size == 0:
			return true, k.finish(ctx, a)
		case !now.Before(k.until) && (went || !ready): // even if more records wait
			return false, nil
		case ready:
			if err := k.epoch(ctx, a, now); err != nil {
				return false, err
			}
			went = true
			continue
		}
		if size == 0 {
			if err := k.idle(ctx, a, now); err != nil {
				return false, err
			}
			due = now.Add(max(k.pace.Ceiling/2, 10*time.Millisecond))
		}
		timer.Reset(min(due.Sub(now), k.until.Sub(now)))
		select {
		case <-timer.C:
		case <-k.buffer.News():
		case <-k.halt:
		case <-ctx.Done():
			return false, context.Cause(ctx)
		}
	}
	return true, nil
}

// lose reports the records that the source has missed or dropped.
func (k *keeper) lose(a *processor.Attempt) (err error) {
	lost := k.buffer.Lost()
	if lost.Missed > 0 {
		a.Count("missed", lost.Missed)
	}
	for _, bad := range lost.Bad {
		a.Read(1, int64(len(bad.Record)))
		err = errors.Join(err, a.Skip(bad))
	}
	return err
}

// begin begins an epoch.
func (k *keeper) begin(ctx context.Context, a *processor.Attempt) *epoch {
	return &epoch{keeper: k, ctx: ctx, a: a, high: map[string]clock.Micros{}}
}

// pass notes that pieces are processed.
func (k *keeper) pass(pieces []sources.Piece) {
	for _, p := range pieces {
		k.Positions[p.Fragment], k.moved[p.Fragment] = p.To, p.To
	}
}

// tick updates the clock's fragments. It drops the idle ones, which hold no window open.
func (k *keeper) tick() {
	fragments, now := k.buffer.Fragments(), time.Now()
	for fragment, since := range fragments {
		switch {
		case since.IsZero():
			k.clock.Expect(fragment)
		case now.Sub(since) < k.clock.Idle:
			k.clock.Rest(fragment, clock.At(since))
		default:
			delete(fragments, fragment)
		}
	}
	maps.DeleteFunc(k.clock.Fragments, func(name string, _ *clock.Fragment) bool {
		_, active := fragments[name]
		return !active
	})
}

// epoch processes the waiting records.
func (k *keeper) epoch(ctx context.Context, a *processor.Attempt, began time.Time) error {
	pieces := k.buffer.Take(k.pace.Most(), began.Add(-k.delay), nil)
	if len(pieces) == 0 {
		return nil
	}
	e := k.begin(ctx, a)
	defer e.release()
	if err := e.process(pieces); err != nil {
		return err
	}
	k.Epoch++
	k.pass(pieces)
	for fragment, high := range e.high {
		k.clock.See(fragment, high)
	}
	k.tick()
	if k.kept != nil {
		if err := e.keep(began); err != nil {
			return err
		}
	}
	if err := k.commit(ctx, &e.results); err != nil {
		return err
	}
	e.count()
	a.Told(e.results.Count(), e.results.Size())
	done := time.Now()
	came := pieces[0].Came.Add(k.delay)
	k.age = done.Sub(came)
	k.came += e.records
	k.pace.Learn(pace.Epoch{Records: e.records, Bytes: e.bytes, Gathered: began.Sub(came), Took: done.Sub(began), Age: done.Sub(came)})
	return nil
}

// idle ends windows by the wall clock while nothing comes.
func (k *keeper) idle(ctx context.Context, a *processor.Attempt, now time.Time) error {
	if r, is := k.sink.(sinks.Rememberer); is {
		if err := r.Retry(ctx); err != nil {
			return err
		}
	}
	if k.kept == nil || k.kept.rows == 0 || k.plan.GetWindow() == nil || !k.buffer.Started() {
		return nil
	}
	k.tick()
	return k.closeWindows(ctx, a, now)
}

// closeWindows commits the results of the windows that are over.
func (k *keeper) closeWindows(ctx context.Context, a *processor.Attempt, now time.Time) error {
	e := k.begin(ctx, a)
	defer e.release()
	if err := e.end(now); err != nil {
		return err
	}
	a.Told(e.results.Count(), e.results.Size())
	return k.commit(ctx, &e.results)
}

// finish commits the remaining results when the input has ended. If a later job continues,
// the input only counts as idle: windows that are open by the wall clock stay open.
func (k *keeper) finish(ctx context.Context, a *processor.Attempt) error {
	windowed := k.plan.GetWindow() != nil
	if windowed && k.resumable {
		clear(k.clock.Fragments)
		return k.closeWindows(ctx, a, time.Now())
	}
	if k.kept == nil || k.plan.GetChanges() {
		return nil
	}
	k.Over = true
	if k.kept.rows == 0 && k.job.GetWriter() != "" { // no record came after the replaced job
		return nil
	}
	if !windowed {
		return k.tellAll(ctx, a)
	}
	if _, each := k.sink.(sinks.Rememberer); each {
		e := k.begin(ctx, a)
		defer e.release()
		return e.endEach(math.MaxInt64, true)
	}
	last, found, err := k.kept.start(ctx, "max", math.MaxInt64)
	if err != nil {
		return err
	}
	if found { // A job that replaces this one must not write these windows again.
		k.Ended = clock.Micros(last + 1)
	}
	return k.tellAll(ctx, a)
}

// tellAll commits the results of all kept groups.
func (k *keeper) tellAll(ctx context.Context, a *processor.Attempt) error {
	e := k.begin(ctx, a)
	defer e.release()
	if err := e.tell(k.kept.all(ctx)); err != nil {
		return err
	}
	k.Epoch++
	a.Told(e.results.Count(), e.results.Size())
	return k.commit(ctx, &e.results)
}

// fileBytes is the size at which gathered results become a file.
const fileBytes = 128 << 20

// commit writes results to the sink, or gathers them.
func (k *keeper) commit(ctx context.Context, results *sinks.Results) error {
	if k.gathers() {
		for _, batch := range results.Records {
			batch.Retain()
		}
		k.waiting.Records, k.waiting.Text = append(k.waiting.Records, results.Records...), append(k.waiting.Text, results.Text...)
		if k.waiting.Size() < fileBytes {
			return nil
		}
		return k.flush(ctx)
	}
	if _, remembers := k.sink.(sinks.Rememberer); results.Empty() && !(remembers && !results.Ended.IsZero()) {
		return nil
	}
	return k.bring(ctx, results)
}

func (k *keeper) bring(ctx context.Context, results *sinks.Results) error {
	mark, err := k.marked()
	if err != nil {
		return err
	}
	return k.sink.Commit(ctx, results, mark)
}

// flush writes the gathered results.
func (k *keeper) flush(ctx context.Context) error {
	defer k.waiting.Release()
	if k.waiting.Empty() {
		return nil
	}
	err := k.bring(ctx, &k.waiting)
	k.waiting.Text = nil
	return err
}

func release(batches []arrow.RecordBatch) {
	for _, batch := range batches {
		batch.Release()
	}
}
