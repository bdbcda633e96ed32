package page

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/tests/longtest"
)

func render(t *testing.T, f Frame, v View) string {
	t.Helper()
	html, err := Render(f, v)
	if err != nil {
		t.Fatal(err)
	}
	return string(html)
}

func TestFormatBadRecordCount_MarksEstimates(t *testing.T) {
	for all, want := range map[int64]string{20: "7", 21: "about 7"} {
		job := &pb.Job{Stats: &pb.JobStats{Counters: &pb.Counters{RecordsSkipped: all}}}
		if got := formatBadRecordCount(job, &pb.ErrorCount{BadRecords: 7}); got != want {
			t.Errorf("of %d: got %q, want %q", all, got, want)
		}
	}
}

// testListLengths holds the lengths that the test uses for the API's longest lists. Other lists get 3 entries.
var testListLengths = map[string]int{
	"Overview.attention": 20, "Overview.history": 120, "Overview.pools": 20, "WorkerList.workers": 100, "ListJobsResponse.jobs": JobsPerPage,
	"JobDetail.strip": 400, "JobDetail.stages": 100, "JobDetail.errors": 10, "StageStats.steps": 10,
	"Timeline.samples": 240, "Timeline.rows": 24, "TimelineRow.spans": 240,
	"JobStats.skipped": 20, "StreamStatus.partitions": 20, "StreamStatus.windows": 10,
}

// withAllFieldsSet sets every field of a message.
func withAllFieldsSet[M proto.Message](m M, text string) M {
	fillMessage(m.ProtoReflect(), text, 0)
	return m
}

func fillMessage(m protoreflect.Message, text string, index int) {
	for i := range m.Descriptor().Fields().Len() {
		field := m.Descriptor().Fields().Get(i)
		switch {
		case field.IsMap() || field.Name() == "repeat":
		case field.IsList():
			list := m.Mutable(field).List()
			for j := range max(3, testListLengths[strings.TrimPrefix(string(field.FullName()), "millrace.v1.")]) {
				list.Append(filledValue(field, list.NewElement(), text, j))
			}
		default:
			m.Set(field, filledValue(field, m.NewField(field), text, index))
		}
	}
}

func filledValue(field protoreflect.FieldDescriptor, zero protoreflect.Value, text string, index int) protoreflect.Value {
	switch v := zero.Interface().(type) {
	case protoreflect.Message:
		fillMessage(v, text, index)
	case string:
		if slices.Contains([]protoreflect.Name{"id", "job", "excluded_from", "unit", "kind"}, field.Name()) {
			return protoreflect.ValueOf("k3x9a-10000")
		}
		if field.Name() == "worker" || field.FullName() == "millrace.v1.Worker.name" {
			return protoreflect.ValueOf(fmt.Sprintf("%063d", index))
		}
		return protoreflect.ValueOf(fmt.Sprint(index, text, index))
	case uint32:
		if field.Name() == "to" {
			index++
		}
		return protoreflect.ValueOf(uint32(index + 1))
	case int64:
		return protoreflect.ValueOf(int64(1e9 + index))
	case float32:
		return protoreflect.ValueOf(float32(0.4))
	case bool:
		return protoreflect.ValueOf(field.Name() != "follows")
	case protoreflect.EnumNumber:
		return protoreflect.ValueOfEnum(1)
	}
	return zero
}

