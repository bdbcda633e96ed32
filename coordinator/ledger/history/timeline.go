package history

import (
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// A timeline is the chart of a job's activity. Time runs along its columns, each of which has one sample of
// measurements, and its rows show the attempts in the workers' slots. Every event first calls advanceTo, and then
// updates the columns up to the present. An attempt is drawn when it ends, so buildTimeline adds the running ones.

// MaxTimelineColumns is the maximum number of columns that the API allows in a timeline.
const MaxTimelineColumns = 240

// initialColumnWidth is the initial width of a timeline's columns. It is chosen so that repeated doubling leads to
// whole seconds.
const initialColumnWidth = time.Second / 512

// timeline divides a job's running time into columns of equal width. When it runs out of columns, it merges each
// pair of neighbouring columns, which doubles the width.
type timeline struct {
	maxColumns     int
	startedAt, now model.Time
	columnWidth    time.Duration  // the width of one column; 0 before the first event
	samples        []columnSample // one sample per column, up to the current time
	rows           timelineRows

	busySlots int // the number of slots in use
	gauges    timelineGauges
}

// timelineGauges are measurements that keep their value until they are set again.
type timelineGauges struct {
	wantedSlots, lagSeconds                                    float32
	streamBatchRecords, streamBatchSeconds, streamDelaySeconds float32
}

// mergedWithNext merges the gauges of two consecutive columns. It keeps the later values, and the highest lag.
func (g timelineGauges) mergedWithNext(next timelineGauges) timelineGauges {
	next.lagSeconds = max(g.lagSeconds, next.lagSeconds)
	return next
}

// columnSample holds the measurements for one column of the timeline.
type columnSample struct {
	timelineGauges
	finishedBatches uint32
	batchRecords    int64
	batchTime       time.Duration
	delays          delayTotal // the delays that ended during this column
	slotTime        time.Duration
	recordsRead     float64 // the records read during this column, even if their batch ends later
}

func (s columnSample) mergedWithNext(next columnSample) columnSample {
	return columnSample{
		timelineGauges:  s.timelineGauges.mergedWithNext(next.timelineGauges),
		finishedBatches: s.finishedBatches + next.finishedBatches,
		batchRecords:    s.batchRecords + next.batchRecords,
		batchTime:       s.batchTime + next.batchTime,
		delays:          s.delays.plus(next.delays),
		slotTime:        s.slotTime + next.slotTime,
		recordsRead:     s.recordsRead + next.recordsRead,
	}
}

// mergeAdjacentPairs merges each pair of neighbours, in place.
func mergeAdjacentPairs[T any](list []T, merge func(a, b T) T) []T {
	for i, x := range list {
		if i%2 == 1 {
			x = merge(list[i/2], x)
		}
		list[i/2] = x
	}
	return list[:(len(list)+1)/2]
}

func (t *timeline) columnAt(at model.Time) int { return int(at.Sub(t.startedAt) / t.columnWidth) }

func (t *timeline) columnStart(column int) model.Time {
	return t.startedAt.Add(time.Duration(column) * t.columnWidth)
}

// columnOverlapSince returns how much of a column's time lies in the interval [from, t.now].
func (t *timeline) columnOverlapSince(column int, from model.Time) time.Duration {
	return min(t.now, t.columnStart(column+1)).Sub(max(from, t.columnStart(column)))
}

// advanceTo moves the timeline's current time forward. It records the busy slots and the gauges in each column that
// it passes.
func (t *timeline) advanceTo(to model.Time) {
	if t.columnWidth == 0 { // this is the first event
		t.startedAt = to
		t.now = to
		t.columnWidth = initialColumnWidth
		t.samples = make([]columnSample, 1)
	}
	if to <= t.now {
		return
	}

	// Double the columns' width until the new time fits.
	for to >= t.columnStart(t.maxColumns) {
		t.columnWidth *= 2
		t.samples = mergeAdjacentPairs(t.samples, columnSample.mergedWithNext)
		for _, r := range t.rows {
			r.cells = mergeAdjacentPairs(r.cells, timelineCell.mergedWithNext)
		}
	}

	from := t.now
	t.now = to
	for i := len(t.samples) - 1; t.columnStart(i) <= to; i++ {
		if i == len(t.samples) {
			t.samples = append(t.samples, columnSample{})
		}
		s := &t.samples[i]
		s.slotTime += t.columnOverlapSince(i, from) * time.Duration(t.busySlots)
		s.timelineGauges = s.timelineGauges.mergedWithNext(t.gauges)
	}
}

// spreadRecordsOverColumns distributes a number of records evenly over the interval [from, t.now].
func (t *timeline) spreadRecordsOverColumns(records float64, from model.Time) {
	if last := len(t.samples) - 1; from >= t.columnStart(last) {
		t.samples[last].recordsRead += records
		return
	}
	rate := records / float64(t.now.Sub(from))
	for i := t.columnAt(from); i < len(t.samples); i++ {
		t.samples[i].recordsRead += rate * float64(t.columnOverlapSince(i, from))
	}
}

// addBatch counts a batch that has finished now.
func (t *timeline) addBatch(records int64, took time.Duration) {
	s := &t.samples[len(t.samples)-1]
	s.finishedBatches++
	s.batchRecords += records
	s.batchTime += took
}

// drawAttempt draws an attempt in a row, from the attempt's start to the current time. If the attempt has ended,
// drawAttempt leaves the last column free for the slot's next attempt.
func (t *timeline) drawAttempt(r *timelineRow, a *Attempt, outcome pb.SpanOutcome) {
	from := t.columnAt(a.startedAt)
	to := max(len(t.samples)-1, from+1)
	if outcome == pb.SpanOutcome_SPAN_OUTCOME_RUNNING {
		to = len(t.samples)
	}

	r.growToColumns(to)
	for i := from; i < to; i++ {
		c := &r.cells[i]
		c.stage = uint16(a.stage)
		c.worstOutcome = worseOutcome(c.worstOutcome, uint8(outcome))
		c.hasRetry = c.hasRetry || a.IsRetry
	}
	r.cells[from].attemptsStarted++
}

// buildTimeline returns the job's timeline as a message, including the running attempts. It draws them on a copy, so
// the history doesn't change. It returns nil before the first attempt.
func (h *History) buildTimeline(running []RunningAttempt, wantedSlots int, now model.Time, skew time.Duration) *pb.Timeline {
	t := h.liveTimeline
	if len(t.rows) == 0 {
		return nil
	}

	t.samples = slices.Clone(t.samples)
	t.rows = t.rows.clone()
	t.gauges.wantedSlots = float32(wantedSlots)
	t.advanceTo(now)
	for _, attempt := range running {
		row := slices.Index(h.liveTimeline.rows, attempt.timelineRow.survivingRowAfterMerges())
		t.drawAttempt(t.rows[row], attempt.Attempt, pb.SpanOutcome_SPAN_OUTCOME_RUNNING)
		t.spreadRecordsOverColumns(h.estimateUnreportedRecords(attempt.Attempt, now), attempt.recordsCountedAt)
	}

	msg := &pb.Timeline{Start: wallClockTimestamp(t.startedAt, skew), Width: durationpb.New(t.columnWidth)}
	for i, s := range t.samples {
		msg.Samples = append(msg.Samples, s.toProto(t.columnOverlapSince(i, t.startedAt)))
	}
	for _, r := range t.rows {
		msg.Rows = append(msg.Rows, &pb.TimelineRow{Worker: string(r.worker), Spans: r.toSpans()})
	}

	// If the last column is still too short for meaningful rates, reuse the rates of the previous column.
	if n := len(msg.Samples) - 1; n > 0 && t.columnOverlapSince(n, t.startedAt) < t.columnWidth/2 {
		last, previous := msg.Samples[n], msg.Samples[n-1]
		last.RecordsPerSecond = previous.RecordsPerSecond
		last.BusySlots = previous.BusySlots
		last.WantedSlots = max(float32(wantedSlots), previous.BusySlots)
	}
	return msg
}

// progressStallTimeout is how long an attempt may go without a progress report before the timeline assumes that it has
// stopped reading.
const progressStallTimeout = 5 * time.Second

// estimateUnreportedRecords estimates the records that an attempt has read since its last report. Without this
// estimate, every running job would seem to have just slowed down.
func (h *History) estimateUnreportedRecords(a *Attempt, now model.Time) float64 {
	records := a.recordsOnTimeline
	took := now.Sub(a.startedAt)
	// If the attempt has reported nothing yet, use the stage's average speed.
	if stage := h.job.Stages[a.stage]; a.recordsCountedAt == a.startedAt {
		records = stage.Counters.GetRecordsIn()
		took = stage.TotalBatchTime
	}

	sinceReport := now.Sub(a.recordsCountedAt)
	if took <= 0 || sinceReport > progressStallTimeout {
		return 0
	}
	return float64(records) * float64(sinceReport) / float64(took)
}

// toProto converts a column's sums to means and rates. The length is how much of the column's time has passed.
func (s columnSample) toProto(length time.Duration) *pb.JobSample {
	m := &pb.JobSample{
		Batches:      s.finishedBatches,
		DelayCount:   s.delays.count,
		LagSeconds:   s.lagSeconds,
		BatchRecords: s.streamBatchRecords,
		BatchSeconds: s.streamBatchSeconds,
		DelaySeconds: s.streamDelaySeconds,
	}

	if n := float32(s.finishedBatches); n > 0 {
		m.BatchRecords = float32(s.batchRecords) / n
		m.BatchSeconds = float32Seconds(s.batchTime) / n
	}
	if s.delays.count > 0 {
		m.DelaySeconds = float32Seconds(s.delays.mean())
	}
	if length > 0 {
		m.RecordsPerSecond = float32(s.recordsRead) / float32Seconds(length)
		m.BusySlots = float32Seconds(s.slotTime) / float32Seconds(length)
	}
	// A short job may use more slots than it asks a pool for, if they are free. Never show fewer wanted slots than
	// busy slots.
	m.WantedSlots = max(s.wantedSlots, m.BusySlots)
	return m
}

func wallClockTimestamp(at model.Time, skew time.Duration) *timestamppb.Timestamp {
	return timestamppb.New(time.Unix(0, int64(at.Add(skew))))
}
