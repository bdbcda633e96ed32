package wire

import (
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

func TestSettingsFromSpec(t *testing.T) {
	spec := &pb.JobSpec{
		Priority: 5, Retries: proto.Uint32(0), Weight: proto.Float64(2.5), StartAfter: durationpb.New(time.Second),
		WorkerLabels: map[string]string{"b": "2", "a": "1"},
		Limits: &pb.Limits{
			Concurrency: 3, Deadline: durationpb.New(time.Hour), BatchTimeout: durationpb.New(time.Minute),
			MaxBad: jobspec.NewBadRecordCountLimit(9), RetryBudget: 11,
		},
		Stages: []*pb.Stage{
			{Processor: &pb.Stage_Function{Function: "f"}},
			{Processor: &pb.Stage_Sql{Sql: "x"}},
			{Processor: &pb.Stage_Sql{Sql: "y"}},
			{Processor: &pb.Stage_Command{Command: "'my cat' -n"}},
			{Processor: &pb.Stage_Command{Command: "a | b"}, CommandOptions: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH}},
		},
	}
	s := SettingsFromSpec(spec)
	if s.Priority != 5 || s.MaxAttempts != 1 || s.Weight != 2.5 || s.StartAfter.AsDuration() != time.Second || s.Limits.GetConcurrency() != 3 ||
		s.Limits.GetDeadline().AsDuration() != time.Hour || s.Limits.GetBatchTimeout().AsDuration() != time.Minute || s.MaxBad.MaxRecords != 9 || s.Limits.GetRetryBudget() != 11 {
		t.Errorf("the settings are %+v", s)
	}
	if len(s.RequiredLabels) != 2 || s.RequiredLabels["a"] != "1" {
		t.Errorf("the labels are %v", s.RequiredLabels)
	}
	if strings.Join(s.PlanningProcessors, "|") != "command:/bin/sh|command:my cat|function:f|sql" {
		t.Errorf("planning requires %q", s.PlanningProcessors)
	}
	if d := SettingsFromSpec(&pb.JobSpec{}); d.MaxAttempts != 0 || d.Weight != 0 {
		t.Errorf("the defaults are %+v", d)
	}
}

func TestSanitizeOutcome_UnknownPlanEnumIsFatal(t *testing.T) {
	for name, change := range map[string]func(*workpb.Plan){
		"unit":   func(p *workpb.Plan) { p.Fragments[0].Unit = 257 },
		"input":  func(p *workpb.Plan) { p.Stages[0].Input = 257 },
		"output": func(p *workpb.Plan) { p.Stages[0].Output = 77 },
		"rule":   func(p *workpb.Plan) { p.Stages[0].Cut.Rule = -1 },
	} {
		p := validPlan()
		change(p)
		o := sanitizedOutcome(&workpb.Outcome{Kind: pb.LeaseKind_LEASE_KIND_PLAN, Class: pb.OutcomeClass_OUTCOME_CLASS_DONE, Plan: p})
		if o.Class != model.ClassFatal || o.Plan != nil || !strings.Contains(o.Failure.GetMessage(), "newer") {
			t.Errorf("%s: got %+v, want a fatal outcome without a plan", name, o)
		}
	}
}

func sanitizedOutcome(o *workpb.Outcome) *workpb.Outcome {
	sanitizeOutcome(o, "w")
	return o
}

func validPlan() *workpb.Plan {
	return &workpb.Plan{
		Fragments: []*workpb.Fragment{
			{Path: "/a", Extent: 1, Whole: true, Compression: pb.Compression_COMPRESSION_GZIP, Records: -1},
			{Path: "/b/c", Extent: 10, SizeBytes: 10, Unit: workpb.Unit_UNIT_BYTES, Cuts: []int64{3, 7}, Records: 3},
		},
		Stages: []*workpb.StagePlan{
			{
				Name: "one", Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_ARROW,
				Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_BYTES, Size: 4, MaxFiles: 2, WholeFiles: true}, Requires: []string{"sql"},
			},
			{Name: "two", Input: workpb.StageInput_STAGE_INPUT_COLLECT, Output: workpb.OutputKind_OUTPUT_KIND_FILES},
		},
		Format: pb.Format_FORMAT_CSV, Columns: []*workpb.Column{{Name: "a", Type: "BIGINT"}}, Notes: []*pb.Note{{Text: "n"}},
	}
}

