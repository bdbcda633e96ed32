package bottleneck

import (
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Some signs of slowness depend on scheduling. They are tested in the ledger's test script reasons.txt, not here.

func joinReasonKinds(reasons []*pb.SlowReason) string {
	var kinds []string
	for _, r := range reasons {
		kinds = append(kinds, r.Kind)
	}
	return strings.Join(kinds, " ")
}

func TestDetectors_DiagnoseStagesWithManyBatches(t *testing.T) {
	const files, ms = 1000, time.Millisecond
	for name, c := range map[string]struct {
		cut   *workpb.CutPolicy
		bytes int64
		// onA and onB are the durations of a batch on the workers a and b. The last batch runs on b, and has its
		// own duration.
		onA, onB, last time.Duration
		want           string
	}{
		"quick batches of our choice": {nil, 1e6, 40 * ms, 40 * ms, 40 * ms, ""},
		"a quick batch for each file": {&workpb.CutPolicy{MaxFiles: 1}, 1e3, 10 * ms, 10 * ms, 10 * ms, "small_batches"},
		"small files":                 {nil, 1e3, 10 * ms, 10 * ms, 10 * ms, "small_files"},
		"much work on small files":    {nil, 1e3, 100 * ms, 100 * ms, 100 * ms, ""},
		"an older machine":            {nil, 1e6, 100 * ms, 190 * ms, 190 * ms, ""},
		"a slow machine":              {nil, 1e6, 100 * ms, 210 * ms, 210 * ms, "slow_worker"},
		"one slow record":             {nil, 1e6, 100 * ms, 100 * ms, time.Hour, "straggler"},
	} {
		file := &workpb.Fragment{Path: "f", Extent: c.bytes, SizeBytes: c.bytes}
		p := &workpb.Plan{Fragments: slices.Repeat([]*workpb.Fragment{file}, files), Stages: []*workpb.StagePlan{{Cut: c.cut}}}
		s := StageMetrics{Plan: p, StageNumber: 1, Layout: batching.NewScanLayout(p, p.Stages[0]), AvailableSlots: 2}
		s.SetWaitState(0, NotWaiting, 2)
		for i := range int64(files) {
			b := BatchSample{Worker: "a", From: model.Position(i * c.bytes), To: model.Position((i + 1) * c.bytes), WorkTime: c.onA}
			if i == files-1 {
				b.Worker, b.WorkTime = "b", c.last
			} else if i%2 == 1 {
				b.Worker, b.WorkTime = "b", c.onB
			}
			s.RecordOutcomeTimes(&workpb.Outcome{Elapsed: durationpb.New(b.WorkTime)})
			s.RecordFinishedBatch(b)
		}
		if got := (Findings{}).WithStageFindings(s, LiveStatus{Now: model.Time(s.attemptTime / 2)}).TopReasons(s.attemptTime / 2); joinReasonKinds(got) != c.want {
			t.Errorf("%s: got %v, want %q", name, got, c.want)
		}
	}
}

func TestSlowNetwork_IsReportedInsteadOfSlowWorker(t *testing.T) {
	for name, c := range map[string]struct {
		// onB is the duration of a batch on worker b, and networkWaitOnB is the part of it spent waiting for the
		// network. A batch on worker a takes one second.
		onB, networkWaitOnB time.Duration
		want                string
	}{
		"a slow machine":            {9 * time.Second, 0, "slow_worker"},
		"a slow machine, some link": {9 * time.Second, time.Second, "slow_worker"},
		"an unfair link":            {9 * time.Second, 8 * time.Second, "link"},
		"a link below the limit":    {2500 * time.Millisecond, 1500 * time.Millisecond, ""},
	} {
		s := StageMetrics{Plan: &workpb.Plan{Stages: []*workpb.StagePlan{{}}}, StageNumber: 1, AvailableSlots: 2}
		s.SetWaitState(0, NotWaiting, 2)
		for range 10 {
			s.RecordOutcomeTimes(&workpb.Outcome{Elapsed: durationpb.New(time.Second)})
			s.RecordFinishedBatch(BatchSample{Worker: "a", To: 1, WorkTime: time.Second})
			s.RecordOutcomeTimes(&workpb.Outcome{Elapsed: durationpb.New(c.onB), NetworkWait: &workpb.NetworkWait{Time: durationpb.New(c.networkWaitOnB), Link: workpb.Link_LINK_STORE}})
			s.RecordFinishedBatch(BatchSample{Worker: "b", To: 1, WorkTime: c.onB - c.networkWaitOnB})
		}
		if got := (Findings{}).WithStageFindings(s, LiveStatus{Now: model.Time(s.attemptTime / 2)}).TopReasons(s.attemptTime / 2); joinReasonKinds(got) != c.want {
			t.Errorf("%s: got %v, want %q", name, got, c.want)
		}
	}
}

func TestSlowNetwork_DistinguishesWorkerLinkFromSharedLink(t *testing.T) {
	for onB, want := range map[time.Duration]string{3 * time.Second: "the link to the store", 30 * time.Second: "the link to worker b took 15 times"} {
		s := StageMetrics{Plan: &workpb.Plan{Stages: []*workpb.StagePlan{{}}}, StageNumber: 1, AvailableSlots: 2}
		s.SetWaitState(0, NotWaiting, 2)
		for _, b := range []BatchSample{{Worker: "a", To: 1, NetworkWaitTime: 2 * time.Second}, {Worker: "b", To: 1, NetworkWaitTime: onB}} {
			s.RecordOutcomeTimes(&workpb.Outcome{Elapsed: durationpb.New(b.NetworkWaitTime), NetworkWait: &workpb.NetworkWait{Time: durationpb.New(b.NetworkWaitTime), Link: workpb.Link_LINK_STORE}})
			s.RecordFinishedBatch(b)
		}
		if got := (Findings{}).WithStageFindings(s, LiveStatus{Now: model.Time(onB)}).TopReasons(onB); len(got) != 1 || !strings.Contains(got[0].Finding, want) {
			t.Errorf("got %v, want %q", got, want)
		}
	}
}

func TestSlowNetwork_DistinguishesOneHostFromAllHosts(t *testing.T) {
	// Each word is a batch: its host, the shuffle server for which it has waited longest, and the tenths of its wait
	// for that shuffle server.
	for batches, want := range map[string]string{
		"ac9 bc9 ca5":                     "the link of host c.",
		"ah7 bh7 ch7 dh7 eh7 fh7 gh7 ha2": "the link of host h.",
		"ab4 ac4 ad4":                     "the link of host a.",
		"ab9 ba9":                         "the links between workers",
		"ac6 bc6 ca5":                     "the links between workers",
		"ad4 bd4 cd4 da4":                 "the links between workers",
	} {
		s := StageMetrics{Plan: &workpb.Plan{Stages: []*workpb.StagePlan{{}}}, StageNumber: 1, AvailableSlots: 8}
		s.SetWaitState(0, NotWaiting, 8)
		for b := range strings.FieldsSeq(batches) {
			whole, part := durationpb.New(10*time.Second), durationpb.New(time.Duration(b[2]-'0')*time.Second)
			wait := &workpb.NetworkWait{Time: whole, Link: workpb.Link_LINK_WORKER, ShuffleServerTime: part}
			s.RecordOutcomeTimes(&workpb.Outcome{Elapsed: whole, NetworkWait: wait})
			s.RecordShuffleFetch(b[:1], b[1:2], wait)
		}
		if got := (Findings{}).WithStageFindings(s, LiveStatus{Now: model.Time(10 * time.Second)}).TopReasons(0); len(got) != 1 || !strings.Contains(got[0].Finding, want) {
			t.Errorf("%s: got %v, want %q", batches, got, want)
		}
	}
}

func TestSlowNetwork_HidesSymptomsThatCostLessTime(t *testing.T) {
	var all Findings
	for i, kind := range []string{"skew", "no_slot", "slow_worker", "link", "retries"} {
		all = all.add(kind, finding{timeLost: time.Duration(i+1) * 10 * time.Second})
	}
	if got := joinReasonKinds(all.TopReasons(0)); got != "retries link skew" {
		t.Errorf("got %q", got)
	}
}

func TestSlowNetwork_EveryLinkHasNameAndAdvice(t *testing.T) {
	for link, name := range workpb.Link_name {
		if link > 0 && (int(link) >= len(networkLinkDescriptions) || networkLinkDescriptions[link].name == "" || networkLinkDescriptions[link].advice == "") {
			t.Errorf("%s has no row in networkLinkDescriptions", name)
		}
	}
}

func TestDetectors_FindKeySkewAmongFewBatches(t *testing.T) {
	read := &workpb.StageRead{Mode: workpb.ReadMode_READ_MODE_HASH, Key: "user"}
	p := &workpb.Plan{Stages: []*workpb.StagePlan{{Input: workpb.StageInput_STAGE_INPUT_PARTITIONS, Reads: []*workpb.StageRead{read}}}}
	for want, records := range map[string][]int64{"skew": {5000, 0, 2500, 2500}, "": {3100, 2300, 2300, 2300}} {
		s := StageMetrics{Plan: p, StageNumber: 1, AvailableSlots: len(records)}
		s.timeLostByReason[WaitForLastBatches] = 3 * time.Second
		for i, n := range records {
			s.RecordFinishedBatch(BatchSample{From: model.Position(i), To: model.Position(i + 1), Records: n, WorkTime: time.Duration(n) * time.Millisecond})
		}
		if got := (Findings{}).WithStageFindings(s, LiveStatus{}).TopReasons(0); joinReasonKinds(got) != want {
			t.Errorf("%v: got %v, want %q", records, got, want)
		}
	}
}

func TestDetectors_FindStreamLagAndLaggingWatermark(t *testing.T) {
	s := StageMetrics{Plan: &workpb.Plan{Stages: []*workpb.StagePlan{{Cut: &workpb.CutPolicy{Serial: true}}}}, StageNumber: 1}
	for want, c := range map[string]struct{ lag, gap int64 }{"": {2, 59}, "stream_lag": {9, 0}, "watermark stream_lag": {9, 60}} {
		status := &pb.StreamStatus{
			Lag: &durationpb.Duration{Seconds: c.lag}, Target: durationpb.New(time.Second), HeldBackBy: "a",
			Partitions: []*pb.StreamPartition{{Name: "a", EventTime: &timestamppb.Timestamp{}}, {Name: "b", EventTime: &timestamppb.Timestamp{Seconds: c.gap}}},
		}
		if got := (Findings{}).WithStageFindings(s, LiveStatus{StreamStatus: status}).TopReasons(0); joinReasonKinds(got) != want {
			t.Errorf("got %v, want %q", got, want)
		}
	}
}

func TestStreamLagAdvice_NamesLimitingComponent(t *testing.T) {
	for want, status := range map[string]*pb.StreamStatus{
		"Add workers": {Limit: pb.StreamLimit_STREAM_LIMIT_STEPS, Executors: 2, WantedSlots: 4},
		"--rate":      {Limit: pb.StreamLimit_STREAM_LIMIT_STEPS, Executors: 4, WantedSlots: 4},
		"The sink":    {Limit: pb.StreamLimit_STREAM_LIMIT_SINK, Executors: 2, WantedSlots: 4},
	} {
		if got := streamLagAdvice(status); !strings.Contains(got, want) {
			t.Errorf("%v: got %q, want %q in it", status, got, want)
		}
	}
}

func TestTopReasons_ReturnsOnlyCostliestFindings(t *testing.T) {
	var all Findings
	for i, kind := range []string{"a", "b", "a", "c", "b", "d"} { // total costs: a 40 s, b 70 s, c 40 s, d 60 s
		all = all.add(kind, finding{timeLost: time.Duration(i+1) * 10 * time.Second})
	}
	for elapsed, want := range map[time.Duration]string{time.Minute: "b d a", 15 * time.Minute: "b d", time.Hour: ""} {
		if got := joinReasonKinds(all.TopReasons(elapsed)); got != want {
			t.Errorf("after %v: got %q, want %q", elapsed, got, want)
		}
	}
}

func TestDetectors_AreAllDocumented(t *testing.T) {
	page, err := os.ReadFile("../../../../docs/reference/monitoring.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, sign := range detectors {
		if !strings.Contains(string(page), "| `"+sign.kind+"` |") {
			t.Errorf("the reference lacks %s", sign.kind)
		}
	}
}