func TestRender_FullPagesAreSmallAndEscaped(t *testing.T) {
	longtest.Skip(t)
	for _, unit := range []string{"a", `"><img src=x>`, "or "} {
		text := strings.Repeat(unit, 5000/len(unit))
		detail, jobs, row := withAllFieldsSet(&pb.JobDetail{}, text), withAllFieldsSet(&pb.ListJobsResponse{}, text), slices.Repeat([]string{text}, 50)
		detail.Spec.Stages[0].Processor = &pb.Stage_Sql{Sql: text}
		frame := Frame{Root: "/" + strings.Repeat("k", 32) + "/", Overview: withAllFieldsSet(&pb.Overview{}, text)}
		for _, v := range []View{
			Home{Active: jobs, Ended: jobs},
			Cluster{Filter: Filter{Search: unit, State: unit}, Workers: withAllFieldsSet(&pb.WorkerList{}, text)},
			Worker{Detail: withAllFieldsSet(&pb.WorkerDetail{}, text)},
			BadRecords{Jobs: slices.Repeat([]*pb.JobDetail{detail}, BadRecordJobsPerPage)},
			Problem{Title: text, Text: text},
			Job{
				Detail: detail, Result: &Result{Columns: row, Rows: slices.Repeat([][]string{row}, 100), Note: text},
				Output: slices.Repeat([]*pb.LogEntry{{Text: text}}, 10),
			},
		} {
			html := render(t, frame, v)
			if len(html) >= 200_000 {
				t.Errorf("%T of %q has %d bytes", v, unit, len(html))
			}
			if strings.Contains(html, "<img") || strings.Contains(html, "ZgotmplZ") {
				t.Errorf("%T of %q is badly escaped", v, unit)
			}
		}
	}
}

func TestRender_PolicyAllowsOwnStyleAndScript(t *testing.T) {
	for _, v := range []View{Home{}, Cluster{}, Worker{Detail: &pb.WorkerDetail{Worker: &pb.Worker{}}}, BadRecords{Jobs: []*pb.JobDetail{{}}}, Problem{}, Job{Detail: &pb.JobDetail{Job: &pb.Job{}}, Result: &Result{}}} {
		html := render(t, Frame{Overview: &pb.Overview{}}, v)
		for start, end := range map[string]string{"<style>": "</style>", `<script type="module">`: "</script>"} {
			_, text, _ := strings.Cut(html, start)
			if text, _, _ = strings.Cut(text, end); !strings.Contains(ContentSecurityPolicy(), cspHash(text)) {
				t.Errorf("%T: the policy forbids %s", v, start)
			}
		}
	}
}

func TestRender_SavedReportHasNoLinksOrForms(t *testing.T) {
	job := Job{Detail: &pb.JobDetail{Job: &pb.Job{}, Changeable: true}, Output: []*pb.LogEntry{{Text: "x"}}}
	for _, saved := range []bool{false, true} {
		html := render(t, Frame{Root: "/secret/", IsSavedReport: saved, Overview: &pb.Overview{}}, job)
		for _, part := range []string{"secret", "<a ", "<form", "<button", "<script"} {
			if strings.Contains(html, part) == saved {
				t.Errorf("saved: %t, has %q: %[1]t", saved, part)
			}
		}
	}
}