func TestJobRevision_ResetsNoAsyncFunctionsFlag(t *testing.T) {
	spec := &pb.JobSpec{Source: &pb.Source{}}
	submitted := BuildSubmittedEvent(&pb.SubmitJobRequest{Spec: spec}, &workpb.ClientOptions{NoAsyncFunctions: true}, "ann").Settings
	if revised, _ := BuildJobRevision(submitted, spec, nil); !submitted.NoAsyncFunctions || revised.Settings.NoAsyncFunctions {
		t.Errorf("got %v and then %v, want true and then false", submitted.NoAsyncFunctions, revised.Settings.NoAsyncFunctions)
	}
}

func TestSessionRequest_YieldsEventsInFixedOrder(t *testing.T) {
	events := EventsFromSessionRequest("w", 3, &workpb.SessionRequest{
		Credit:     &workpb.Credit{Leases: 2, MaxPrefetchDuration: durationpb.New(time.Second)},
		Outcomes:   []*workpb.Outcome{{Class: 99}, {Class: pb.OutcomeClass_OUTCOME_CLASS_DONE}},
		Heartbeat:  &workpb.Heartbeat{Sequence: 4, Progress: []*workpb.Progress{{Fence: &workpb.Fence{LeaseNumber: 5}}}},
		IsDraining: true,
	})
	if len(events) != 4 {
		t.Fatalf("got %+v, want 4 events", events)
	}
	if h, ok := events[0].(ledger.HeartbeatReceived); !ok || h.Sequence != 4 || h.Worker != "w" || h.Session != 3 || h.Progress[0].Fence.LeaseNumber != 5 {
		t.Errorf("event 0: got %+v, want the heartbeat", events[0])
	}
	if _, ok := events[1].(ledger.WorkerDrainStarted); !ok {
		t.Errorf("event 1: got %+v, want the drain", events[1])
	}
	if o, ok := events[2].(ledger.OutcomesReported); !ok || len(o.Outcomes) != 2 || o.Outcomes[0].Class != model.ClassRetryable {
		t.Errorf("event 2: got %+v, want a retryable outcome for the unknown class", events[2])
	}
	if c, ok := events[3].(ledger.CreditGranted); !ok || c.Leases != 2 || c.MaxPrefetchDuration != time.Second {
		t.Errorf("event 3: got %+v, want the credit", events[3])
	}
}

