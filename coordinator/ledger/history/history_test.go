package history

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

const (
	oneSecond  = model.Time(time.Second)
	spanDone   = pb.SpanOutcome_SPAN_OUTCOME_DONE
	spanFailed = pb.SpanOutcome_SPAN_OUTCOME_FAILED
)

var queryStep = &workpb.Step{Processor: &workpb.Step_Sql{Sql: &workpb.SqlStep{Query: "SELECT __k0 FROM batch"}}}

// newScanHistory returns the history of a job with one stage.
func newScanHistory(width int64) *History {
	return New(&state.Job{
		Plan:   &workpb.Plan{Stages: []*workpb.StagePlan{{Steps: []*workpb.Step{queryStep}}}},
		Stages: []*state.Stage{{}, {PositionCount: model.Position(width), ProgressWeight: width}},
	}, MaxTimelineColumns)
}

func approxEqual(got, want float32) bool { return math.Abs(float64(got/want-1)) < 0.001 }

// Each of 1,000 workers finishes a batch of 7 records every second, and one attempt fails.
func TestTimeline_StaysBoundedAndAccurateAtScale(t *testing.T) {
	longtest.Skip(t)
	const workers = 1000
	batches := longtest.Size(200_000, 10_000_000)
	c, at := newScanHistory(int64(batches)), model.Time(0)
	o := &workpb.Outcome{
		Kind: model.KindProcess, Range: &pb.Range{Stage: 1}, Counters: &pb.Counters{RecordsIn: 7},
		Elapsed: durationpb.New(time.Second), StepTimes: []*durationpb.Duration{durationpb.New(time.Millisecond)},
	}
	var names [workers]model.WorkerID
	var attempts [workers]Attempt
	for i := range batches + workers {
		at += oneSecond / workers
		w, how := i%workers, spanDone
		if i == batches/2 {
			how = spanFailed
		}
		if a := &attempts[w]; a.HasBegun() {
			c.RecordProgress(a, 7, at)
			c.EndAttempt(a, how, at)
			c.RecordBatchDone(o, names[w], at)
		} else {
			names[w] = model.WorkerID(fmt.Sprint("w", w))
		}
		if i < batches {
			attempts[w] = c.BeginAttempt(names[w], 1, 1, at)
			c.RecordInputBatchStart(at)
		}
	}
	d := c.BuildJobDetail(nil, 0, at, 0)
	samples, rows := d.Timeline.Samples, d.Timeline.Rows
	if len(samples) > 240 || len(rows) != 24 || proto.Size(d) > 20_000 {
		t.Fatalf("got %d columns, %d rows and %d bytes", len(samples), len(rows), proto.Size(d))
	}
	var sampled, drawn, red int
	for _, s := range samples {
		sampled += int(s.Batches)
	}
	for _, r := range rows {
		for _, s := range r.Spans {
			if drawn += int(s.Attempts); s.Outcome == spanFailed {
				red += int(s.To - s.From)
			}
		}
	}
	if sampled != batches || drawn != batches || red != 1 {
		t.Errorf("got %d batches in samples, %d in spans, and %d failed cells; want %d and 1", sampled, drawn, red, batches)
	}
	for _, s := range samples[2 : len(samples)-3] {
		got := []float32{s.BusySlots, s.RecordsPerSecond, s.BatchRecords, s.BatchSeconds, s.DelaySeconds}
		if want := []float32{1000, 7000, 7, 1, 0.001}; !slices.EqualFunc(got, want, approxEqual) {
			t.Fatalf("a sample has %v, want %v", got, want)
		}
	}
	if s := d.Stages[0]; s.SlotTime.Seconds != int64(batches) || s.Steps[0].Time.Seconds != int64(batches/1000) {
		t.Errorf("the stage has %v", s)
	}
}

func TestTimeline_DividesRowsAmongWorkers(t *testing.T) {
	for _, test := range []struct{ workers, slots, rowsOfFirst, named int }{{2, 4, 4, 8}, {1, 64, 24, 24}, {3, 32, 8, 24}, {24, 4, 1, 24}, {25, 4, 1, 23}} {
		c := newScanHistory(1)
		var running []RunningAttempt
		for i := range test.workers * test.slots {
			a := c.BeginAttempt(model.WorkerID(fmt.Sprint(i/test.slots)), 1, 1, 0)
			running = append(running, RunningAttempt{Attempt: &a})
		}
		rows, count, attempts := c.BuildJobDetail(running, 0, oneSecond, 0).Timeline.Rows, map[string]int{}, 0
		for _, r := range rows {
			count[r.Worker]++
			attempts += int(r.Spans[0].Attempts)
		}
		if count["0"] != test.rowsOfFirst || len(rows)-count[""] != test.named || attempts != len(running) {
			t.Errorf("%+v: got rows %v with %d attempts", test, count, attempts)
		}
	}
}

func TestTimeline_KeepsLargestStreamLag(t *testing.T) {
	c := newScanHistory(1)
	a := c.BeginAttempt("w", 1, 1, 0)
	for i, lag := range []time.Duration{1, 9, 2} {
		status := &pb.StreamStatus{Lag: durationpb.New(lag * time.Second)}
		c.RecordStreamStatus(&a, status, &workpb.StreamBatches{Records: 5}, model.Time(i)*oneSecond)
	}
	s := c.BuildJobDetail(nil, 0, 3600*oneSecond, 0).Timeline.Samples
	if s[0].LagSeconds != 9 || s[1].LagSeconds != 2 || s[1].BatchRecords != 5 {
		t.Errorf("the first samples are %v", s[:2])
	}
}

