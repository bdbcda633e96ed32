package history

import (
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// MaxColumns is the maximum number of columns that the API allows in a timeline.
const MaxColumns = 240

// firstWidth is the initial width of a timeline's columns. It is chosen so that repeated doubling leads to whole
// seconds.
const firstWidth = time.Second / 512

// timeline divides a job's running time into columns of equal width. When it runs out of columns, it merges each
// pair of neighbouring columns, which doubles the width.
type timeline struct {
	columns    int
	start, now model.Time
	width      time.Duration // the width of one column; 0 before the first event
	samples    []sample      // one sample per column, up to the current time
	rows       rows

	busy     int // the number of slots in use
	gauges   gauges
	lastDone model.Time
}

// gauges are measurements that keep their value until they are set again.
type gauges struct{ wanted, lag, epochRecords, epochSeconds, epochDelay float32 }

// then merges the gauges of two consecutive columns. It keeps the later values, and the highest lag.
func (g gauges) then(next gauges) gauges {
	next.lag = max(g.lag, next.lag)
	return next
}

// sample holds the measurements for one column of the timeline.
type sample struct {
	gauges
	batches          uint32
	batchRecords     int64
	batchTime, delay time.Duration
	slotTime         time.Duration
	records          float64 // the records read during this column, even if their batch ends later
}

func (s sample) then(next sample) sample {
	return sample{
		gauges: s.gauges.then(next.gauges), batches: s.batches + next.batches, batchRecords: s.batchRecords + next.batchRecords,
		batchTime: s.batchTime + next.batchTime, delay: s.delay + next.delay,
		slotTime: s.slotTime + next.slotTime, records: s.records + next.records,
	}
}

// mergePairs merges each pair of neighbours, in place.
func mergePairs[T any](list []T, merge func(a, b T) T) []T {
	for i, x := range list {
		if i%2 == 1 {
			x = merge(list[i/2], x)
		}
		list[i/2] = x
	}
	return list[:(len(list)+1)/2]
}

func (t *timeline) column(at model.Time) int { return int(at.Sub(t.start) / t.width) }

func (t *timeline) startOf(column int) model.Time {
	return t.start.Add(time.Duration(column) * t.width)
}

// overlap returns how much of a column's time lies in the interval [from, t.now].
func (t *timeline) overlap(column int, from model.Time) time.Duration {
	return min(t.now, t.startOf(column+1)).Sub(max(from, t.startOf(column)))
}

// advance moves the timeline's current time forward. It records the busy slots and the gauges in each column that
// it passes.
func (t *timeline) advance(to model.Time) {
	if t.width == 0 {
		t.start = to
		t.now = to
		t.lastDone = to
		t.width = firstWidth
		t.samples = make([]sample, 1)
	}
	if to <= t.now {
		return
	}
	for to >= t.startOf(t.columns) {
		t.width, t.samples = 2*t.width, mergePairs(t.samples, sample.then)
		for _, r := range t.rows {
			r.cells = mergePairs(r.cells, cell.then)
		}
	}
	from := t.now
	t.now = to
	for i := len(t.samples) - 1; t.startOf(i) <= to; i++ {
		if i == len(t.samples) {
			t.samples = append(t.samples, sample{})
		}
		s := &t.samples[i]
		s.slotTime += t.overlap(i, from) * time.Duration(t.busy)
		s.gauges = s.gauges.then(t.gauges)
	}
}

// spread distributes a number of records evenly over the interval [from, t.now].
func (t *timeline) spread(records float64, from model.Time) {
	if last := len(t.samples) - 1; from >= t.startOf(last) {
		t.samples[last].records += records
		return
	}
	rate := records / float64(t.now.Sub(from))
	for i := t.column(from); i < len(t.samples); i++ {
		t.samples[i].records += rate * float64(t.overlap(i, from))
	}
}

// addBatch counts a batch that has finished now.
func (t *timeline) addBatch(records int64, took time.Duration) {
	s := &t.samples[len(t.samples)-1]
	s.batches++
	s.batchRecords += records
	s.batchTime += took
	s.delay += t.now.Sub(t.lastDone)
	t.lastDone = t.now
}

// drawAttempt draws an attempt in a row, from the attempt's start to the current time. If the attempt has ended, drawAttempt
// leaves the last column free for the slot's next attempt.
func (t *timeline) drawAttempt(r *row, a *Attempt, how pb.SpanOutcome) {
	from := t.column(a.began)
	to := max(len(t.samples)-1, from+1)
	if how == pb.SpanOutcome_SPAN_OUTCOME_RUNNING {
		to = len(t.samples)
	}
	r.extend(to)
	for i := from; i < to; i++ {
		c := &r.cells[i]
		c.stage = uint16(a.stage)
		c.outcome = worse(c.outcome, uint8(how))
	}
	r.cells[from].starts++
}

// timeline returns the job's timeline as a message, including the running attempts. It draws them on a copy, so
// the history doesn't change. It returns nil before the first attempt.
func (c *History) timeline(running []Running, wanted int, at model.Time, skew time.Duration) *pb.Timeline {
	t := c.line
	if len(t.rows) == 0 {
		return nil
	}
	t.samples = slices.Clone(t.samples)
	t.rows = t.rows.clone()
	t.gauges.wanted = float32(wanted)
	t.advance(at)
	for _, x := range running {
		t.drawAttempt(t.rows[slices.Index(c.line.rows, x.row.current())], x.Attempt, pb.SpanOutcome_SPAN_OUTCOME_RUNNING)
		t.spread(c.unreported(x.Attempt, at), x.counted)
	}
	m := &pb.Timeline{Start: timestamp(t.start, skew), Width: durationpb.New(t.width)}
	for i, s := range t.samples {
		m.Samples = append(m.Samples, s.proto(t.overlap(i, t.start)))
	}
	// The last column is still too short for meaningful rates, so reuse the rates of the previous column.
	if n := len(m.Samples) - 1; n > 0 && t.overlap(n, t.start) < t.width/2 {
		last := m.Samples[n]
		before := m.Samples[n-1]
		last.RecordsPerSecond = before.RecordsPerSecond
		last.BusySlots = before.BusySlots
		last.WantedSlots = max(float32(wanted), before.BusySlots)
	}
	for _, r := range t.rows {
		m.Rows = append(m.Rows, &pb.TimelineRow{Worker: string(r.worker), Spans: r.spans()})
	}
	return m
}

// stalledAfter is how long an attempt may go without a progress report before the timeline assumes that it has
// stopped reading.
const stalledAfter = 5 * time.Second

// unreported estimates the records that an attempt has read since its last report. Without this estimate, every
// running job would seem to have just slowed down.
func (c *History) unreported(a *Attempt, at model.Time) float64 {
	records := a.records
	took := at.Sub(a.began)
	since := at.Sub(a.counted)
	// The attempt has reported nothing yet, so use the stage's average speed.
	if g := c.job.Stages[a.stage]; a.counted == a.began {
		records = g.Sum.GetRecordsIn()
		took = g.Elapsed
	}
	if took <= 0 || since > stalledAfter {
		return 0
	}
	return float64(records) * float64(since) / float64(took)
}

func (s sample) proto(length time.Duration) *pb.JobSample {
	m := &pb.JobSample{
		Batches:      s.batches,
		LagSeconds:   s.lag,
		BatchRecords: s.epochRecords,
		BatchSeconds: s.epochSeconds,
		DelaySeconds: s.epochDelay,
	}
	if n := float32(s.batches); n > 0 {
		m.BatchRecords = float32(s.batchRecords) / n
		m.BatchSeconds = seconds(s.batchTime) / n
		m.DelaySeconds = seconds(s.delay) / n
	}
	if length > 0 {
		m.RecordsPerSecond = float32(s.records) / seconds(length)
		m.BusySlots = seconds(s.slotTime) / seconds(length)
	}
	// A short job may use more slots than it asks a pool for, if they are free. Never show fewer wanted slots than
	// busy slots.
	m.WantedSlots = max(s.wanted, m.BusySlots)
	return m
}

func timestamp(at model.Time, skew time.Duration) *timestamppb.Timestamp {
	return timestamppb.New(time.Unix(0, int64(at.Add(skew))))
}