func TestSanitizeOutcome_ValidatesOutput(t *testing.T) {
	r, f := &pb.Range{Job: 1, Stage: 1, To: 5}, &workpb.Fence{LogId: 1, Term: 2, LeaseNumber: 3}
	one := jobdata.AppendFrame(jobdata.AppendFrame(nil, []byte("x")))
	for name, c := range map[string]struct {
		output *workpb.Output
		want   *workpb.Output
		valid  bool
	}{
		"nothing":                {nil, nil, true},
		"an empty output":        {&workpb.Output{Kind: 1, BatchCount: 1}, nil, true},
		"an inline output":       {&workpb.Output{Kind: 1, Records: -1, InlineData: one}, &workpb.Output{Kind: 1, BatchCount: 1, InlineData: one}, true},
		"two inline outputs":     {&workpb.Output{InlineData: append(one, one...)}, &workpb.Output{BatchCount: 2, InlineData: append(one, one...)}, true},
		"an object":              {&workpb.Output{Object: jobdata.OutputName(r, f), ObjectBytes: 9}, &workpb.Output{BatchCount: 1, Object: jobdata.OutputName(r, f), ObjectBytes: 9}, true},
		"another lease's object": {&workpb.Output{Object: jobdata.OutputName(r, &workpb.Fence{})}, nil, false},
		"a log entry":            {&workpb.Output{Object: "log/0000000000000001"}, nil, false},
		"truncated data":         {&workpb.Output{InlineData: one[:5]}, nil, false},
		"too much data":          {&workpb.Output{InlineData: make([]byte, 1<<20)}, nil, false},
	} {
		o := sanitizedOutcome(&workpb.Outcome{Fence: f, Range: r, Class: pb.OutcomeClass_OUTCOME_CLASS_DONE, Output: c.output})
		if c.valid != model.IsSuccess(o.Class) || !proto.Equal(o.Output, c.want) {
			t.Errorf("%s: got %+v of class %d (%s), want %+v and success %v", name, o.Output, o.Class, o.Failure, c.want, c.valid)
		}
	}
}

func newJobView(change func(*state.Job)) placement.JobView {
	j := &state.Job{Settings: &facts.JobSettings{}, Phase: state.PhaseRunning, EncodedSpec: model.MustMarshal(&pb.JobSpec{Priority: 3, Name: "n", WorkerLabels: map[string]string{"a": "b"}})}
	change(j)
	return placement.JobView{Job: j}
}

func TestJobView_SetsFailureOnlyInFailedState(t *testing.T) {
	for _, test := range []struct {
		bad   int64
		retry *facts.JobFailure
		want  pb.JobState
	}{
		{0, nil, pb.JobState_JOB_STATE_DONE},
		{1, nil, pb.JobState_JOB_STATE_PARTIAL},
		{1, &facts.JobFailure{Class: model.ClassFatal}, pb.JobState_JOB_STATE_FAILED},
		{1, &facts.JobFailure{Class: model.ClassCancelled}, pb.JobState_JOB_STATE_CANCELLED},
	} {
		j := JobToProto(newJobView(func(j *state.Job) {
			stage := &state.Stage{}
			stage.Counters = &pb.Counters{RecordsSkipped: test.bad}
			j.Phase, j.Failure, j.Stages = state.PhaseDone, test.retry, []*state.Stage{stage}
		}), "id")
		if j.State != test.want || j.HasEarlierResult != (test.retry != nil) || (j.Failure != nil) != (test.want == pb.JobState_JOB_STATE_FAILED) {
			t.Errorf("got %v, want the state %v", j, test.want)
		}
	}
}

func TestJobView_ConvertsNameFailureAndStats(t *testing.T) {
	skips := &pb.Failure{BadRecords: make([]*pb.BadRecord, 15)}
	v := newJobView(func(j *state.Job) {
		j.Phase, j.UnreadableRecordReports = state.PhaseFailed, []*pb.Failure{skips, skips}
		j.Failure = &facts.JobFailure{Class: model.ClassExpired, Reason: "a batch failed 4 times", Detail: &pb.Failure{Message: "no such file", ExitStatus: -1}}
	})
	v.Stats = placement.JobStats{FinishedBatches: 4, MeanBatchRecords: 100, MeanBatchTime: 2 * time.Second, Elapsed: 20 * time.Second, TimeLeft: -1}
	v.Stats.MeanDelay = 5 * time.Second
	v.Stats.HasMeanDelay = true
	j := JobToProto(v, "id")
	if j.GetName() != "n" || j.GetFailureClass() != pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE ||
		j.GetFailure().GetMessage() != "a batch failed 4 times: no such file" || j.GetFailure().GetExitStatus() != -1 {
		t.Errorf("the job is %v", j)
	}
	s := j.GetStats()
	if s.GetRecordsPerSecond() != 50 || s.GetDelayTime().AsDuration() != 5*time.Second || s.GetRemaining() != nil || len(s.GetSkipped()) != maxSkippedRecordsShown {
		t.Errorf("the stats are %v", s)
	}
	unnamed := newJobView(func(j *state.Job) { j.EncodedSpec = model.MustMarshal(&pb.JobSpec{Priority: 3}) })
	if unnamed := JobToProto(unnamed, "id"); unnamed.GetName() != "" {
		t.Errorf("a job without a name is called %q", unnamed.GetName())
	}
}