func TestErrorCounts_FindsFrequentErrorAmongRareOnes(t *testing.T) {
	c := newScanHistory(1)
	for i := range 300 {
		c.RecordFailure(nil, strings.Repeat("x", i+1), oneSecond)
		if i >= 200 {
			c.RecordFailure(nil, fmt.Sprintf(`/in/a.csv, byte %d: "a %s" isn't a number`, i, strings.Repeat("y", i)), oneSecond)
		}
	}
	got := c.BuildJobDetail(nil, 0, oneSecond, 0).Errors
	if len(got) != 10 || got[0].Failures != 100 || !strings.Contains(got[0].Message, "byte 299") {
		t.Errorf("got %d errors, the first is %v", len(got), got[0])
	}
}

func TestErrorCounts_DistinguishesErrorCodes(t *testing.T) {
	for _, form := range []string{"sh exited with status %d", "HTTP Error %d: no", "Error code: %d - no", "got HTTP %d"} {
		c := newScanHistory(1)
		for i, code := range []int{429, 429, 404} {
			c.RecordFailure(nil, fmt.Sprintf("line %d: "+form, i, code), oneSecond)
		}
		if got, n := c.MostFrequentFailure(); n != 2 || !strings.Contains(got, "429") {
			t.Errorf("got %q %d times, want 429 twice", got, n)
		}
	}
}

func TestProgressStrip_RedactsFileNames(t *testing.T) {
	c := newScanHistory(4000)
	c.job.Plan.Fragments = []*workpb.Fragment{{Name: "a.csv", Extent: 1000}, {Path: "https://me:secret@host/b.csv?sig=secret", Extent: 3000}}
	strip := c.buildProgressStrip(nil, 0)
	if a, b := strip[99].File, strip[100].File; a != "a.csv" || b != "https://host/b.csv" {
		t.Errorf("got %q and %q", a, b)
	}
}

func TestProgressStrip_LimitsStoredBadRecordRanges(t *testing.T) {
	c := newScanHistory(1_000_000)
	for at := model.Position(0); at < 1_000_000; at += 100 {
		c.MarkBadRecords(1, at, at+1)
	}
	if n := len(c.stages[1].badRecordPositions.List); n > 2*maxStripCells {
		t.Errorf("got %d marks", n)
	}
}

func TestStageDisplayName_UsesUserNamesOrMainStep(t *testing.T) {
	program := &workpb.Step{Processor: &workpb.Step_Command{Command: &workpb.CommandStep{Argv: []string{"/bin/curl", "secret"}}}}
	p := &workpb.Plan{Stages: []*workpb.StagePlan{
		{Name: "1", Steps: []*workpb.Step{queryStep, program}}, {Name: "2", Steps: []*workpb.Step{queryStep}},
		{Name: "revenue"}, {Name: "revenue", Input: workpb.StageInput_STAGE_INPUT_COLLECT},
	}}
	for i, want := range []string{"curl", "query", "revenue", "revenue (merge)"} {
		if got := stageDisplayName(p, i+1); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestItemTable_LimitsRowsButCountsAllItems(t *testing.T) {
	const each = 1500
	for errorBytes, wantRows := range map[int]int{10: 1000, 400: 500} {
		c := newScanHistory(3 * each)
		c.job.Plan.Stages[0].Calls, c.job.Stages[1].Counters = &workpb.CallTraits{}, &pb.Counters{RecordsSkipped: each}
		for i := range int64(3 * each) {
			call := &pb.Item{State: itemDone, Attempts: 1, Time: durationpb.New(time.Duration(i * 7 % each))}
			o := &workpb.Outcome{Kind: model.KindProcess, Range: &pb.Range{Stage: 1, From: i, To: i + 1}, Counters: &pb.Counters{RecordsIn: 1}, NotableCalls: []*pb.Item{call}}
			switch i / each {
			case 1:
				call.State, call.Attempts, o.RecoveredRecords = itemRetried, 2, 1
			case 2:
				call.State, call.Error, o.Counters.RecordsSkipped = itemFailed, strings.Repeat("x", errorBytes), 1
			}
			if c.RecordBatchDone(o, "w1", 0); i == each-1 {
				if rows := c.buildItemTable(nil, 0).Rows; len(rows) != 50 || rows[49].Time.Nanos != each-50 {
					t.Errorf("the slowest items are %v", rows)
				}
			}
		}
		table, all := c.buildItemTable(nil, 0), map[pb.ItemState]int64{}
		for _, row := range table.Rows {
			all[row.State]++
		}
		if len(table.Rows) > 1000 || all[itemFailed] != int64(wantRows) {
			t.Errorf("got the rows %v, want %d failed ones", all, wantRows)
		}
		for _, rest := range table.Unlisted {
			all[rest.State] += rest.Items
		}
		if all[itemFailed] != each || all[itemRetried] != each || all[itemDone] != each {
			t.Errorf("counted %v, want %d of each", all, each)
		}
	}
}