func TestJobStatusSentence(t *testing.T) {
	stats := &pb.JobStats{PositionsDone: 62, PositionsTotal: 100, Elapsed: durationpb.New(200 * time.Second), Remaining: durationpb.New(170 * time.Second)}
	for want, job := range map[string]*pb.Job{
		"Running, 62% done, about 2 min 50 s left.": {State: pb.JobState_JOB_STATE_RUNNING},
		"Paused, 62% done, about 2 min 50 s left.":  {State: pb.JobState_JOB_STATE_RUNNING, Paused: true},
		"Failed after 3 min 20 s, 62% done.":        {State: pb.JobState_JOB_STATE_FAILED},
		"Cancelled after 3 min 20 s.":               {State: pb.JobState_JOB_STATE_CANCELLED, Follows: true},
		"Done in 3 min 20 s.":                       {State: pb.JobState_JOB_STATE_DONE},
	} {
		job.Stats = stats
		if got := jobStatusSentence(&pb.JobDetail{Job: job}); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestJobPage_ShowsStreamOutputAge(t *testing.T) {
	frame := Frame{Overview: &pb.Overview{Now: &timestamppb.Timestamp{Seconds: 1000}}}
	for want, visible := range map[string]*timestamppb.Timestamp{"Newest output: 17 s ago.": {Seconds: 983}, "no output yet": nil} {
		job := &pb.Job{State: pb.JobState_JOB_STATE_RUNNING, Follows: true, Stats: &pb.JobStats{Stream: &pb.StreamStatus{Visible: visible}}}
		if html := render(t, frame, Job{Detail: &pb.JobDetail{Job: job}}); !strings.Contains(html, want) {
			t.Errorf("the page lacks %q", want)
		}
	}
}

func TestClusterPage_SummarizesLargeFleet(t *testing.T) {
	for ready, isLarge := range map[uint32]bool{6: false, 7: true} {
		html := render(t, Frame{Root: "/"}, Cluster{Workers: &pb.WorkerList{
			Workers: []*pb.Worker{{Name: "w1"}}, Matching: ready + 4,
			StateCounts: []*pb.WorkerStateCount{
				{State: pb.WorkerState_WORKER_STATE_READY, Count: ready}, {State: pb.WorkerState_WORKER_STATE_SUSPECTED, Count: 4},
			},
		}})
		for text, want := range map[string]bool{
			fmt.Sprint(ready, " ready, 4 suspected."): isLarge, `class="compact"`: isLarge, "<dt>Slots": !isLarge,
			fmt.Sprint(">All ", ready+4, "<"): true, ">Suspected 4<": true, ">Dead 0<": true,
		} {
			if got := strings.Contains(html, text); got != want {
				t.Errorf("with %d workers, the page contains %q: %v, want %v", ready+4, text, got, want)
			}
		}
	}
}

func TestWorkerPages_ListFunctionsAsText(t *testing.T) {
	worker := &pb.Worker{Name: "w1", Processors: []string{"sql", "function:embed", "function:<img>"}}
	for _, v := range []View{Worker{Detail: &pb.WorkerDetail{Worker: worker}}, Cluster{Workers: &pb.WorkerList{Workers: []*pb.Worker{worker}}}} {
		if html := render(t, Frame{Root: "/"}, v); !strings.Contains(html, "<dt>Functions<dd>&lt;img&gt;,embed") {
			t.Errorf("%T lacks the functions: %s", v, html)
		}
	}
}

func TestWorkerPage_ListsExclusions(t *testing.T) {
	html := render(t, Frame{Root: "/"}, Worker{Detail: &pb.WorkerDetail{Worker: &pb.Worker{ExcludedJobs: 2}, ExcludedFrom: []string{"k-1"}}})
	if !strings.Contains(html, "excluded from 2 jobs") || !strings.Contains(html, `href="/jobs/k-1"`) {
		t.Errorf("got %s", html)
	}
}

func TestJobPage_ShowsHangingJobAsSlow(t *testing.T) {
	stats := &pb.JobStats{BatchesDone: 3, Reasons: []*pb.SlowReason{{Kind: "straggler"}}}
	d := &pb.JobDetail{
		Job:      &pb.Job{State: pb.JobState_JOB_STATE_RUNNING, Stats: stats},
		Timeline: &pb.Timeline{Samples: []*pb.JobSample{{RecordsPerSecond: 9}, {}, {}}},
	}
	if got := jobStatusSentence(d) + " " + formatSpeedAndTimeLeft(d.Job); got != "Running. slow" {
		t.Errorf("got %q", got)
	}
	if line := jobCharts(d)[1].Line; !strings.HasSuffix(line, " 600,100") {
		t.Errorf("the speed doesn't fall to zero: %s", line)
	}
}

func TestJobPage_ChartsStreamBatchTargets(t *testing.T) {
	stream := &pb.StreamStatus{WantedRecords: 64, WantedDelay: durationpb.New(5 * time.Second)}
	charts := jobCharts(&pb.JobDetail{
		Job:      &pb.Job{State: pb.JobState_JOB_STATE_RUNNING, Follows: true, Stats: &pb.JobStats{Stream: stream}},
		Timeline: &pb.Timeline{Samples: []*pb.JobSample{{BatchRecords: 10, DelaySeconds: 4}}},
	})
	for i, want := range map[int]string{1: "10 records, 64 wanted", 3: formatSeconds(4) + " between batches, " + formatSeconds(5) + " wanted"} {
		if c := charts[i]; c.Value+" "+c.Note != want || c.Limit == "" {
			t.Errorf("got %+v, want %q and a line", c, want)
		}
	}
}

// A delay is counted when a batch starts, which is usually in another sample than the one in which it finishes.
func TestJobPage_ChartsDelayOfStartedBatches(t *testing.T) {
	charts := jobCharts(&pb.JobDetail{
		Job:      &pb.Job{Stats: &pb.JobStats{BatchesDone: 2}},
		Timeline: &pb.Timeline{Samples: []*pb.JobSample{{Batches: 1}, {DelayCount: 1, DelaySeconds: 0.5}, {Batches: 1}}},
	})
	if got := charts[2].Top; got != "500 ms" {
		t.Errorf("the line is at %s, want 500 ms", got)
	}
}

func TestJobPage_ChartsSizeOfLongBatchFromStart(t *testing.T) {
	charts := jobCharts(&pb.JobDetail{
		Job:      &pb.Job{Stats: &pb.JobStats{BatchesDone: 1}},
		Timeline: &pb.Timeline{Samples: []*pb.JobSample{{}, {}, {Batches: 1, BatchRecords: 5}}},
	})
	if got, want := charts[0].Line, "0,0 500,0 600,0"; got != want {
		t.Errorf("got the line %s, want %s", got, want)
	}
}

func TestTimeline_CompressesLongIdleGap(t *testing.T) {
	for resumed, want := range map[uint32]barSegments{95: {{0, 49}, {70, 119}}, 20: {{0, 47}, {200, 997}}} {
		line := buildTimeline(&pb.JobDetail{Timeline: &pb.Timeline{
			Width: durationpb.New(time.Second), Samples: make([]*pb.JobSample, 100),
			Rows: []*pb.TimelineRow{{Spans: []*pb.Span{{To: 5}, {From: resumed, To: 100}}}},
		}})
		if got := *line.Workers[0].Rows[0]["s0"]; !slices.Equal(got, want) {
			t.Errorf("resumed at %d: got %v, want %v", resumed, got, want)
		}
	}
}

func TestProgressStrip_ShowsTinyRunningBatch(t *testing.T) {
	s := limitScale(100).buildProgressStrip([]*pb.StripCell{{Done: 1}, {Done: 0.999, Running: 0.001}, {}, {}})
	if !slices.Equal(s.Done, barSegments{{0, 19}}) || !slices.Equal(s.Running, barSegments{{19, 20}}) || len(s.Tips) != 3 {
		t.Errorf("got %+v", s)
	}
}

func TestPlanGraph_PlacesJoinInputsSideBySide(t *testing.T) {
	g := limitScale(100).buildPlanGraph([]*pb.StageStats{
		{Index: 1, SlotTime: durationpb.New(1)}, {Index: 2, SlotTime: durationpb.New(2)}, {Index: 3, Reads: []uint32{1, 2}},
	})
	left, right, join := g.Nodes[0], g.Nodes[1], g.Nodes[2]
	if left.Y != right.Y || left.X+g.NodeWidth >= right.X || join.Y <= right.Y+right.Height {
		t.Errorf("got %+v, %+v and %+v", left, right, join)
	}
	if len(g.Edges) != 2 || left.Slowest || !right.Slowest {
		t.Errorf("got the edges %q between %+v and %+v", g.Edges, left, right)
	}
}

func TestFormatJobYAML_RoundTrips(t *testing.T) {
	want, err := jobspec.ParseJob([]byte(`{"name": "yes", "retries": 0, "start_after": "1m30s", "weight": 0.5, "worker_labels": {"a": "1", "b": "x"},
		"source": {"files": ["*.csv", "é: #"], "since": "7d", "format": "csv", "csv": {"header": false, "delimiter": "\t"}},
		"limits": {"max_bad": "1%", "rate": "5/m", "max_memory_bytes": 500000000}, "follow": {"late": "1m"}, "sink": {"files": {"folder": "o", "append": true}},
		"stages": [{"name": "one", "sql": "SELECT \"a\\b\"\nFROM input"}, {"command": "cat", "command_options": {"ok_exit": [0, 1]}}]}`), "job.json")
	if err != nil {
		t.Fatal(err)
	}
	if got, err := jobspec.ParseJob([]byte(formatJobYAML(want)), "job.yaml"); err != nil || !proto.Equal(got, want) {
		t.Errorf("got %v, %v from\n%s", got, err, formatJobYAML(want))
	}
}