// The ledger keeps outcomes, so their size must be limited.
func TestSanitizeOutcome_TruncatesOversizedFields(t *testing.T) {
	long := strings.Repeat("x", 1<<20)
	custom := map[string]int64{long: 1}
	for i := range 1000 {
		custom[strconv.Itoa(i)] = 1
	}
	o := sanitizedOutcome(&workpb.Outcome{
		Class:    pb.OutcomeClass_OUTCOME_CLASS_FATAL,
		Counters: &pb.Counters{RecordsIn: -1, BytesIn: -1, RecordsOut: -1, BytesOut: -1, RecordsSkipped: -1, Custom: custom},
		Failure:  &pb.Failure{Message: long, Detail: long, BadRecords: []*pb.BadRecord{{Record: long, Reason: long}}},
		Output:   &workpb.Output{Kind: 256 + 1, Bytes: -1, Records: -1},
	})
	if proto.Size(o.Failure) > 32<<10 {
		t.Errorf("the failure has %d bytes", proto.Size(o.Failure))
	}
	c := o.Counters
	if min(c.RecordsIn, c.BytesIn, c.RecordsOut, c.BytesOut, c.RecordsSkipped) < 0 || len(c.Custom) != protocol.MaxCounters {
		t.Errorf("the counters are %+v", c)
	}
	if knownEnumOrZero(workpb.OutputKind(257)) != workpb.OutputKind_OUTPUT_KIND_UNSPECIFIED || knownEnumOrZero(model.LeaseKind(257)) != model.KindUnspecified {
		t.Error("an unknown enum value is not mapped to the unspecified one")
	}
}

// The ledger logs and keeps parts of an outcome, so a worker must not be able to inflate these parts with unknown
// fields.
func TestSessionRequest_DropsUnknownFields(t *testing.T) {
	o := &workpb.Outcome{
		Class: model.ClassDoneWithSkips, Range: &pb.Range{}, Elapsed: durationpb.New(1), Counters: &pb.Counters{},
		Failure: &pb.Failure{}, Output: &workpb.Output{Object: jobdata.OutputName(nil, nil)}, DeadLetters: &workpb.Output{InlineData: jobdata.AppendFrame(nil)},
	}
	p := &workpb.Progress{Fence: &workpb.Fence{Signature: make([]byte, 1000)}}
	for _, m := range []proto.Message{o.Range, o.Elapsed, o.Counters, o.Failure, o.Output, o.DeadLetters, p} {
		m.ProtoReflect().SetUnknown(protowire.AppendBytes(protowire.AppendTag(nil, 999, protowire.BytesType), make([]byte, 1000)))
	}
	events := EventsFromSessionRequest("w", 1, &workpb.SessionRequest{Outcomes: []*workpb.Outcome{o}, Heartbeat: &workpb.Heartbeat{Progress: []*workpb.Progress{p}}})
	o, p = events[1].(ledger.OutcomesReported).Outcomes[0], events[0].(ledger.HeartbeatReceived).Progress[0]
	if size := proto.Size(o) + proto.Size(p); size > 200 || o.Class != model.ClassDoneWithSkips {
		t.Errorf("%d bytes are kept of an outcome of class %v", size, o.Class)
	}
}

func FuzzSessionRequest(f *testing.F) {
	f.Add(model.MustMarshal(&workpb.SessionRequest{Outcomes: []*workpb.Outcome{{Class: 1, Plan: validPlan()}}}))
	f.Add(model.MustMarshal(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Sequence: 1}, IsDraining: true}))
	f.Add(model.MustMarshal(&workpb.SessionRequest{Attach: &workpb.Attach{Worker: "w", Leases: []*workpb.HeldLease{{}}, Outcomes: []*workpb.Outcome{{}}}}))
	f.Fuzz(func(t *testing.T, b []byte) {
		r := &workpb.SessionRequest{}
		if proto.Unmarshal(b, r) != nil {
			t.Skip()
		}
		if r.GetAttach() != nil {
			BuildAttachedEvent(r.GetAttach())
		}
		EventsFromSessionRequest("w", 1, r)
		for _, o := range r.Outcomes {
			if o.Plan != nil {
				_ = copyPlanForDisplay(o.Plan) // showing an accepted plan must not panic
			}
		}
	})
}

func TestSanitizeOutcome_MergeKeepsOneOutputAndNoPlan(t *testing.T) {
	o := sanitizedOutcome(&workpb.Outcome{
		Kind: pb.LeaseKind_LEASE_KIND_MERGE, Class: pb.OutcomeClass_OUTCOME_CLASS_DONE, Plan: validPlan(),
		Output: &workpb.Output{Object: jobdata.OutputName(nil, nil), BatchCount: 1 << 40},
	})
	if o.Plan != nil || o.Output.BatchCount != 1 {
		t.Errorf("got %+v, want one output and no plan", o)
	}
}

func TestSanitizeOutcome_RejectsStopPositionOutsideBatch(t *testing.T) {
	failed := &pb.Failure{Message: "no"}
	for stop, valid := range map[*workpb.EarlyStop]bool{
		{Position: 11}: true, {Position: 10}: false, {Position: 20}: false, {Position: -1}: false,
		{Position: 10, FailedTo: 11, Failure: failed}: true, {Position: 19, FailedTo: 20, Failure: failed}: true,
		{Position: 9, FailedTo: 11, Failure: failed}: false, {Position: 12, FailedTo: 12, Failure: failed}: false,
		{Position: 19, FailedTo: 21, Failure: failed}: false,
	} {
		for _, kind := range []model.LeaseKind{model.KindProcess, model.KindDeadLetter} {
			o := &workpb.Outcome{Kind: kind, Class: model.ClassDone, Range: &pb.Range{Job: 1, Stage: 1, From: 10, To: 20}, EarlyStop: stop}
			if sanitizeOutcome(o, "w"); model.IsSuccess(o.Class) != (valid && kind == model.KindProcess) {
				t.Errorf("%v with the stop %v has the class %v", kind, stop, o.Class)
			}
		}
	}
}

func TestSanitizeOutcome_NoPhaseDurationExceedsElapsedTime(t *testing.T) {
	o := &workpb.Outcome{Elapsed: durationpb.New(time.Second), LoadTime: durationpb.New(-time.Hour), SeekTime: durationpb.New(time.Hour)}
	if sanitizeOutcome(o, "w"); o.LoadTime.AsDuration() != 0 || o.SeekTime.AsDuration() != time.Second {
		t.Errorf("got %v, want no loading and a second of seeking", o)
	}
}

func TestSubmission_KeyOverridesRequestID(t *testing.T) {
	for _, c := range []struct {
		key, requestID, want string
		temporary            bool
	}{{"", "", "", false}, {"k", "", "k", false}, {"", "r", "r", true}, {"k", "r", "k", false}} {
		e := BuildSubmittedEvent(&pb.SubmitJobRequest{Spec: &pb.JobSpec{}, Key: c.key, RequestId: c.requestID}, nil, "ann")
		if e.Key != c.want || e.IsTemporaryKey != c.temporary {
			t.Errorf("%+v: got the key %q, temporary = %t", c, e.Key, e.IsTemporaryKey)
		}
	}
}
